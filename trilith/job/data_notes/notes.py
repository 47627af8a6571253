"""Run all checks on the first records of a job's data."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from trilith.ingest.arrow import concat_batches
from trilith.job.data_notes import ids, item_features, labels, partitions, repeats, texts, times
from trilith.job.data_notes.condense import merge_columns, relevant_notes, without_shown
from trilith.job.data_notes.note import Note, NoteKind
from trilith.job.data_notes.preview import DataPreview, first_chunk, first_records
from trilith.job.opening.feedback import missing_join_reason
from trilith.job.recipe.pooling import is_unstable_sum_pooling, unstable_sum_warning
from trilith.job.schema.join import JoinSection
from trilith.job.tasks import task_of
from trilith.model.errors import FeatureError
from trilith.model.features.numeric import Numeric

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    import pyarrow as pa

    from trilith.ingest.sources.memory import MemorySource
    from trilith.ingest.stream.source import Source
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.assembly.assemble import ExampleSpec

# The default of join.idle.
_USUAL_PAUSE_S: float = JoinSection.model_fields["idle"].default
# The number of records per partition whose values are checked before training. Within these limits, the
# sample has a fixed size in bytes, so that wide records do not delay the start.
_FEWEST_RECORDS = 500
_MOST_RECORDS = 10_000
_SAMPLE_BYTES = 4 << 20


def recommender_table_warnings(
    job: LoadedJob, spec: ExampleSpec, source: MemorySource
) -> list[str]:
    """Return warnings about the IDs and item features in a table's first records, if the model recommends items."""
    if spec.features.recommended is None:
        return []
    chunk = first_chunk(source.read(source.name, 0))
    if chunk is None:
        return []

    records = chunk.columns
    notes: list[Note] = []
    with suppress(FeatureError):  # Training reports a missing column.
        examples = records if spec.explode is None else spec.explode.explode(records).columns
        notes += ids.check_ids(spec, examples)
        notes += item_features.check_item_features(spec.features, examples)
    return _texts_to_show(notes, job)


def check_values(
    spec: ExampleSpec, chunks: Sequence[pa.RecordBatch], *, advises_drop: bool = False
) -> Iterator[Note]:
    """Yield warnings about the IDs and leaks in sampled examples.

    advises_drop: Whether the warning about a leak names the `--drop` option of `trilith init`.
    """
    if not chunks:
        return

    examples = concat_batches(chunks)
    with suppress(FeatureError):  # Training reports a missing column.
        yield from ids.check_ids(spec, examples)
        yield from item_features.check_item_features(spec.features, examples)
    with suppress(FeatureError):
        for column, leak in labels.find_leaking_columns(spec, examples):
            yield leak.to_note(column, advises_drop=advises_drop)


def _check_first_values(preview: DataPreview) -> Iterator[Note]:
    chunks = []
    explode = preview.examples.explode
    for records in preview.chunks:
        records_in_budget = _SAMPLE_BYTES * len(records) // max(records.nbytes, 1)
        first = records.slice(0, min(max(records_in_budget, _FEWEST_RECORDS), _MOST_RECORDS))
        yield from ids.rounded_id_notes(preview.examples.features, first)
        with suppress(FeatureError):  # Training reports a missing column.
            chunks.append(first if explode is None else explode.explode(first).columns)
    yield from check_values(preview.examples, chunks, advises_drop=preview.advises_drop)


def _check_renamed_columns(preview: DataPreview) -> Iterable[Note]:
    if not preview.heads:
        return ()
    from trilith.ingest.sources.checks.unrelated_files import attached_rename_warning

    warnings = [attached_rename_warning(head) for head in preview.heads]
    return [Note(NoteKind.FILE_FORMAT, warning) for warning in warnings if warning]


def _check_pause_tolerance(preview: DataPreview) -> Iterator[Note]:
    """Warn if the join settings tolerate only short pauses of the event producers."""
    join = preview.job.settings.join
    if join is not None and max(join.idle, join.lateness) < _USUAL_PAUSE_S:
        yield Note(
            NoteKind.SETTING,
            f"join.idle is {join.idle:g} s: if all producers of one stream stall for longer while the "
            "other stream continues, windows close without their records and clicks become negatives; "
            "set it to the longest such pause",
        )


def _check_missing_join(preview: DataPreview) -> Iterator[Note]:
    if (reason := missing_join_reason(preview.job)) is not None:
        yield Note(NoteKind.SETTING, f"feedback is rejected unless another job joins it: {reason}")


def _check_numeric_only_model(preview: DataPreview) -> Iterator[Note]:
    """Warn if a linear model has no IDs, and therefore takes one default step for each large batch."""
    settings = preview.job.settings
    features = preview.examples.features
    is_tuned = settings.train.batch_size or settings.dense.optimizer or settings.labels
    has_only_numbers = features.dense and not features.fid_features
    if settings.model.kind != "logistic" or not has_only_numbers or is_tuned:
        return

    advice = "set train.batch_size: 16"
    first = features.dense[0]
    is_plain_number = type(first) is Numeric and not (first.date_format or first.number_format)
    if is_plain_number:
        entry = f"{{name: sign, kind: bucketised, column: {first.columns[0]}, boundaries: [0]}}"
        advice = f"add a feature with IDs, such as {entry}, or {advice}"
    yield Note(
        NoteKind.SETTING,
        "all features are numeric, so the model is updated once for each batch and learns slowly: "
        f"{advice}",
    )


def _check_sum_pooling(preview: DataPreview) -> Iterator[Note]:
    """Warn about each history whose `pooling: sum` can make training diverge."""
    for feature in preview.examples.features.features:
        if is_unstable_sum_pooling(feature, preview.job):
            yield Note(NoteKind.SETTING, unstable_sum_warning(feature.name))


def _check_ignored_keys(preview: DataPreview) -> Iterable[Note]:
    return [Note(NoteKind.SETTING, warning) for warning in task_of(preview.job).warnings()]


# Each check yields warnings that name the setting to fix.
_CHECKS: Sequence[Callable[[DataPreview], Iterable[Note]]] = (
    _check_renamed_columns,
    times.check_timestamps,
    times.check_time_order,
    labels.check_label_leaks,
    labels.check_feed_label,
    labels.check_label_delays,
    _check_first_values,
    texts.check_list_separators,
    repeats.check_duplicate_events,
    partitions.check_user_overlap,
    partitions.check_shared_slate_ids,
    _check_pause_tolerance,
    _check_missing_join,
    _check_numeric_only_model,
    _check_sum_pooling,
    _check_ignored_keys,
)


def collect_data_warnings(
    job: LoadedJob, examples: ExampleSpec, source: Source | None, *, workers: int = 1
) -> list[str]:
    """Return one-line warnings about the first records, except those that `trilith init` has already shown.

    Without a source, only the settings are checked.
    """
    return _texts_to_show(collect_notes(job, examples, source, workers=workers), job)


def _texts_to_show(notes: Iterable[Note], job: LoadedJob) -> list[str]:
    new_notes = without_shown(relevant_notes(notes, job), job)
    return [note.text for note in merge_columns(new_notes)]


def collect_notes(
    job: LoadedJob,
    examples: ExampleSpec,
    source: Source | None,
    *,
    workers: int,
    advises_drop: bool = False,
) -> list[Note]:
    """Run every check on the first records, and return the distinct notes. See DataPreview for the arguments."""
    heads = [] if source is None else list(first_records(source))
    preview = DataPreview(job, examples, heads, source, workers, advises_drop)
    return [*dict.fromkeys(note for check in _CHECKS for note in check(preview))]
