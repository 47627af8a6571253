"""Run all checks on the first records of a job's data."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.job.data_notes import ids, labels, order, repeats, shared_users, slates, texts, times
from trilith.job.data_notes.preview import DataPreview, first_records
from trilith.job.opening.feedback import missing_join_reason
from trilith.job.recipe.pooling import is_unstable_sum_pooling, unstable_sum_warning
from trilith.job.schema.join import JoinSection
from trilith.job.tasks import task_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from trilith.ingest.stream.events import Source
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.assembly.assemble import ExampleSpec

_USUAL_PAUSE_S: float = JoinSection.model_fields["idle"].default


def _check_renamed_columns(poll: DataPreview) -> Iterable[str]:
    if not poll.heads:
        return ()
    from trilith.ingest.sources.unrelated_files import attached_rename_warning

    return dict.fromkeys(filter(None, map(attached_rename_warning, poll.heads)))


def _check_pause_tolerance(poll: DataPreview) -> Iterator[str]:
    """Warn if the join settings tolerate only short pauses of the event producers."""
    join = poll.job.settings.join
    if join is not None and max(join.idle, join.lateness) < _USUAL_PAUSE_S:
        yield (
            f"join.idle is {join.idle:g} s: if all producers of one stream stall for longer while the "
            "other stream continues, windows close without their records and clicks become negatives; "
            "set it to the longest such pause"
        )


def _check_missing_join(poll: DataPreview) -> Iterator[str]:
    if (reason := missing_join_reason(poll.job)) is not None:
        yield f"feedback is rejected unless another job joins it: {reason}"


def _check_numeric_only_model(poll: DataPreview) -> Iterator[str]:
    """Warn if a linear model has no IDs, and therefore takes one default step for each large batch."""
    settings, features = poll.job.settings, poll.examples.features
    is_tuned = settings.train.batch_size or settings.dense.optimizer or settings.labels
    if (
        settings.model.kind == "logistic"
        and features.dense
        and not (features.fid_features or is_tuned)
    ):
        column = features.dense[0].columns[0]
        yield (
            "all features are numeric, so the model is updated once for each batch and learns slowly: "
            "add a feature with IDs, such as "
            f"{{name: sign, kind: bucketised, column: {column}, boundaries: [0]}}, or set "
            "train.batch_size: 16"
        )


def _check_sum_pooling(poll: DataPreview) -> Iterator[str]:
    """Warn about each history whose `pooling: sum` can make training diverge."""
    for feature in poll.examples.features.features:
        if is_unstable_sum_pooling(feature, poll.job):
            yield unstable_sum_warning(feature.name)


# Each check yields warnings that name the setting to fix.
_CHECKS: Sequence[Callable[[DataPreview], Iterable[str]]] = (
    _check_renamed_columns,  # first, so that the reader does not log the same warning again
    order.check_time_order,
    times.check_timestamps,
    labels.check_label_leaks,
    labels.check_feed_label,
    labels.check_label_delays,
    ids.check_ids,
    texts.check_list_separators,
    repeats.check_duplicate_events,
    shared_users.check_user_overlap,
    slates.check_shared_slate_ids,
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
