"""The messages that the processes of one replica exchange."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    import pyarrow as pa
    from prometheus_client import Metric

    from trilith.serving.multiprocess.shared_model import SharedShard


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


@dataclass(frozen=True, slots=True)
class Written:
    """The result of writing the last batch of impressions. `error` is None on success."""

    error: str | None


# Sent by the serving processes.


@dataclass(frozen=True, slots=True)
class Begun:
    """A message from a serving process: it has started, and will accept connections once it has a model."""


@dataclass(frozen=True, slots=True)
class Serving:
    """A message in which a serving process tells its parent that it is now serving requests."""


@dataclass(frozen=True, slots=True)
class StartFailed:
    """A message in which a serving process tells its parent that it failed to start or to open its port."""

    reason: str


@dataclass(frozen=True, slots=True)
class MetricsReport:
    """A message that carries a serving process's cumulative metrics to its parent process."""

    metrics: Sequence[Metric]


@dataclass(frozen=True, slots=True)
class ImpressionBatch:
    """A message with impressions for the parent process to log. The parent replies with a Written message."""

    records: pa.RecordBatch


@dataclass(frozen=True, slots=True)
class Stopped:
    """Reports that the process is exiting. `finished` is True if it completed all requests."""

    finished: bool
