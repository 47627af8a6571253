"""What a server is to answer with, and how it stands with that: states, not events."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.model.features import FeatureSpec
    from trilith.model.model import Model
    from trilith.ps.shard_spec import ShardSpec


@dataclass(frozen=True, slots=True)
class FollowedModel:
    """A model that another job learns, read from that job's store.

    name: the job's. store: URL. features, make_model, specs: as the store has learned them; specs: of all shards. added:
    the version of ServedModels that brought it: a model that is removed and added again is another one.
    """

    name: str
    store: str = field(repr=False)
    features: FeatureSpec
    make_model: Callable[[], Model]
    specs: tuple[ShardSpec, ...]
    added: int = 0


@dataclass(frozen=True, slots=True)
class ServedModels:
    """The models of a server beside that of its own job. version: rises with every change. live, shares: see TrafficSplit."""

    version: int
    live: str
    shares: Mapping[str, float] = field(default_factory=dict)
    followed: tuple[FollowedModel, ...] = ()


@dataclass(frozen=True, slots=True)
class ModelStatus:
    """One model of a server. ready: whether it answers, if asked. answers: predictions since the server has several models.

    newest_event_ts_us: of the newest event that it learned from. fault: why it is not ready, or not current; None: nothing.
    """

    name: str
    ready: bool
    staleness_s: float | None
    newest_event_ts_us: int
    rows: int
    answers: int
    fault: str | None = None


@dataclass(frozen=True, slots=True)
class ModelsReport:
    """version: of the ServedModels that the server has; 0: none yet. live: the model that answers now what is no other's
    share; it is the job's own until the one that is wanted is ready.
    """

    version: int = 0
    live: str = ""
    models: tuple[ModelStatus, ...] = ()
