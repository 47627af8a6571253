"""Let the default batch size grow with the stream, so that long streams spend less time per batch."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from trilith.job.recipe.examples import heads_of
from trilith.ps.admission import AdmitAll
from trilith.worker.stream.batching import Growth

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.job.plan import ModelPlan, Plan
    from trilith.job.schema.job_file import LoadedJob


# For layers that train on slates with statistics. Each example changes an older model less.
_OF_LAYERS = Growth(19, 3)
# For per-example updates. Larger batches gain little more, and the prefetched ones take more memory (ADR 0102).
_OF_EXAMPLES = Growth(16, 2)


def growth_of(job: LoadedJob, model: ModelPlan, *, is_plain_run: bool) -> Growth | None:
    """Return how a job's batch size grows, or None if it is fixed.

    is_plain_run: Whether one worker trains one shard in its own process, with no label delay or base model.
    """
    settings = job.settings
    if settings.train.batch_size or heads_of(job):
        return None
    if settings.model.has_layers:
        return None if settings.statistics is None else _OF_LAYERS
    return _OF_EXAMPLES if is_plain_run and _ignores_batches(job, model) else None


def batch_sizes(plan: Plan, shards: int) -> Callable[[int], int]:
    """Return the function that gives the batch size after a number of records."""
    size, growth = plan.train.batch_size, plan.train.growth
    # A running job that gets more shards stops updating per example.
    applies = plan.examples.features.slate_columns if growth == _OF_LAYERS else shards <= 1
    return partial(growth.size_at, size) if growth is not None and applies else lambda _: size


def _ignores_batches(job: LoadedJob, model: ModelPlan) -> bool:
    """Return whether a model without layers makes the same predictions at any batch size."""
    settings, features = job.settings, model.examples.features
    tables = model.shards[0].tables
    # These are updated or sampled once per batch.
    per_batch = (
        settings.calibration,
        settings.base,
        settings.explode,
        settings.train.replay,
        settings.serve.recommend,
    )
    return (
        model.grain != "batch"
        and all(one is None for one in per_batch)
        and not (features.layout.dense_width or features.is_live or features.slate_columns)
        # Expiry, eviction and admission use the batch's event time or its random seed.
        and not any(table.expires or table.on_full == "evict" for table in tables)
        and all(isinstance(one.admission, AdmitAll) for table in tables for one in table.slots)
    )
