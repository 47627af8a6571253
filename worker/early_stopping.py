"""Early stopping, which ends the extra passes when the loss on the stream's last records rises (docs/design/sources.md#passes).

The shards keep a separate offset for each pass over a partition, under partition_name_in_pass(). Pass 0 is the first,
and the others are the *extra passes*. *New records* are those that the last pass has not reached. A run has four steps:

1. Scan the rest of the first pass without training, to find the stream's end and hold out its last records.
2. Train each pass up to the held-out records. After the first pass, check their loss regularly, and stop if it rises.
3. Move the offsets of all extra passes to the stream's end, so that a restart does not resume them.
4. Train on the held-out records once, as the end of the first pass.

The progress (PassProgress) is kept in the ledger, and so is saved with checkpoints. It has these fields, among others:

    records, held_out: The number of new records, and how many of them are held out.
    made: The passes done at the latest check, such as 1.25, or 0 before the first check.
    best_loss, best_at: The lowest held-out loss, and the passes done at that check. They start at infinity and 1.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterable
from contextlib import closing
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.ordering.passes import partition_name_in_pass, pass_number
from trilith.ingest.stream.prefetch import IDLE, Idle
from trilith.model.assembly.assemble import select_rows
from trilith.ps.messages import LayerUpdate, Push
from trilith.ps.stream import Positions, Span, parse_stage_partition
from trilith.worker.accounting.state import PassProgress
from trilith.worker.stream.preparation import PreparedBatch

if TYPE_CHECKING:
    from trilith.ps.client import RoutingClient
    from trilith.worker.assigned_stream import AssignedStream

Scan = Generator[PreparedBatch | Idle]

# A job with fewer new records keeps all its passes, because the held-out loss would be too noisy.
FEWEST_RECORDS = 500
# This share of the new records is held out, up to about this many examples.
_HELD_SHARE = 0.1
_MOST_HELD_EXAMPLES = 32_768
# A deep model can overfit within a tenth of a pass.
_CHECKS_PER_PASS = 16
# Passes end if the loss rises by this share above its lowest value, or does not improve for this many passes.
# Both limits grow once extra passes have helped, because a rise is then more often noise.
_TOLERANCE = 0.03
_PATIENCE = 0.25


class EarlyStopping:
    """One worker's held-out batches and its decision to stop. Such a worker never takes turns (cluster.coordinator.partitions.sharing)."""

    def __init__(self, stream: AssignedStream, client: RoutingClient, passes: int) -> None:
        self._stream = stream
        self._client = client
        self._passes = passes
        self._own_partitions = stream.assignment.partitions
        self._held_out_batches: deque[PreparedBatch] = deque()
        self._examples = 0  # in the batches that _add() has kept
        # The end of each partition, as far as it has been scanned.
        self._ends = {name: stream.reached.get(name, 0) for name in self._own_partitions}
        # The offsets at which the held-out records begin in each pass.
        self._until: Positions = {}

    def run(
        self,
        train: Callable[..., bool],
        scan: Scan | None,
        loss_of: Callable[[Iterable[PreparedBatch]], float],
        interruption: Callable[[], object],
    ) -> bool:
        """Hold out the last records, train until their loss rises, and then train on them. Return False if interrupted.

        train: Called as train(interruption) or train(interruption, until). Returns False if it is interrupted, and True
            at the offsets `until`, or without them at the end of the stream.
        scan: The first pass's remaining batches, or None if the worker only catches up lagging shards.
        loss_of: Returns the current model's loss on some batches.
        interruption: Returns a reason to interrupt training, or None.
        """
        # The live stream that follows a backfill has only one pass.
        # A parsed name starts with its stage, and is None in a job without stages.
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

        until = self._holdout_offsets()
        if not until:
            return train(interruption)

        def interruption_or_early_stop() -> object:
            if reason := interruption():
                return reason
            # "land" interrupts the batch loop once its pushes in flight are applied.
            return "land" if self._should_stop(loss_of) else None

        has_ended = train(interruption_or_early_stop, until)
        if interruption() or not (self._should_stop(loss_of) or has_ended):
            return False

        # Only the first pass's held-out records remain after the skip.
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
        last_pass_ends = _offsets_for_passes(self._ends, [self._passes - 1])
        new_records = self._records_remaining(last_pass_ends)
        if not new_records:
            return {}

        progress = self._saved_or_new_progress(new_records)
        held_out = self._trim_held_out(_HELD_SHARE * progress.records)

        assignment = self._stream.assignment
        # Estimate the job's size from this worker's share of the partitions.
        workers = max(1, assignment.partitions_in_job / len(self._own_partitions))
        is_job_small = progress.records * workers < FEWEST_RECORDS
        if is_job_small or held_out >= progress.records / 2 or not self._examples:
            held_out = 0
        else:
            # Going backwards leaves each partition's earliest held-out offset, or its end if nothing is held out.
            begins = dict(self._ends)
            for batch in reversed(self._held_out_batches):
                begins.update((span.partition, span.begin) for span in batch.records.spans)
            self._until = _offsets_for_passes(begins, range(self._passes))

        # A saved loss is void if it is that of other records, or if a failover has undone training.
        if held_out != progress.held_out or progress.made > self._passes_so_far(progress):
            progress = PassProgress(
                stream_end=progress.stream_end,
                partition=progress.partition,
                passes=progress.passes,
                records=progress.records,
                held_out=held_out,
            )
        self._stream.ledger.passes = progress._replace(generation=assignment.generation)
        return self._until

    def _saved_or_new_progress(self, new_records: int) -> PassProgress:
        """Resume the saved passes if the stream still has the same end, or else begin new ones."""
        offsets = self._stream.reached | self._ends
        stream_end = sum(offset for name, offset in offsets.items() if pass_number(name) == 0)
        partition = self._own_partitions[0]

        saved = self._stream.ledger.passes
        if saved and saved.stream_end == stream_end and saved.partition == partition:
            return saved._replace(passes=self._passes)
        return PassProgress(stream_end, partition, passes=self._passes, records=new_records)

    def _trim_held_out(self, wanted_records: float) -> int:
        """Drop the oldest held-out records that are not needed, and return how many remain."""
        batches = self._held_out_batches
        records = sum(map(_record_count, batches))
        while batches and records - _record_count(batches[0]) >= wanted_records:
            records -= _record_count(batches.popleft())

        # Split a batch only if whole batches hold far too many records.
        if records > 2 * wanted_records:
            batches[0] = _drop_first_records(batches[0], int(records - wanted_records))
        return sum(map(_record_count, batches))

    def _should_stop(self, loss_of: Callable[[Iterable[PreparedBatch]], float]) -> bool:
        """Compute the held-out loss if a check is due, and return whether the extra passes should end."""
        # Finish a replay first. Lagging layers cannot skip, so they would train on all remaining passes.
        if self._stream.uneven:
            return False

        progress = self._stream.ledger.passes
        assert progress is not None  # noqa: S101  # _holdout_offsets() has set it
        # After the first pass, a check is due whenever another 1 / _CHECKS_PER_PASS of a pass has begun.
        passes_done = self._passes_so_far(progress)
        last_check = int(progress.made * _CHECKS_PER_PASS)
        is_due = passes_done >= 1 and int(passes_done * _CHECKS_PER_PASS) > last_check
        if progress.has_stopped or not is_due:
            return progress.has_stopped

        loss = loss_of(self._held_out_batches)
        if loss < progress.best_loss:
            progress = progress._replace(best_loss=loss, best_at=passes_done)

        # This is the part of an extra pass that lowered the loss, from 0 to 1. It widens both limits.
        helpful_passes = min(1, progress.best_at - 1)
        allowed_rise = abs(progress.best_loss) * _TOLERANCE * (1 + helpful_passes)
        has_risen = loss - progress.best_loss > allowed_rise
        has_stalled = passes_done - progress.best_at >= _PATIENCE + helpful_passes
        has_stopped = (has_risen or has_stalled) and passes_done < self._passes
        self._stream.ledger.passes = progress._replace(made=passes_done, has_stopped=has_stopped)
        return has_stopped

    def _skip_to_end(self) -> Positions:
        """Move all extra passes to the end of the stream, and return their offsets."""
        ends = _offsets_for_passes(self._ends, range(1, self._passes))
        self._skip_to(ends)
        return ends

    def _catch_up(self) -> None:
        """If only some shards have finished the extra passes, finish them on the others without training.

        _skip_to() advances one shard at a time, so a failure in step 3 can leave some shards at the end of the extra
        passes and others behind. The usual catching up would then train those others on the skipped passes.
        """
        if not self._stream.uneven:
            return

        for offsets in self._stream.states:
            # Passes run in order, so a shard has finished a partition's extra passes if its last pass has reached the
            # offset of its first. After a skip, it is even beyond that offset, by the held-out records.
            finished = {}
            for name in self._own_partitions:
                last_pass_offset = offsets.get(partition_name_in_pass(name, self._passes - 1), 0)
                if last_pass_offset >= offsets.get(name, 0):
                    finished[name] = last_pass_offset

            # Only a job with at least FEWEST_RECORDS records skips. After a skip, each of the `passes - 1` extra passes
            # has reached the end, and so adds at least that much to the sum of the shard's offsets.
            may_have_stopped_early = sum(offsets.values()) >= FEWEST_RECORDS * (self._passes - 1)
            if may_have_stopped_early:
                self._skip_to(_offsets_for_passes(finished, range(1, self._passes)))

    def _skip_to(self, ends: Positions) -> None:
        """Advance each shard to these offsets with an empty push."""
        stream = self._stream
        generation = stream.assignment.generation
        for shard, lag in zip(self._client.shards, self._client.layer_lag_by_shard(), strict=True):
            # Lagging layers cannot skip, because they still need the records before these.
            layers = LayerUpdate.WITHHELD if lag else LayerUpdate.GRADIENTS
            offsets = shard.positions()
            spans = [Span(name, offsets.get(name, 0), end) for name, end in ends.items()]
            if ahead := tuple(span for span in spans if span.begin < span.end):
                shard.push(Push(ahead, event_ts_us=0, generation=generation, layers=layers))
        # Claiming the partitions again reads the shards' new offsets.
        stream.claim_partitions(self._client.shards, suspects=[])

    def _passes_so_far(self, progress: PassProgress) -> float:
        """Return the fractional number of passes done, counted back from the records that all passes have left."""
        records_per_pass = progress.records - progress.held_out
        passes_left = self._records_remaining(self._until) / records_per_pass
        return self._passes - passes_left

    def _records_remaining(self, ends: Positions) -> int:
        return sum(max(0, end - self._stream.reached.get(name, 0)) for name, end in ends.items())


def _offsets_for_passes(offsets: Positions, numbers: Iterable[int]) -> Positions:
    """Repeat the offsets of the first pass's partitions under their names in each of these passes."""
    return {
        partition_name_in_pass(name, number): offset
        for number in numbers
        for name, offset in offsets.items()
    }


def _drop_first_records(prepared: PreparedBatch, most: int) -> PreparedBatch:
    """Drop up to `most` records from the start of a batch, and keep its slates whole."""
    records = prepared.records
    # For each row, `places` has the index of its record in the stream, and `slate_starts` that of its slate's first
    # record. A cut before a record splits no slate if no slate of that or a later record starts earlier. For example,
    # the places [0, 1, 2, 3] with the slate starts [0, 1, 0, 3] allow cuts only before 0 and 3.
    earliest_start_from_here = np.minimum.accumulate(records.slate_starts[::-1])[::-1]
    is_cut = earliest_start_from_here == records.places
    cuts = records.places[is_cut & (records.places <= records.begin + most)]
    place = int(cuts.max(initial=records.begin))
    rows = np.flatnonzero(records.places >= place)
    return PreparedBatch(records.split_at(place)[1], select_rows(prepared.batch, rows))


def _record_count(prepared: PreparedBatch) -> int:
    return prepared.records.end - prepared.records.begin
