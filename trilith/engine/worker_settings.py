"""The settings with which a worker trains a ModelSpec."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.worker.learner_factory import WorkerSettings
from trilith.worker.stream.batching import batches_per_read

if TYPE_CHECKING:
    from trilith.job.model_spec import ModelSpec
    from trilith.serving.config import RecommendSettings
    from trilith.serving.recommend.in_training import TrainingRecommender


def worker_settings(spec: ModelSpec) -> WorkerSettings:
    """Return the settings of a single worker on a finite stream."""
    train = spec.train
    # A model that plans its pushes makes its own top-k requests.
    recommend = None if spec.task.plans_pushes else spec.recommend
    can_stop = train.early_stopping and train.passes > 1
    # The number of prefetched batches is fixed, so it must also suit them after they have grown.
    size = max(train.batch_size, train.full_batch_size // 4)
    at_once = batches_per_read(size, spec.examples.features.layout.values_per_example)
    return WorkerSettings(
        metrics=train.metrics,
        quarantine=train.quarantine,
        grain=train.grain or "batch",
        prefetch_batches=train.prefetch_batches * at_once,
        passes=train.passes,
        stops_early=can_stop and train.delay is None,
        max_unusable=train.max_unusable,
        lateness_us=None if train.lateness_s is None else round(train.lateness_s * 1e6),
        learns_once=train.unique is not None,
        enrichers=spec.examples.features.enrichers,
        compensates=train.compensates,
        batch_size=train.batch_size,
        shrinks_batches=train.active_workers == "all",
        max_drift_s=train.max_drift_s,
        max_wait_s=train.max_wait_s,
        make_steps=spec.task.batch_steps(spec.examples.features),
        plans_pushes=spec.task.plans_pushes,
        make_recommender=partial(_make_recommender, spec, recommend) if recommend else None,
        waiting=train.waiting,
        shards=spec.shards,
    )


def _make_recommender(spec: ModelSpec, settings: RecommendSettings) -> TrainingRecommender:
    """Return the recommender for the top-k metrics of a model that retrieves by its embeddings."""
    from trilith.serving.recommend.in_training import TrainingRecommender

    features = spec.examples.features
    return TrainingRecommender(features, spec.make_model, spec.shards, settings, SystemClock())
