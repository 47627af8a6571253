"""Join and leave the rotation of workers that share one stream (docs/design/turns.md)."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from trilith.base.errors import OperationalError
from trilith.ingest.errors import SourceError, WorkerError
from trilith.ps.messages import Arrival
from trilith.worker.learning.turns import TurnTakingClient, token_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.ps.shard.handle import AligningShard, ShardHandle
    from trilith.worker.assigned_stream import AssignedStream
    from trilith.worker.metrics.stages import StageTimer

_MEETING_WAIT_S = 0.05


class RotationOverError(WorkerError, OperationalError):
    """The worker has stopped waiting for its turn. It must read the shards' offsets again."""


class TurnMissedError(RotationOverError):
    """The worker has stopped waiting, and no shard has applied its push."""


class RotationMember:
    """A worker's part in the rotations of one assignment."""

    def __init__(self, stream: AssignedStream, stages: StageTimer, max_wait_s: float) -> None:
        self.stream, self._stages, self._max_wait_s = stream, stages, max_wait_s
        self._attempts = 0
        # The number of recorded batches when the latest wait for a turn began, and the time at which it began.
        self._waiting = -1, 0.0

    def train(
        self,
        shards: Sequence[ShardHandle],
        train: Callable[[TurnTakingClient], bool],
        interruption: Callable[[], object],
    ) -> bool:
        """Meet the other workers, and call `train`. Return whether all of them have reached the stream's end."""
        stream, meet = self.stream, cast("AligningShard", shards[0]).meet
        arrival, self._waiting = self._next_arrival(token_of(stream.states)), (-1, 0.0)
        # The coordinator replaces a worker that never arrives, which interrupts this one.
        while (rotation := meet(arrival, _MEETING_WAIT_S)) is None:
            self._stages.record_progress()
            if interruption():
                return False
        if rotation.is_over:
            return False
        stream.skip_counted_records(rotation.counted)

        def on_wait(is_partly_applied: bool) -> None:
            self._stages.record_progress()  # the stalled worker is another one
            error = RotationOverError if is_partly_applied else TurnMissedError
            # A checkpoint may pause the worker in interruption(), and needs all shards at the same offsets.
            if (not is_partly_applied and interruption()) or self._is_overdue():
                raise error
            if (current := meet(arrival, 0.0)) is None or current.is_over:
                raise error

        client = TurnTakingClient(shards, arrival.generation, rotation, on_wait)
        try:
            try:
                if not train(client):
                    return False
            except SourceError:
                client.wait_for_others()  # the error ends the job, so the readable records come first
                raise
            client.wait_for_others()
        except TurnMissedError:
            stream.forget_uncertain_pushes()  # another worker may push and count the batch
            return False
        except RotationOverError:
            return False
        meet(self._next_arrival(None), 0.0)
        return True

    def _next_arrival(self, start: int | None) -> Arrival:
        self._attempts += 1
        own, counted = self.stream.assignment, dict(self.stream.ledger.positions)
        return Arrival(own.generation, own.member, own.members, self._attempts, start, counted)

    def _is_overdue(self) -> bool:
        """Return whether the workers may have cut different batches, as happens if a file grows."""
        now_s = self._stages.clock.monotonic_s()
        if self._waiting[0] != self.stream.batches:
            self._waiting = self.stream.batches, now_s
        if now_s - self._waiting[1] <= self._max_wait_s:
            return False
        self._max_wait_s *= 2  # in case another worker needs this long to find its offset
        return True
