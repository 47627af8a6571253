"""What the processes of one replica say to each other."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    import pyarrow as pa
    from prometheus_client import Metric

    from trilith.serving.multiprocess.shared_model import SharedShard


# From the process that applies blocks.


@dataclass(frozen=True, slots=True)
class Memories:
    """The message has the files of these memories of rows, by their numbers. A ServedSet will name them."""

    numbers: Sequence[int]


@dataclass(frozen=True, slots=True)
class ServedSet:
    """Serve these shards from now on."""

    shards: Sequence[SharedShard]


@dataclass(frozen=True, slots=True)
class Withdraw:
    """Say NOT_SERVING, and go on answering."""


@dataclass(frozen=True, slots=True)
class Stop:
    """Finish the calls under way within grace_s, and end."""

    grace_s: float


@dataclass(frozen=True, slots=True)
class Written:
    """What became of the last Shown. error: None: it was written."""

    error: str | None


# From those that answer.


@dataclass(frozen=True, slots=True)
class Begun:
    """The process waits for a model, and listens once it has one."""


@dataclass(frozen=True, slots=True)
class Serving:
    """Calls are answered."""


@dataclass(frozen=True, slots=True)
class Failed:
    """The process cannot listen, or cannot begin at all."""

    reason: str


@dataclass(frozen=True, slots=True)
class Counted:
    """All that the process has counted so far."""

    metrics: Sequence[Metric]


@dataclass(frozen=True, slots=True)
class Shown:
    """Impressions to write. A Written says when they are."""

    records: pa.RecordBatch


@dataclass(frozen=True, slots=True)
class Stopped:
    """The process ends now. finished: whether all calls were answered."""

    finished: bool
