"""Take turns with other workers at the batches of one stream (docs/design/turns.md).

The workers first *meet* at shard 0. Each repeats its Arrival until meet() returns a Rotation, which happens once every
worker has arrived or finished. The rotation is *over* if the workers have read different offsets, or if one of them has
sent a newer arrival. run() then returns False, so the worker reads the offsets again and arrives with a higher attempt
number. Rotation.counted holds the highest offsets that any worker's metrics cover.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from trilith.base.errors import OperationalError
from trilith.ingest.errors import SourceError, WorkerError
from trilith.ps.messages import Arrival
from trilith.ps.shard.alignment import batch_size_share
from trilith.ps.stream import max_positions
from trilith.worker.pacing.turn_client import TurnTakingClient, token_of
from trilith.worker.stream.pacing import Pacing

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.ps.client import RoutingClient
    from trilith.ps.shard.handle import AligningShard
    from trilith.worker.assigned_stream import AssignedStream
    from trilith.worker.metrics.stages import StageTimer
    from trilith.worker.settings import TrainingSettings
    from trilith.worker.stream.micro_batch import MicroBatch
    from trilith.worker.stream.pacing import IsInterrupted, SizeAt, Train

_MEETING_WAIT_S = 0.05


class RotationOverError(WorkerError, OperationalError):
    """The worker has stopped waiting for its turn. It must read the shards' offsets again."""


class TurnMissedError(RotationOverError):
    """The worker has stopped waiting, and no shard has applied its push."""


class Turns(Pacing):
    """The pacing of one of N workers that read the same partitions, and that each train on every Nth batch."""

    skips_batches = True
    # The client of the current rotation. run() sets it once all workers have met.
    _client: TurnTakingClient

    def __init__(
        self, stream: AssignedStream, settings: TrainingSettings, stages: StageTimer
    ) -> None:
        super().__init__(1 / stream.assignment.members, shares_partitions=True)
        self._stream = stream
        self._settings = settings
        self._stages = stages
        self._max_wait_s = settings.max_wait_s
        self._attempts = 0
        # When the latest wait for a turn began, and how many batches this worker had completed by then. The count is -1
        # until the first wait of a rotation.
        self._waiting_since_s = 0.0
        self._waiting_at_batch = -1

    def run(self, client: RoutingClient, train: Train, interruption: IsInterrupted, /) -> bool:
        """Meet the other workers, and call `train`. Return whether all of them have reached the stream's end."""
        stream = self._stream
        meet = cast("AligningShard", client.shards[0]).meet
        arrival = self._next_arrival(start=token_of(stream.states))
        self._waiting_at_batch = -1

        # This wait needs no timeout. If a worker never arrives, the coordinator replaces it and interrupts the others.
        while (rotation := meet(arrival, _MEETING_WAIT_S)) is None:
            self._stages.record_progress()
            if interruption():
                return False
        if rotation.is_over:
            return False
        stream.skip_counted_records(rotation.counted)

        def on_wait(is_partly_applied: bool) -> None:
            """Raise RotationOverError or TurnMissedError if the worker must stop waiting for its turn."""
            self._stages.record_progress()  # waiting for another worker is not a stall of this one
            error = RotationOverError if is_partly_applied else TurnMissedError
            # Do not check for an interruption while only some shards have the push. That check may pause the worker for
            # a checkpoint, which needs all shards at the same offsets.
            is_interrupted = not is_partly_applied and interruption()
            if is_interrupted or self._is_overdue():
                raise error
            # Repeating the arrival without a wait shows whether the rotation still holds.
            current = meet(arrival, 0.0)
            if current is None or current.is_over:
                raise error

        client = self._client = TurnTakingClient(
            client.shards, arrival.generation, rotation, on_wait
        )
        try:
            try:
                if not train(client):
                    return False
            except SourceError:
                client.wait_for_others()  # let the others train on the readable records before the job fails
                raise
            client.wait_for_others()
        except TurnMissedError:
            stream.forget_uncertain_pushes()  # another worker may push the batch and add it to its metrics
            return False
        except RotationOverError:
            return False

        meet(self._next_arrival(start=None), 0.0)  # leave, so that nobody waits for this worker
        return True

    def for_catching_up(self) -> Pacing:
        # Any worker may resend records to a lagging shard. Only the worker that first pushed a record adds it to the
        # metrics, so that it is not counted twice.
        self._stream.skip_counted_records(max_positions(self._stream.states))
        return super().for_catching_up()

    def batch_sizes(self, size_at: SizeAt, _first: int, /) -> SizeAt | None:
        """If all workers train from the start, use smaller batches at first, when stale gradients do the most harm."""
        if self._settings.active_workers != "all":
            return None
        workers = self._client.workers
        return lambda place: batch_size_share(size_at(place), place, workers)

    def select(self, batches: Iterator[MicroBatch]) -> Iterator[MicroBatch]:
        return self._client.select(batches)

    def _next_arrival(self, start: int | None) -> Arrival:
        """Return this worker's request to join or leave the rotation.

        start: A hash of the stream offsets at which the worker joins, or None to leave.
        """
        self._attempts += 1
        assignment = self._stream.assignment
        counted = dict(self._stream.ledger.positions)
        return Arrival(
            assignment.generation,
            assignment.member,
            assignment.members,
            self._attempts,
            start,
            counted,
        )

    def _is_overdue(self) -> bool:
        """Return whether this worker has waited too long for its turn.

        This happens if the workers split the stream into different batches, as they may if a file is growing.
        """
        now_s = self._stages.clock.monotonic_s()
        is_new_wait = self._waiting_at_batch != self._stream.batches
        if is_new_wait:
            self._waiting_at_batch = self._stream.batches
            self._waiting_since_s = now_s
        if now_s - self._waiting_since_s <= self._max_wait_s:
            return False
        self._max_wait_s *= 2  # another worker may just be slow to seek in the stream
        return True
