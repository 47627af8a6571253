"""Route the calls of workers and readers to the shard that this process currently holds."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import NotLeadingError
from trilith.ps.net.data import LEADERS_CALLS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from contextlib import AbstractContextManager

    from trilith.base.arrays import F32, U64
    from trilith.base.clock import Clock
    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.messages import ExamplePush, Pulled, Push, PushReceipt
    from trilith.ps.net.data import Call
    from trilith.ps.server.concurrent_shard import ConcurrentShard
    from trilith.ps.shard.alignment import Report, Window
    from trilith.ps.shard.shard import Shard
    from trilith.ps.shard.weights import ShardWeights
    from trilith.ps.stream import Positions


class ShardAccess:
    """A thread-safe proxy that forwards reads and gradient updates to the shard that this process holds.

    Calls raise NotLeadingError if the process holds no shard or has been closed.
    """

    def __init__(self, instance: str, clock: Clock) -> None:
        """Start without a shard. `instance` is the name of this process in error messages."""
        self._instance = instance
        self._clock = clock
        self._held: ConcurrentShard | None = None
        self._closed = False

    def check(
        self, shard: int, shards: int, requested: Call, generation: int | None = None
    ) -> None:
        held = self._holding(requested)
        if (held.number, held.shards) != (shard, shards):
            raise self._not_leading(
                f"{requested} of shard {shard} of {shards}",
                f"the process holds shard {held.number} of {held.shards}",
            )
        if requested in LEADERS_CALLS and not held.is_leading:
            raise self._not_leading(
                requested, f"the process is not the leader of shard {shard} of {shards}"
            )
        if requested in LEADERS_CALLS and generation not in (None, held.generation):
            raise self._not_leading(
                f"{requested} with fencing token {generation}",
                f"the current leader has fencing token {held.generation}",
            )

    def pull(self, fids: Mapping[str, U64], *, dense: bool) -> Pulled:
        return self._holding("a pull").pull(fids, dense=dense)

    def push(self, push: Push) -> PushReceipt:
        return self._holding("a push").push(push)

    def learn_examples(self, examples: ExamplePush) -> F32 | None:
        """Train the shard on examples one at a time. This method is not available to remote callers."""
        return self._holding("a push").learn_examples(examples)

    def lent(self) -> AbstractContextManager[Shard]:
        """Lock the shard for training in place. This method is not available to remote callers."""
        return self._holding("a push").lent()

    def weights(self, most_rows: int) -> ShardWeights | None:
        """Return a copy of the shard's weights. This method is not available to remote callers."""
        return self._holding("a pull").weights(most_rows)

    def positions(self) -> Positions:
        return self._holding("its positions").positions()

    def align(self, report: Report, wait_s: float) -> Window | None:
        return self._holding("an event-time window").align(report, wait_s, self._clock)

    def fence(self, owners: Mapping[str, int]) -> None:
        self._holding("a fence").fence(owners)

    def read(
        self, after: Cursor, wait_s: float, unless: Callable[[], bool] | None = None
    ) -> list[Block]:
        """Return the model updates after version `after`. Stop waiting if woken and `unless()` is true."""
        return self._holding("its blocks").read(after, wait_s, unless)

    def wake_readers(self) -> None:
        """Wake the readers that are waiting for updates, so that they can check whether to stop waiting."""
        held = self._held
        if held is not None:
            held.log.wake()

    def base(self) -> Iterator[Block]:
        held = self._holding("a base snapshot")
        for piece in held.base(self._clock):
            if held is not self._held:  # a transfer must not keep a dropped shard in memory
                raise self._not_leading("a base snapshot", "it has dropped the shard")
            yield piece

    def export(self) -> Block:
        """Export a full snapshot of the shard. Pulls and pushes wait while it is copied."""
        return self._holding("a base snapshot").look(
            lambda shard: shard.export(self._clock.now_us())
        )

    def _holding(self, requested: str) -> ConcurrentShard:
        held = self._held
        if held is None or self._closed:
            raise self._not_leading(
                requested, "it is shutting down" if self._closed else "it holds no shard"
            )
        return held

    def _not_leading(self, requested: str, holds: str) -> NotLeadingError:
        return NotLeadingError(self._instance, requested, holds)
