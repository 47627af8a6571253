"""Early stopping, which ends the extra passes when the loss on the stream's last records rises (ADR 0122)."""

from collections import deque
from collections.abc import Callable, Iterable

import numpy as np

from trilith.ingest.sources.passes import name_in_pass, pass_of
from trilith.model.assembly.assemble import select
from trilith.ps.client import RoutingClient
from trilith.ps.messages import Push
from trilith.ps.stream import Positions, Span
from trilith.worker.assigned_stream import AssignedStream
from trilith.worker.state import PassProgress
from trilith.worker.stream.preparation import Prepared

# A job with fewer new records keeps all its passes, because the held-out loss would be too noisy.
FEWEST_RECORDS = 500
_HELD_SHARE, _MOST_HELD_EXAMPLES = 0.1, 32_768
# A deep model can overfit within a tenth of a pass.
_CHECKS_PER_PASS = 16
# Passes end if the loss rises by this share above its lowest value, or does not improve for this many passes.
# Both limits grow once extra passes have helped, because a rise is then more often noise.
_TOLERANCE, _PATIENCE = 0.03, 0.25


class EarlyStopping:
    """One worker's held-out batches and its decision to stop. Call add() for each batch, then hold_out()."""

    def __init__(self, stream: AssignedStream, client: RoutingClient, passes: int) -> None:
        self._stream, self._client, self._passes = stream, client, passes
        self._own, self._examples = stream.assignment.partitions, 0
        self._ends = {name: stream.reached.get(name, 0) for name in self._own}
        self._held: deque[Prepared] = deque()
        self._until: Positions = {}

    def add(self, prepared: Prepared) -> None:
        """Take the next batch that the first pass has not trained on. Only the last batches are kept."""
        self._ends.update((span.partition, span.end) for span in prepared.records.spans)
        self._held.append(prepared.fresh)
        self._examples += self._held[-1].batch.size
        while self._examples - self._held[0].batch.size >= _MOST_HELD_EXAMPLES:
            self._examples -= self._held.popleft().batch.size

    def hold_out(self) -> Positions:
        """Return the offsets at which the held-out records begin in each pass, or nothing if there are too few."""
        stream, held, last = self._stream, self._held, self._passes - 1
        records = self._left(_in_passes(self._ends, [last]))
        if not records:
            return {}
        first_pass = (at for name, at in (stream.reached | self._ends).items() if not pass_of(name))
        now = PassProgress(sum(first_pass), self._own[0], self._passes, records)
        saved, size = stream.ledger.passes, sum(map(_records_of, held))
        if saved and (saved.stream_end, saved.partition) == (now.stream_end, now.partition):
            now = saved._replace(passes=self._passes)  # resume
        while held and size - _records_of(held[0]) >= _HELD_SHARE * now.records:
            size -= _records_of(held.popleft())
        if size > 2 * _HELD_SHARE * now.records:
            held[0] = _without_first(held[0], int(size - _HELD_SHARE * now.records))
            size = sum(map(_records_of, held))
        in_job = now.records * max(1, stream.assignment.partitions_in_job / len(self._own))
        if in_job < FEWEST_RECORDS or size >= now.records / 2 or not self._examples:
            size = 0
        else:
            begins = {s.partition: s.begin for batch in reversed(held) for s in batch.records.spans}
            self._until = _in_passes(self._ends | begins, range(self._passes))
        # A saved loss is void if it is that of other records, or if a failover has undone training.
        if size != now.held_out or now.made > self._made(now):
            now = PassProgress(now.stream_end, now.partition, now.passes, now.records, size)
        stream.ledger.passes = now._replace(generation=stream.assignment.generation)
        return self._until

    def is_over(self, loss_of: Callable[[Iterable[Prepared]], float]) -> bool:
        """Compute the held-out loss if a check is due, and return whether the extra passes should end."""
        now = self._stream.ledger.passes
        assert now is not None  # noqa: S101  # hold_out() has set it
        made = self._made(now)
        is_due = made >= 1 and int(made * _CHECKS_PER_PASS) > int(now.made * _CHECKS_PER_PASS)
        if is_due and not now.has_stopped:
            loss = loss_of(self._held)
            if loss < now.best_loss:
                now = now._replace(best_loss=loss, best_at=made)
            helped = min(1, now.best_at - 1)
            is_worse = loss > now.best_loss * (1 + _TOLERANCE * (1 + helped))
            is_worse |= made - now.best_at >= _PATIENCE + helped
            now = now._replace(made=made, has_stopped=is_worse and made < self._passes)
            self._stream.ledger.passes = now
        return now.has_stopped

    def finish(self) -> Positions:
        """Move all extra passes to the end of the stream, and return their offsets."""
        ends = _in_passes(self._ends, range(1, self._passes))
        self._skip_to(ends)
        return ends

    def catch_up(self) -> None:
        """If only some shards have finished the extra passes, finish them on the others without training."""
        for at in self._stream.states if self._stream.uneven else ():
            ends = {name: at.get(name_in_pass(name, self._passes - 1), 0) for name in self._own}
            done = {name: end for name, end in ends.items() if end >= at.get(name, 0)}
            if sum(at.values()) >= FEWEST_RECORDS * (self._passes - 1):
                self._skip_to(_in_passes(done, range(1, self._passes)))

    def _skip_to(self, ends: Positions) -> None:
        stream = self._stream
        for shard in self._client.shards:
            at = shard.positions()
            spans = [Span(name, at.get(name, 0), end) for name, end in ends.items()]
            if ahead := tuple(span for span in spans if span.begin < span.end):
                shard.push(Push(ahead, 0, generation=stream.assignment.generation))
        stream.take_up(self._client.shards, [])

    def _made(self, now: PassProgress) -> float:
        """Return the number of passes so far over the records that are not held out."""
        return self._passes - self._left(self._until) / (now.records - now.held_out)

    def _left(self, ends: Positions) -> int:
        return sum(max(0, end - self._stream.reached.get(name, 0)) for name, end in ends.items())


def _in_passes(offsets: Positions, numbers: Iterable[int]) -> Positions:
    return {name_in_pass(name, number): at for number in numbers for name, at in offsets.items()}


def _without_first(prepared: Prepared, most: int) -> Prepared:
    """Drop up to `most` records from the start of a batch, and keep its slates whole."""
    records = prepared.records
    is_cut = np.minimum.accumulate(records.slate_starts[::-1])[::-1] == records.places
    cuts = records.places[is_cut & (records.places <= records.begin + most)]
    place = int(cuts.max(initial=records.begin))
    rows = np.flatnonzero(records.places >= place)
    return Prepared(records.split_at(place)[1], select(prepared.batch, rows))


def _records_of(prepared: Prepared) -> int:
    return prepared.records.end - prepared.records.begin
