"""The parts that recommending adds to a job. trilith.recommend implements them."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.model.assembly.impressions import ReadsImpressions
    from trilith.model.features import FeatureSpec
    from trilith.model.model import Model
    from trilith.ps.merge_rules import MergeRule
    from trilith.ps.shard.shard import Shard
    from trilith.ps.table.spec import TableSpec
    from trilith.serving.config import RecommendSettings
    from trilith.worker.learner_factory import ModelParts


class StateOwner(Protocol):
    """A component with one state table, whose keys are the IDs of `key_features`, and whose rows have their TTL."""

    @property
    def table(self) -> str: ...

    @property
    def width(self) -> int: ...

    @property
    def rule(self) -> MergeRule: ...

    @property
    def key_features(self) -> Sequence[str]: ...


class SampledModel(NamedTuple):
    """The model from which a worker computes recommendations for the top-k metrics. `checks_towers` is from its recipe."""

    make_model: Callable[[], Model]
    settings: RecommendSettings
    checks_towers: bool


class Retrieval:
    """The tables, steps and checks of top-k retrieval. This base class has none, for a job that does not recommend.

    It is separate from Task, because any task can retrieve by its embeddings, including a bandit.
    """

    def __init__(self, features: FeatureSpec) -> None:
        self.features = features

    def impression_reader(self, model: Model) -> ReadsImpressions | None:
        """Return the reader of the impression columns that selection rules and feeds use, or None if the job needs none."""
        return None

    def state_tables(self, model: Model, ttl_s: Mapping[int, int | None]) -> list[TableSpec]:
        """Return the extra state tables.

        ttl_s: The time after which unused rows expire, by feature slot.
        """
        return []

    def logs(self) -> Sequence[StateOwner]:
        """Return the logs of positive examples. Their tables are built like those of enrichers."""
        return ()

    def worker_parts(self, general: ModelParts, sampled: SampledModel | None) -> ModelParts:
        """Return a worker's parts, given those of a job that does not recommend. `sampled` is set with serve.recommend."""
        return general

    def count_items(self, shards: Sequence[Shard], count_listed: Callable[[], int]) -> int | None:
        """Return the number of items that can be recommended, or None to use the count from the top-k search.

        count_listed: Returns the number of items that catalog updates have added.
        """
        return None

    def describe_memory(self, row_bytes: Mapping[str, float]) -> str:
        """Describe the memory of a recommender's state, or return "". `row_bytes` has the size of a row in each table."""
        return ""

    def check_host(self, host: RecommendSettings) -> None:
        """Raise SpecError unless a challenger with these features can obey the settings of the job that serves it."""
