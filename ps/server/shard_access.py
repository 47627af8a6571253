"""The shard that a process holds, as workers and readers see it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import NotLeadingError
from trilith.ps.net.data import LEADERS_CALLS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, U64
    from trilith.base.clock import Clock
    from trilith.ps.alignment import Report, Window
    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.messages import ExamplePush, Pulled, Push, PushReceipt
    from trilith.ps.net.data import Call
    from trilith.ps.server.concurrent_shard import ConcurrentShard
    from trilith.ps.stream import Positions
    from trilith.ps.weights import ShardWeights


class ShardAccess:
    """A ShardData of whichever shard this process holds by then. Safe from any thread.

    Raises NotLeadingError while it holds none, and once it is closed.
    """

    def __init__(self, seat: str, clock: Clock) -> None:
        """seat: the name of the process, for messages."""
        self._seat = seat
        self._clock = clock
        self._held: ConcurrentShard | None = None
        self._closed = False

    def check(self, shard: int, shards: int, asked: Call, generation: int | None = None) -> None:
        held = self._holding(asked)
        if (held.number, held.shards) != (shard, shards):
            raise self._not_leading(
                f"{asked} of shard {shard} of {shards}",
                f"it holds shard {held.number} of {held.shards}",
            )
        if asked in LEADERS_CALLS and not held.is_leading:
            raise self._not_leading(asked, f"it does not lead shard {shard} of {shards}")
        if asked in LEADERS_CALLS and generation not in (None, held.generation):
            raise self._not_leading(
                f"{asked} at generation {generation}", f"it leads at {held.generation}"
            )

    def pull(self, fids: Mapping[str, U64], *, dense: bool) -> Pulled:
        return self._holding("a pull").pull(fids, dense=dense)

    def push(self, push: Push) -> PushReceipt:
        return self._holding("a push").push(push)

    def learn_examples(self, examples: ExamplePush) -> F32 | None:
        """For whoever is in this process."""
        return self._holding("a push").learn_examples(examples)

    def weights(self, most_rows: int) -> ShardWeights | None:
        """For whoever is in this process."""
        return self._holding("a pull").weights(most_rows)

    def positions(self) -> Positions:
        return self._holding("its positions").positions()

    def align(self, report: Report, wait_s: float) -> Window | None:
        return self._holding("a window").align(report, wait_s, self._clock)

    def fence(self, owners: Mapping[str, int]) -> None:
        self._holding("a fence").fence(owners)

    def read(
        self, after: Cursor, wait_s: float, unless: Callable[[], bool] | None = None
    ) -> list[Block]:
        """unless: why a reader in this process waits no more; see wake_readers()."""
        return self._holding("its blocks").read(after, wait_s, unless)

    def wake_readers(self) -> None:
        """Have readers that wait for a block look whether they still want one."""
        held = self._held
        if held is not None:
            held.log.wake()

    def base(self) -> Block:
        """Pulls and pushes wait while it is copied."""
        return self._holding("a base").base(self._clock.now_us())

    def _holding(self, asked: str) -> ConcurrentShard:
        held = self._held
        if held is None or self._closed:
            raise self._not_leading(asked, "it is ending" if self._closed else "it holds no shard")
        return held

    def _not_leading(self, asked: str, holds: str) -> NotLeadingError:
        return NotLeadingError(self._seat, asked, holds)
