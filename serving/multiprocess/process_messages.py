"""The messages that the processes of one replica exchange. A *key* is the number that identifies a model in them."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from prometheus_client import Metric

    from trilith.base.job_code.files import JobCode
    from trilith.model.features import FeatureSpec
    from trilith.serving.config import RecommendSettings
    from trilith.serving.multiprocess.shared_model import SharedShard
    from trilith.serving.replica.row_store import TableStores
    from trilith.serving.server.traffic_split import TrafficSplit

# The key of the job's own model, which every serving process has from its start.
OWN_MODEL = 0


# Sent by the parent process, which applies blocks. It also sends Withdrawals and Deletions.


@dataclass(frozen=True, slots=True)
class AddModel:
    """Tells a serving process to warm up another model. The model's first ServedSet follows, if it has tables.

    name: The model's name in requests. model: Its name in model updates.
    make_model: The pickled function that creates the model. Unpickling it may import libraries and `code`.
    tables: Its row store factories, or None if it reads the weights of the job's own model.
    """

    key: int
    name: str
    model: str
    features: FeatureSpec
    make_model: bytes
    code: JobCode
    tables: Mapping[str, TableStores] | None
    recommend: RecommendSettings | None


@dataclass(frozen=True, slots=True)
class RemoveModel:
    """Tells a serving process to free a model that gets no more requests."""

    key: int


@dataclass(frozen=True, slots=True)
class SharedSegments:
    """Passes a model's shared-memory files to a serving process, with the numbers that identify them."""

    key: int
    numbers: Sequence[int]


@dataclass(frozen=True, slots=True)
class ServedSet:
    """Tells a serving process to serve these shards of a model from now on."""

    key: int
    shards: Sequence[SharedShard]


@dataclass(frozen=True, slots=True)
class Routing:
    """The models that get requests besides the job's own. It applies once the process has warmed them all up."""

    keys: tuple[int, ...]
    split: TrafficSplit


@dataclass(frozen=True, slots=True)
class Orders:
    """The state that a serving process should be in. The process follows the orders, and then sends a ProcessReport.

    poll: A number that the report repeats, to confirm all earlier messages.
    catalog_poll: A number that a report repeats once the item catalogs reflect the weights that were sent earlier.
    should_warm_up: Whether to warm up and load the item catalog before the process counts as ready.
    is_leaving: Whether to report NOT_SERVING to health checks, while the process keeps serving.
    """

    poll: int
    catalog_poll: int
    should_warm_up: bool
    should_listen: bool
    is_leaving: bool


@dataclass(frozen=True, slots=True)
class Reload:
    """Tells a serving process to reload its tokens and certificates."""


@dataclass(frozen=True, slots=True)
class Stop:
    """Tells a serving process to finish its requests within grace_s and exit."""

    grace_s: float


# Sent by the serving processes.


@dataclass(frozen=True, slots=True)
class ProcessStarted:
    """Reports that a serving process has started. It carries the channel for impressions, if any are logged."""


@dataclass(frozen=True, slots=True)
class StartFailed:
    """A message in which a serving process tells its parent that it failed to start or to open its port."""

    reason: str


@dataclass(frozen=True, slots=True)
class ProcessReport:
    """The state and the cumulative metrics of a serving process.

    poll, catalog_poll: Those of the last Orders that the process has completed.
    is_ready: Whether it has the job's own model, and has applied a Routing.
    prepared: The keys of the other models that it has warmed up. faults: The errors of those that failed, by key.
    """

    metrics: Sequence[Metric] = ()
    poll: int = 0
    catalog_poll: int = 0
    is_ready: bool = False
    is_listening: bool = False
    prepared: frozenset[int] = frozenset()
    faults: Mapping[int, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Stopped:
    """Reports that the process is exiting. `finished` is True if it completed all requests."""

    finished: bool
