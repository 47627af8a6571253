"""The messages that the processes of one replica exchange."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from prometheus_client import Metric

    from trilith.serving.multiprocess.shared_model import SharedShard
    from trilith.serving.server.served_models import ModelsReport


# Sent by the parent process, which applies blocks.


@dataclass(frozen=True, slots=True)
class SharedSegments:
    """A message that passes shared-memory files to a serving process, with the numbers that identify them."""

    numbers: Sequence[int]


@dataclass(frozen=True, slots=True)
class ServedSet:
    """A message that tells a serving process to serve these model shards from now on."""

    shards: Sequence[SharedShard]


@dataclass(frozen=True, slots=True)
class Withdraw:
    """A message that tells a serving process to report NOT_SERVING to health checks but keep serving."""


@dataclass(frozen=True, slots=True)
class Stop:
    """Tells a serving process to finish its requests within grace_s and exit."""

    grace_s: float


# Sent only to a replica's sole serving process, as is ServedModels.


@dataclass(frozen=True, slots=True)
class GetReady:
    """Tells the serving process to warm up and to load its item catalog."""


@dataclass(frozen=True, slots=True)
class Listen:
    """Tells the serving process to accept connections, unless it already does."""


@dataclass(frozen=True, slots=True)
class Reload:
    """Tells the serving process to reload its tokens and certificates."""


@dataclass(frozen=True, slots=True)
class Poll:
    """Requests a ProcessState with this number, which also confirms all earlier messages."""

    number: int


# Sent by the serving processes.


@dataclass(frozen=True, slots=True)
class ProcessStarted:
    """Reports that a serving process has started. It carries the channel for impressions, if any are logged."""


@dataclass(frozen=True, slots=True)
class FirstModelReceived:
    """A message in which a serving process tells its parent that it has received its first model."""


@dataclass(frozen=True, slots=True)
class StartFailed:
    """A message in which a serving process tells its parent that it failed to start or to open its port."""

    reason: str


@dataclass(frozen=True, slots=True)
class MetricsReport:
    """A message that carries a serving process's cumulative metrics to its parent process."""

    metrics: Sequence[Metric]


@dataclass(frozen=True, slots=True)
class ProcessState:
    """The state of a replica's sole serving process.

    poll: The number of the last Poll, or 0 before the first.
    awaits_live: The live model comes from another job, and is still in its initial load.
    has_changed: The models have just changed.
    """

    poll: int
    metrics: Sequence[Metric]
    models: ModelsReport
    awaits_live: bool
    has_changed: bool = False


@dataclass(frozen=True, slots=True)
class Stopped:
    """Reports that the process is exiting. `finished` is True if it completed all requests."""

    finished: bool
