"""What `trilith compare` and the processes in which settings learn tell each other.

1. Compile: to the process that forks the others; it answers None, or an error. Then an open file for each process to
   fork, the end of a channel to it; it answers with the number of the process.
2. Learn: these settings, to a new process. Each setting's worker comes for its stream.
3. Opened: the first one has. What the stream holds is read and prepared once for all processes, and sent as Batches; each is
   answered by Taken, so that no process has many that it does not need yet. The end comes as StreamEnd.
4. Noted, Settled: how far a setting has come (tools.compare.race); Halt: it need not learn on.
5. Finished: what became of all, or Failed. The process ends with the channel.
"""

from __future__ import annotations

import pickle
import traceback
from typing import TYPE_CHECKING, NamedTuple

from trilith.cluster.errors import RunError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.job.plan import Plan
    from trilith.ps.stream import Positions
    from trilith.tools.compare.blocks import Blocks
    from trilith.tools.compare.entrants import Entrant, LearnedSetting, Look
    from trilith.tools.compare.packed_batches import PackedBatch


class Compile(NamedTuple):
    """All that these plans call to learn."""

    plans: Sequence[Plan]


class Learn(NamedTuple):
    """hashed: with a digest of each."""

    entrants: Sequence[Entrant]
    hashed: bool


class Opened(NamedTuple):
    """See trilith.tools.compare.shared_batches.Read."""

    stream: int
    partitions: Sequence[str]
    standings: Sequence[Positions]


class Batches(NamedTuple):
    """Consecutive ones of a stream. None: the end of a pass."""

    stream: int
    packed: Sequence[PackedBatch | None]


class StreamEnd(NamedTuple):
    """error: why reading has ended there; None: all was read."""

    stream: int
    error: Exception | None


class Taken(NamedTuple):
    """Batches of this stream are in use."""

    stream: int


class Noted(NamedTuple):
    """See Judge.note."""

    number: int
    blocks: Blocks


class Settled(NamedTuple):
    """See Judge.end."""

    number: int
    at_end: bool


class Looks(NamedTuple):
    """By number."""

    looks: Mapping[int, Look]


class Halt(NamedTuple):
    """number: of a setting; None: all."""

    number: int | None


class Finished(NamedTuple):
    """By number."""

    learned: Mapping[int, LearnedSetting]


class Failed(NamedTuple):
    """Nothing was learned."""

    error: Exception


def portable(error: Exception) -> Exception:
    """The error as another process can have it, with the way it took here as a note."""
    error.add_note("".join(traceback.format_exception(error)))
    try:
        pickle.loads(pickle.dumps(error))  # noqa: S301  # just written
    except Exception:  # noqa: BLE001  # whatever pickle raises for what it cannot take
        return RunError(f"{type(error).__name__}: {error}")
    return error
