"""The tables, steps and checks that a job needs to retrieve items, either by embeddings or from candidate sources."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, cast

from trilith.base.clock import SystemClock
from trilith.job.tasks.retrieval import Retrieval
from trilith.model.deleted_ids import USERS, VIEWS
from trilith.recommend.model.exposure import ARRIVALS, OUTCOMES, PAGE_ITEMS, Exposure
from trilith.recommend.model.impressions import ImpressionReader
from trilith.recommend.model.label_sums import USER_LABELS, label_table_specs
from trilith.recommend.model.retrieval_logs import retrieval_logs
from trilith.recommend.model.tables import ITEMS, NEIGHBORS, SEEN
from trilith.recommend.training.recommender_learner import RecommenderLearner
from trilith.recommend.training.retrieval_sampler import RetrievalSampler
from trilith.recommend.training.steps import recommender_steps, retrieval_steps

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.job.tasks.retrieval import SampledModel
    from trilith.model.features import FeatureSpec
    from trilith.model.model import Model
    from trilith.ps.shard.shard import Shard
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.table.spec import TableSpec
    from trilith.recommend.model.core import RecommenderCore
    from trilith.recommend.model.retrieval_logs import RetrievalLog
    from trilith.serving.config import RecommendSettings
    from trilith.worker.learner_factory import ModelParts


class EmbeddingRetrieval(Retrieval):
    """Retrieval by the embeddings of a model that predicts labels (serve.recommend)."""

    def impression_reader(self, model: Model) -> ImpressionReader | None:
        return None if self.features.selection is None else ImpressionReader()

    def state_tables(self, model: Model, ttl_s: Mapping[int, int | None]) -> list[TableSpec]:
        exposure = Exposure.from_spec(self.features)
        return [] if exposure is None else exposure.table_specs(ttl_s)

    def logs(self) -> tuple[RetrievalLog, ...]:
        return retrieval_logs(self.features)

    def worker_parts(self, general: ModelParts, sampled: SampledModel | None) -> ModelParts:
        parts = replace(general, make_steps=partial(retrieval_steps, self.features))
        if sampled is None:
            return parts
        return replace(parts, make_sampler=partial(self._make_sampler, sampled, general.shards))

    def check_host(self, host: RecommendSettings) -> None:
        from trilith.recommend.serving.filters import availability_filters

        availability_filters(host, self.features)

    def _make_sampler(
        self, sampled: SampledModel, shards: Sequence[ShardSpec], k: int
    ) -> RetrievalSampler:
        from trilith.recommend.serving.in_training import TrainingRecommender

        recommender = TrainingRecommender(
            self.features,
            sampled.make_model,
            shards,
            sampled.settings,
            SystemClock(),
            is_strict=sampled.checks_towers,
        )
        return RetrievalSampler(recommender, k)


class SourcedRetrieval(EmbeddingRetrieval):
    """Retrieval from the candidate sources of a recommender or feed. Its training computes the top-k metrics itself."""

    def __init__(self, features: FeatureSpec, *, catalog_only: bool) -> None:
        super().__init__(features)
        self._catalog_only = catalog_only

    def impression_reader(self, model: Model) -> ImpressionReader | None:
        core = cast("RecommenderCore", model)
        clicks = core.retrieval.clicks
        if clicks is None:
            return None
        return ImpressionReader(clicks.names, core.options.further_labels)

    def state_tables(self, model: Model, ttl_s: Mapping[int, int | None]) -> list[TableSpec]:
        retrieval = cast("RecommenderCore", model).retrieval
        tables = [*retrieval.state.table_specs(ttl_s)]
        if retrieval.exposure is not None:
            tables += retrieval.exposure.table_specs(ttl_s)
        if retrieval.labels is not None:
            tables += label_table_specs(retrieval.labels.affinities.exposure, ttl_s)
        return tables

    def worker_parts(self, general: ModelParts, sampled: SampledModel | None) -> ModelParts:
        return replace(general, make_steps=recommender_steps, make_learner=RecommenderLearner)

    def count_items(self, shards: Sequence[Shard], count_listed: Callable[[], int]) -> int:
        if self._catalog_only:
            return count_listed()
        # One row holds totals and is not an item.
        return max(sum(len(shard.table(ITEMS)) for shard in shards) - 1, 0)

    def describe_memory(self, row_bytes: Mapping[str, float]) -> str:
        # An item has two lists of neighbors: the items that users had after it, and before it.
        item = (
            2 * row_bytes[NEIGHBORS]
            + row_bytes[ITEMS]
            + row_bytes.get(OUTCOMES, 0)
            + row_bytes.get(ARRIVALS, 0) / PAGE_ITEMS
        )
        user = row_bytes[USERS] + row_bytes.get(VIEWS, 0) + row_bytes.get(USER_LABELS, 0)
        seen = (
            f", {row_bytes[SEEN]:.0f} per pair of a user and an item" if SEEN in row_bytes else ""
        )
        return (
            f"up to {item:,.0f} bytes per item, {user:,.0f} per user{seen}, in each replica as well"
        )
