"""Run all checks on the first records of a job's data."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING

from trilith.base.formatting import limit_similar
from trilith.ingest.arrow import concat_batches
from trilith.job.data_notes import ids, labels, partitions, repeats, texts, times
from trilith.job.data_notes.preview import DataPreview, first_records
from trilith.job.opening.feedback import missing_join_reason
from trilith.job.recipe.pooling import is_unstable_sum_pooling, unstable_sum_warning
from trilith.job.schema.join import JoinSection
from trilith.job.tasks import task_of
from trilith.model.errors import FeatureError
from trilith.model.features.numeric import Numeric

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    import pyarrow as pa

    from trilith.ingest.stream.source import Source
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.assembly.assemble import ExampleSpec

_USUAL_PAUSE_S: float = JoinSection.model_fields["idle"].default
# The number of records per partition whose values are checked before training. Within these limits, the
# sample has a fixed size in bytes, so that wide records do not delay the start.
_FEWEST_RECORDS, _MOST_RECORDS = 500, 10_000
_SAMPLE_BYTES = 4 << 20


def check_values(spec: ExampleSpec, chunks: Sequence[pa.RecordBatch]) -> Iterator[str]:
    """Yield warnings about the IDs and leaks in sampled examples, with one for a problem of many columns."""
    if not chunks:
        return
    examples = concat_batches(chunks)
    notes: list[tuple[str, str]] = []
    for check in (ids.check_ids, labels.check_label_effects):
        with suppress(FeatureError):  # Training reports a missing column.
            notes += check(spec, examples)
    for (_, note), omitted in limit_similar(
        notes, lambda entry: tuple(entry[1].removeprefix(entry[0]).split()[:2])
    ):
        others = ", ".join(column for column, _ in omitted)
        yield f"{note}. These columns have the same problem: {others}" if others else note


def merge_warnings(notes: Sequence[str], more: Iterable[str]) -> list[str]:
    """Add the warnings about another sample, except those that differ only after a colon or a quote."""
    reported = {re.split("[:']", note)[0] for note in notes}
    return [*notes, *(note for note in more if re.split("[:']", note)[0] not in reported)]


def _check_first_values(preview: DataPreview) -> Iterator[str]:
    chunks = []
    explode = preview.examples.explode
    for records in preview.chunks:
        fitting = _SAMPLE_BYTES * len(records) // max(records.nbytes, 1)
        first = records.slice(0, min(max(fitting, _FEWEST_RECORDS), _MOST_RECORDS))
        yield from ids.check_rounded_ids(preview.examples.features, first)
        with suppress(FeatureError):  # Training reports a missing column.
            chunks.append(first if explode is None else explode.explode(first).columns)
    yield from check_values(preview.examples, chunks)


def _check_renamed_columns(preview: DataPreview) -> Iterable[str]:
    if not preview.heads:
        return ()
    from trilith.ingest.sources.checks.unrelated_files import attached_rename_warning

    return dict.fromkeys(filter(None, map(attached_rename_warning, preview.heads)))


def _check_pause_tolerance(preview: DataPreview) -> Iterator[str]:
    """Warn if the join settings tolerate only short pauses of the event producers."""
    join = preview.job.settings.join
    if join is not None and max(join.idle, join.lateness) < _USUAL_PAUSE_S:
        yield (
            f"join.idle is {join.idle:g} s: if all producers of one stream stall for longer while the "
            "other stream continues, windows close without their records and clicks become negatives; "
            "set it to the longest such pause"
        )


def _check_missing_join(preview: DataPreview) -> Iterator[str]:
    if (reason := missing_join_reason(preview.job)) is not None:
        yield f"feedback is rejected unless another job joins it: {reason}"


def _check_numeric_only_model(preview: DataPreview) -> Iterator[str]:
    """Warn if a linear model has no IDs, and therefore takes one default step for each large batch."""
    settings = preview.job.settings
    features = preview.examples.features
    is_tuned = settings.train.batch_size or settings.dense.optimizer or settings.labels
    if (
        settings.model.kind == "logistic"
        and features.dense
        and not (features.fid_features or is_tuned)
    ):
        advice = "set train.batch_size: 16"
        first = features.dense[0]
        if type(first) is Numeric and not (first.date_format or first.number_format):
            entry = f"{{name: sign, kind: bucketised, column: {first.columns[0]}, boundaries: [0]}}"
            advice = f"add a feature with IDs, such as {entry}, or {advice}"
        yield (
            "all features are numeric, so the model is updated once for each batch and learns slowly: "
            f"{advice}"
        )


def _check_sum_pooling(preview: DataPreview) -> Iterator[str]:
    """Warn about each history whose `pooling: sum` can make training diverge."""
    for feature in preview.examples.features.features:
        if is_unstable_sum_pooling(feature, preview.job):
            yield unstable_sum_warning(feature.name)


# Each check yields warnings that name the setting to fix.
_CHECKS: Sequence[Callable[[DataPreview], Iterable[str]]] = (
    _check_renamed_columns,  # first, so that the reader does not log the same warning again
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
    lambda preview: task_of(preview.job).warnings(),
)


def collect_data_warnings(
    job: LoadedJob, examples: ExampleSpec, source: Source | None, *, workers: int = 1
) -> list[str]:
    """Return one-line warnings about the first records. Without a source, only the settings are checked."""
    heads = [] if source is None else list(first_records(source))
    preview = DataPreview(job, examples, heads, source, workers)
    return [*dict.fromkeys(note for check in _CHECKS for note in check(preview))]
