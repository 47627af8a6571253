"""Assemble the steps of a batch for the jobs that recommend."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from trilith.model.recommender.exposure import Exposure
from trilith.model.recommender.retrieval_logs import retrieval_logs, retrieval_updates
from trilith.worker.learner_factory import LearnerFactory
from trilith.worker.learning.alignment import AlignedLearner
from trilith.worker.learning.arrivals import number_arrivals_in_turn
from trilith.worker.learning.learners import ForwardingLearner, batches_with_lookups

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from trilith.model.features import FeatureLayout, FeatureSpec
    from trilith.model.model import Model
    from trilith.model.models.recommender import RecommenderCore
    from trilith.model.recommender.retrieval_logs import RetrievalLog
    from trilith.ps.client import RoutingClient
    from trilith.worker.learner_factory import WorkerSettings
    from trilith.worker.learning.alignment import Alignment
    from trilith.worker.learning.learners import Learner, Ready
    from trilith.worker.metrics.stages import StageTimer
    from trilith.worker.reporting.heartbeat import Assignment
    from trilith.worker.stream.preparation import PreparedBatch


class RetrievalLearners(LearnerFactory):
    """The steps of a model that retrieves by its embeddings: log positives, count views, sample the top k, train."""

    _lists_items = True

    def __init__(
        self,
        features: FeatureSpec,
        model: Model,
        layout: FeatureLayout,
        settings: WorkerSettings,
        stages: StageTimer,
    ) -> None:
        super().__init__(model, layout, settings, stages)
        self._features = features
        self._sampler = None
        if settings.make_recommender is not None:
            from trilith.worker.learning.retrieval_sampler import RetrievalSampler

            self._sampler = RetrievalSampler(settings.make_recommender(), settings.metrics.ndcg_at)

    def _build_steps(
        self, client: RoutingClient, own: Assignment, alignment: Alignment | None
    ) -> Learner:
        learner = super()._build_steps(client, own, alignment)
        if self._sampler is not None:
            learner = self._sampler.wrap_learner(learner, client)
        if (exposure := Exposure.from_spec(self._features)) is not None:
            from trilith.worker.learning.feed import ExposureLearner

            learner = ExposureLearner(learner, client, exposure, str(self._features.recommended))
            number_arrivals_in_turn(client, exposure)
        logs = retrieval_logs(self._features)
        return _LoggingLearner(learner, logs) if logs else learner


class RecommenderLearners(LearnerFactory):
    """The steps of a model with candidate sources: read the state, compute the push, and send it."""

    def prepare_batches(
        self, batches: Iterable[PreparedBatch], learner: Learner
    ) -> Iterator[Ready]:
        del learner
        return batches_with_lookups(batches, self._layout, lookups=False)

    def max_drift_s(self) -> None:
        return None

    def _build_steps(
        self, client: RoutingClient, own: Assignment, alignment: Alignment | None
    ) -> Learner:
        from trilith.worker.learning.recommender_learner import RecommenderLearner

        model = cast("RecommenderCore", self._model)
        number_arrivals_in_turn(client, model.retrieval.exposure)
        k = self._settings.metrics.ndcg_at
        inner = RecommenderLearner(
            model, client, own.generation, self._stages, k, self._settings.enrichers
        )
        aligned = inner if alignment is None else AlignedLearner(inner, alignment)
        return inner.wrap_with_push_planning(aligned)


class _LoggingLearner(ForwardingLearner):
    """A Learner wrapper that adds each batch's positive examples to the state that top-k retrieval reads."""

    def __init__(self, learner: Learner, logs: tuple[RetrievalLog, ...]) -> None:
        super().__init__(learner)
        self._logs = logs

    def enqueue(self, ready: Ready) -> None:
        updates = {
            **ready.state.updates,
            **retrieval_updates(self._logs, ready.prepared.without_replayed.batch),
        }
        self._learner.enqueue(ready._replace(state=ready.state._replace(updates=updates)))
