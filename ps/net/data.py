"""The interface between the data service and the shard process behind it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from trilith.base.arrays import U64
    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.loop import LoopRead, LoopStep
    from trilith.ps.messages import Arrival, DensePull, PulledWeights, Push, PushReceipt, Rotation
    from trilith.ps.shard.alignment import Report, Window
    from trilith.ps.stream import Positions

# Only a leader accepts LEADERS_CALLS. Any holder of the shard, even a former leader, serves its blocks.
Call = Literal["pull", "push", "fence", "positions", "align", "read", "base"]
LEADERS_CALLS: frozenset[Call] = frozenset({"pull", "push", "fence", "positions", "align"})


class ShardData(Protocol):
    """The operations that workers and readers call on a shard process. They must be thread-safe.

    They raise errors from base.errors, which the client raises in turn.
    """

    def check_can_serve(
        self, shard: int, shards: int, requested: Call, generation: int | None = None
    ) -> None:
        """Raise NotLeadingError unless this process may serve the requested call.

        The process must hold shard `shard` of `shards`, and be its leader for LEADERS_CALLS. If `generation`
        is given, it must match the shard's leadership number (fencing token).
        """
        ...

    def pull(self, fids: Mapping[str, U64], *, dense: DensePull) -> PulledWeights:
        """Return rows by table, and the dense variables if `dense` is set. `fids` may be read-only."""
        ...

    def push(self, push: Push) -> PushReceipt:
        """Apply one batch's gradients exactly once. The push's arrays may be read-only."""
        ...

    def loop_read(self, read: LoopRead) -> PulledWeights:
        """Return rows for a user's own loop. See ps.shard.loop.read_rows()."""
        ...

    def loop_step(self, step: LoopStep, token: int) -> PushReceipt:
        """Apply one step of a user's own loop exactly once. See ps.shard.loop.apply_step()."""
        ...

    def fence(self, owners: Mapping[str, int]) -> None: ...

    def positions(self) -> Positions:
        """Return the first unapplied offset of each partition."""
        ...

    def meet(self, arrival: Arrival, wait_s: float) -> Rotation | None:
        """Ask to take turns with other workers. Return None if some have not asked within `wait_s`."""
        ...

    def align(self, report: Report, wait_s: float) -> Window | None:
        """Report a worker's progress, and return its next event-time window, or None on timeout."""
        ...

    def alignment_version(self) -> int:
        """Return a number that changes whenever a report that got no window may get one."""
        ...

    def read(self, after: Cursor, wait_s: float) -> list[Block]:
        """Return a limited number of model updates newer than version `after`, waiting up to wait_s for one.

        Returns early on shutdown. After BlockGapError or ForeignBlockError, the reader must reload a full
        snapshot with base().
        """
        ...

    def base(self) -> Iterator[Block]:
        """Yield a full snapshot of the shard in pieces (ps.block.pieces)."""
        ...
