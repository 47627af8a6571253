"""Decide whether a job may shuffle its files (docs/design/sources.md#shuffling)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.job.schema.compatibility import has_traits
from trilith.job.schema.event_source import FilesSource

if TYPE_CHECKING:
    from trilith.ingest.sources.shuffled import ShuffleRule
    from trilith.job.model_spec import ModelSpec
    from trilith.job.schema.job_file import LoadedJob

# With any of these, the order of the records has a meaning. Criteo's logs are in time order.
_NEEDS_ORDER = (
    "event time, source.order_by, source.follow, source.format: criteo, recommender, history feature, "
    "stored attribute, features.*.ttl, guard alarms, join"
)


def shuffle_rule(job: LoadedJob, spec: ModelSpec) -> ShuffleRule | None:
    """Return how a job shuffles the records that no run has read, or None if it keeps their order."""
    source, examples, slate = job.settings.source, spec.examples, job.settings.slate_column
    if not isinstance(source, FilesSource) or source.shuffle is False:
        return None
    is_forced = source.shuffle or spec.recipe.ignores_order.value
    if not is_forced and (not spec.recipe.shuffles or has_traits(job.document, _NEEDS_ORDER)):
        return None
    from trilith.ingest.sources.shuffled import ShuffleRule

    ids = examples.id_columns
    inferred = spec.recipe.inferred_slates.value
    return ShuffleRule(
        spec.train.seed,
        {name: name in ids for name in examples.columns if name != slate},
        inferred.column if inferred else slate,
        may_have_counts=examples.weight is not None and examples.weight.counts is not False,
        is_forced=is_forced,
    )
