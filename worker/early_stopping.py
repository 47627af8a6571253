"""Early stopping, which ends the extra passes when the loss on the stream's last records rises (docs/design/sources.md#passes)."""

from collections import deque
from collections.abc import Callable, Generator, Iterable
from contextlib import closing
from functools import partial

import numpy as np

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.ordering.passes import partition_name_in_pass, pass_number
from trilith.ingest.stream.prefetch import IDLE, Idle
from trilith.model.assembly.assemble import select_rows
from trilith.ps.client import RoutingClient
from trilith.ps.messages import Push
from trilith.ps.stream import Positions, Span, parse_stage_partition
from trilith.worker.accounting.state import PassProgress
from trilith.worker.assigned_stream import AssignedStream
from trilith.worker.stream.preparation import PreparedBatch

Scan = Generator[PreparedBatch | Idle, None, None]

# A job with fewer new records keeps all its passes, because the held-out loss would be too noisy.
FEWEST_RECORDS = 500
_HELD_SHARE, _MOST_HELD_EXAMPLES = 0.1, 32_768
# A deep model can overfit within a tenth of a pass.
_CHECKS_PER_PASS = 16
# Passes end if the loss rises by this share above its lowest value, or does not improve for this many passes.
# Both limits grow once extra passes have helped, because a rise is then more often noise.
_TOLERANCE, _PATIENCE = 0.03, 0.25


class EarlyStopping:
    """One worker's held-out batches and its decision to stop. Such a worker never takes turns (cluster.coordinator.partitions.sharing)."""

    def __init__(self, stream: AssignedStream, client: RoutingClient, passes: int) -> None:
        self._stream = stream
        self._client = client
        self._passes = passes
        self._own_partitions = stream.assignment.partitions
        self._examples = 0
        self._ends = {name: stream.reached.get(name, 0) for name in self._own_partitions}
        self._held_out_batches: deque[PreparedBatch] = deque()
        self._until: Positions = {}

    def run(
        self,
        train: Callable[..., bool],
        scan: Scan | None,
        loss_of: Callable[[Iterable[PreparedBatch]], float],
        interruption: Callable[[], object],
    ) -> bool:
        """Hold out the last records, train until their loss rises, and then train on them. Return False if interrupted.

        train: Trains until its first argument interrupts it, or up to the offsets in its optional second one.
        scan: The first pass's remaining batches, or None if the worker only catches up lagging shards.
        """
        stages = map(parse_stage_partition, self._own_partitions)
        if all(stage and stage[0] == "live" for stage in stages):
            return train(interruption)
        self._catch_up()
        if scan is None:
            return train(interruption)
        try:
            with closing(scan):
                for prepared in scan:
                    if interruption():
                        return False
                    if prepared is not IDLE:
                        self._add(prepared)
        except SourceError:
            return train(interruption)  # trains up to the same read error, and then raises it
        if not (until := self._holdout_offsets()):
            return train(interruption)
        should_stop = partial(self._should_stop, loss_of)
        has_ended = train(lambda: interruption() or ("land" if should_stop() else None), until)
        if interruption() or not (should_stop() or has_ended):
            return False
        return train(interruption, self._skip_to_end())

    def _add(self, prepared: PreparedBatch) -> None:
        """Take the next batch that the first pass has not trained on. Only the last batches are kept."""
        self._ends.update((span.partition, span.end) for span in prepared.records.spans)
        self._held_out_batches.append(prepared.without_replayed)
        self._examples += self._held_out_batches[-1].batch.size
        while self._examples - self._held_out_batches[0].batch.size >= _MOST_HELD_EXAMPLES:
            self._examples -= self._held_out_batches.popleft().batch.size

    def _holdout_offsets(self) -> Positions:
        """Return the offsets at which the held-out records begin in each pass, or nothing if there are too few."""
        stream = self._stream
        held = self._held_out_batches
        last = self._passes - 1
        records = self._records_remaining(_offsets_for_passes(self._ends, [last]))
        if not records:
            return {}
        first_pass = (
            at for name, at in (stream.reached | self._ends).items() if not pass_number(name)
        )
        now = PassProgress(sum(first_pass), self._own_partitions[0], self._passes, records)
        saved = stream.ledger.passes
        size = sum(map(_record_count, held))
        if saved and (saved.stream_end, saved.partition) == (now.stream_end, now.partition):
            now = saved._replace(passes=self._passes)  # resume
        while held and size - _record_count(held[0]) >= _HELD_SHARE * now.records:
            size -= _record_count(held.popleft())
        if size > 2 * _HELD_SHARE * now.records:
            held[0] = _drop_first_records(held[0], int(size - _HELD_SHARE * now.records))
            size = sum(map(_record_count, held))
        in_job = now.records * max(
            1, stream.assignment.partitions_in_job / len(self._own_partitions)
        )
        if in_job < FEWEST_RECORDS or size >= now.records / 2 or not self._examples:
            size = 0
        else:
            begins = {s.partition: s.begin for batch in reversed(held) for s in batch.records.spans}
            self._until = _offsets_for_passes(self._ends | begins, range(self._passes))
        # A saved loss is void if it is that of other records, or if a failover has undone training.
        if size != now.held_out or now.made > self._passes_so_far(now):
            now = PassProgress(now.stream_end, now.partition, now.passes, now.records, size)
        stream.ledger.passes = now._replace(generation=stream.assignment.generation)
        return self._until

    def _should_stop(self, loss_of: Callable[[Iterable[PreparedBatch]], float]) -> bool:
        """Compute the held-out loss if a check is due, and return whether the extra passes should end."""
        now = self._stream.ledger.passes
        assert now is not None  # noqa: S101  # _holdout_offsets() has set it
        made = self._passes_so_far(now)
        is_due = made >= 1 and int(made * _CHECKS_PER_PASS) > int(now.made * _CHECKS_PER_PASS)
        if is_due and not now.has_stopped:
            loss = loss_of(self._held_out_batches)
            if loss < now.best_loss:
                now = now._replace(best_loss=loss, best_at=made)
            helped = min(1, now.best_at - 1)
            is_worse = loss - now.best_loss > abs(now.best_loss) * _TOLERANCE * (1 + helped)
            is_worse |= made - now.best_at >= _PATIENCE + helped
            now = now._replace(made=made, has_stopped=is_worse and made < self._passes)
            self._stream.ledger.passes = now
        return now.has_stopped

    def _skip_to_end(self) -> Positions:
        """Move all extra passes to the end of the stream, and return their offsets."""
        ends = _offsets_for_passes(self._ends, range(1, self._passes))
        self._skip_to(ends)
        return ends

    def _catch_up(self) -> None:
        """If only some shards have finished the extra passes, finish them on the others without training."""
        for at in self._stream.states if self._stream.uneven else ():
            ends = {
                name: at.get(partition_name_in_pass(name, self._passes - 1), 0)
                for name in self._own_partitions
            }
            done = {name: end for name, end in ends.items() if end >= at.get(name, 0)}
            if sum(at.values()) >= FEWEST_RECORDS * (self._passes - 1):
                self._skip_to(_offsets_for_passes(done, range(1, self._passes)))

    def _skip_to(self, ends: Positions) -> None:
        stream = self._stream
        for shard in self._client.shards:
            at = shard.positions()
            spans = [Span(name, at.get(name, 0), end) for name, end in ends.items()]
            if ahead := tuple(span for span in spans if span.begin < span.end):
                shard.push(Push(ahead, 0, generation=stream.assignment.generation))
        stream.claim_partitions(self._client.shards, [])

    def _passes_so_far(self, now: PassProgress) -> float:
        """Return the number of passes so far over the records that are not held out."""
        return self._passes - self._records_remaining(self._until) / (now.records - now.held_out)

    def _records_remaining(self, ends: Positions) -> int:
        return sum(max(0, end - self._stream.reached.get(name, 0)) for name, end in ends.items())


def _offsets_for_passes(offsets: Positions, numbers: Iterable[int]) -> Positions:
    return {
        partition_name_in_pass(name, number): at
        for number in numbers
        for name, at in offsets.items()
    }


def _drop_first_records(prepared: PreparedBatch, most: int) -> PreparedBatch:
    """Drop up to `most` records from the start of a batch, and keep its slates whole."""
    records = prepared.records
    is_cut = np.minimum.accumulate(records.slate_starts[::-1])[::-1] == records.places
    cuts = records.places[is_cut & (records.places <= records.begin + most)]
    place = int(cuts.max(initial=records.begin))
    rows = np.flatnonzero(records.places >= place)
    return PreparedBatch(records.split_at(place)[1], select_rows(prepared.batch, rows))


def _record_count(prepared: PreparedBatch) -> int:
    return prepared.records.end - prepared.records.begin
