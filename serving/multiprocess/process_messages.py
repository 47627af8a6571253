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
    """Tells a serving process to report NOT_SERVING but keep serving."""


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
    """Reports that the process has started, and will listen once it has a model."""


@dataclass(frozen=True, slots=True)
class Serving:
    """Reports that the process is serving requests."""


@dataclass(frozen=True, slots=True)
class StartFailed:
    """Reports that the process cannot start or cannot listen."""

    reason: str


@dataclass(frozen=True, slots=True)
class MetricsReport:
    """The process's cumulative metrics."""

    metrics: Sequence[Metric]


@dataclass(frozen=True, slots=True)
class ImpressionBatch:
    """Impressions for the parent process to write. It replies with Written."""

    records: pa.RecordBatch


@dataclass(frozen=True, slots=True)
class Stopped:
    """Reports that the process is exiting. `finished` is True if it completed all requests."""

    finished: bool
