"""Decide whether a job may shuffle its files (docs/design/sources.md#shuffling)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.job.schema.compatibility import has_traits
from trilith.job.schema.event_source import FilesSource

if TYPE_CHECKING:
    from trilith.ingest.sources.ordering.shuffled import ShuffleRule
    from trilith.job.model_spec import ModelSpec
    from trilith.job.schema.job_file import LoadedJob

# These are conditions for has_traits(), in which commas separate alternatives.
# With any of these, the order of the records is that of time. Criteo's logs are in time order.
IS_ORDERED = "event time, source.order_by, source.follow, source.format: criteo|kafka|log, join"
_NEEDS_ORDER = (
    f"{IS_ORDERED}, recommender, history feature, stored attribute, features.*.ttl, guard alarms"
)
# With any of these, a record may depend on an earlier one of the same time, or the files have no end.
_KEEPS_TIES = "history feature, label delay, feed, bandit, source.follow, join"


def shuffle_rule(job: LoadedJob, spec: ModelSpec) -> ShuffleRule | None:
    """Return how a job shuffles the records that no run has read, or None if it keeps their order."""
    source = job.settings.source
    examples = spec.examples
    slate = job.settings.slate_column
    if not isinstance(source, FilesSource) or source.shuffle is False:
        return None

    time = job.settings.event_time
    inferred = spec.recipe.inferred_slates.value
    group = inferred.column if inferred else slate
    events = spec.task.events
    # `source.shuffle` is True or None here. A forced rule also shuffles records that already seem to be in random order.
    is_forced = source.shuffle or spec.recipe.ignores_order.value

    # Records that share a time (ties) and are grouped by a column are shuffled within that time. A recommender, which
    # has `events`, takes the user as its group. Any other job forces this shuffle only if it stores no attributes.
    has_ties = time and spec.recipe.has_grouped_ties and source.order_by in (None, time.column)
    if has_ties and not is_forced and not has_traits(job.document, _KEEPS_TIES):
        is_forced = bool(events) or not has_traits(job.document, "stored attribute")
        group = events.user if events else group

    shuffles_by_default = spec.recipe.shuffles and not has_traits(job.document, _NEEDS_ORDER)
    if not (is_forced or shuffles_by_default):
        return None

    from trilith.ingest.sources.ordering.shuffled import ShuffleRule

    ids = examples.id_columns
    is_id_by_column = {name: name in ids for name in examples.columns if name != slate}
    return ShuffleRule(
        spec.train.seed,
        columns=is_id_by_column,
        slate=group,
        may_have_counts=examples.weight is not None and examples.weight.counts is not False,
        is_forced=is_forced,
        time=time.column if time else None,
        label=next(iter(examples.label.label_columns), None),
    )
