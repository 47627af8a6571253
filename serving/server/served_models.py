"""The models that a server should serve, and the status that it reports for them."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Self

from trilith.ps.deletions import NO_DELETIONS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.model.features import FeatureSpec
    from trilith.model.model import Model
    from trilith.ps.block.block import Cursor
    from trilith.ps.deletions import Deletions
    from trilith.ps.shard.spec import ShardSpec
    from trilith.serving.config import RecommendSettings


@dataclass(frozen=True, slots=True)
class FollowedModel:
    """A model that another job trains, read from that job's checkpoint store.

    name: The job's name. store: Its URL. features, make_model, specs: As recorded in the store.
    added: The ServedModels version that added it, which distinguishes a re-added model, and the new model of a
        replaced store.
    shares_replica: Whether it is the serving job's own model with another value, which needs no store.
    recommend, layer_sync_interval_s: Its own serve.recommend and serve.layer_sync_interval.
    """

    name: str
    store: str = field(repr=False)
    features: FeatureSpec
    make_model: Callable[[], Model]
    specs: tuple[ShardSpec, ...]
    added: int = 0
    shares_replica: bool = False
    recommend: RecommendSettings | None = None
    layer_sync_interval_s: float | None = None


@dataclass(frozen=True, slots=True)
class ServedModels:
    """The models that a server should serve: the main model, other jobs' models, and their traffic shares.

    held: None while publishing is on. Otherwise, the checkpoints that other jobs' models must serve, by name.
        A model without one keeps its weights. This and `deletions` change independently of `version`.
    """

    version: int
    live: str
    shares: Mapping[str, float] = field(default_factory=dict)
    followed: tuple[FollowedModel, ...] = ()
    held: Mapping[str, Cursor] | None = None
    deletions: Deletions = NO_DELETIONS


@dataclass(frozen=True, slots=True)
class ModelStatus:
    """The status of one model on a server. `fault` is the model's current error, or None.

    `answers` counts the model's predictions, but only while the server has several models.
    `checkpoint` is the one that it has loaded for a pause or hold. `epochs` are its shards' model versions.
    `is_replaced` is set if the model's store has been replaced, so that the model must be described and loaded again.
    """

    name: str
    ready: bool
    staleness_s: float | None
    newest_event_ts_us: int
    rows: int
    answers: int
    fault: str | None = None
    checkpoint: Cursor | None = None
    epochs: tuple[int, ...] = ()
    is_replaced: bool = False


@dataclass(frozen=True, slots=True)
class ModelsReport:
    """A server's report on its models. `version` is the last ServedModels.version that it applied, or 0.

    `live` names the main model, which is the job's own model until a requested replacement is ready.
    """

    version: int = 0
    live: str = ""
    models: tuple[ModelStatus, ...] = ()
    deletions_version: int = 0

    def with_answers(self, counts: Mapping[str, int]) -> Self:
        """Return the report with these prediction counts, by model name."""
        models = (replace(model, answers=counts.get(model.name, 0)) for model in self.models)
        return replace(self, models=tuple(models))
