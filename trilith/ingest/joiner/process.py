"""The joiner process, which reads both streams, writes examples, and may be killed at any time.

1. Ingest records and find the examples that are due. Only memory has changed so far.
2. Commit the state, the read positions and the examples, with the next sequence number, in one transaction.
3. Append the examples to their partitions with that sequence number.

After a crash before step 2, the same records are read again. After a later crash, the next start appends the
committed examples, and partitions that already have the sequence number ignore them. That append splits the
examples among the partitions as the commit recorded, even if the job's settings have changed. So every example
is written exactly once. A crash point precedes each step, and tests kill the process there.

The Joiner's watermark never moves back in a step, so a step with the watermark BEFORE_ALL joins records without
advancing it. A Joiner that has caught up is 1 microsecond behind the inputs' watermark, because a window that ends
exactly there may still get actions. Both watermarks reach AFTER_ALL once the streams have ended.
"""

from __future__ import annotations

import logging
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.clock import SystemClock
from trilith.base.contexts import CloseOnExit
from trilith.base.crash_points import crash_point
from trilith.ingest.arrow import concat_batches, filter_rows, without_view_types
from trilith.ingest.errors import JoinStoreError
from trilith.ingest.joiner.entries import ENDED, WAITING, WRITTEN, JoinEntries
from trilith.ingest.joiner.fields import MOST_UNREAD_FIELDS, FieldLimit
from trilith.ingest.joiner.inputs import ACTIONS, IMPRESSIONS, JoinInputs
from trilith.ingest.joiner.joiner import Joiner
from trilith.ingest.joiner.matching import REMOVED_LABEL
from trilith.ingest.joiner.outputs import OutputWriter
from trilith.ingest.joiner.parked import ParkedRows
from trilith.ingest.joiner.published_counts import publish_counts
from trilith.ingest.joiner.records import (
    AFTER_ALL,
    BEFORE_ALL,
    REPORTED,
    mark_as_external,
    with_timestamps,
)
from trilith.ingest.joiner.reloading import SavedImpressions
from trilith.ingest.joiner.segments import Segments
from trilith.ingest.joiner.spec import JOIN_FIELDS, REQUEST
from trilith.ingest.joiner.store import JoinState, JoinStore, PendingChanges, SettingsEra
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS
from trilith.ps.deletions import NO_DELETIONS
from trilith.ps.store.removals.stored import StoredRemovals, follow_removals

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable, Sequence
    from pathlib import Path

    import pyarrow as pa

    from trilith.base.arrays import U8, U32
    from trilith.base.clock import Clock
    from trilith.ingest.joiner.inputs import StreamChunk
    from trilith.ingest.joiner.records import JoinCounts, NewImpressions
    from trilith.ingest.joiner.spec import JoinSpec
    from trilith.ingest.sink import EventSink
    from trilith.ingest.stream.source import Source
    from trilith.model.assembly.catalog_updates import UpdateRule
    from trilith.model.assembly.event_time import EventTimeSpec
    from trilith.ps.deletions import Deletions
    from trilith.ps.store.location import Location

logger = logging.getLogger(__name__)

# Commit early once this many records, or bytes of examples, are pending.
_MOST_UNSAVED = 1 << 17
_MOST_UNWRITTEN_BYTES = 32 << 20
# How often the joiner reports its committed offsets to the input streams, which must retain all later records.
_KEEP_EVERY_S = 10.0
# Join early once the gathered records have this size.
_MOST_GATHERED_BYTES = 8 << 20
# The timeout for input is _TAKE_S, multiplied by _IDLE_TAKES if the joiner is idle. Any poll result ends the wait.
_TAKE_S = 0.05
_IDLE_TAKES = 10
# A join step costs milliseconds, however few records it has. Live records are therefore gathered until the
# next commit, but no longer than this (docs/design/joiner.md#throughput).
_LONGEST_GATHER_S = 0.1
# How often the counts are published for a server that does not run this joiner.
_PUBLISH_EVERY_S = 1.0
# Warn if one step yields more bytes of examples than this. The joiner limits a step to about 32 MiB, but a change of
# the policy to fake_negatives makes all waiting examples due at once.
_LARGE_STEP_BYTES = 64 << 20
_SIMULTANEOUS = (
    "over 64 MiB of examples were due at the same instant, so the joiner built them together, regardless of "
    "join.memory"
)
# A warning is logged when its count first grows, and again whenever the count has doubled.
_WARNINGS = {
    "dropped_values": "%d values were left out of the examples, because the records have over "
    f"{MOST_UNREAD_FIELDS:,} different fields that the job does not read; send fewer, or list those that "
    "another program needs in events.other_fields",
    "too_late": "%d impressions arrived more than join.remember after their label windows, so they are not "
    "trained on; check the clock and the delay of their sender, or raise join.remember",
    "reports_missing": "%d requests set will_report, but no report of their shown items arrived within the "
    "label window, so they are not trained on; send the report, or remove will_report",
    "reports_unmatched": "%d reports of shown items were ignored in whole or in part; set will_report in the "
    "request, list only its candidates, and report within the label window. Requests that "
    "serve.impressions.sample leaves out also count here",
}


@dataclass(frozen=True, slots=True)
class JoinPlan:
    """The inputs, outputs and settings of a joiner process. JoinInputs documents the other time settings.

    folder: The state folder, which must not be shared with other joiners.
    memory_bytes: The memory limit for impressions that await labels. The rest are kept only in `folder`.
    commit_every_s: The longest time that a finished example waits to be written, apart from `await_s`.
    await_s: How long to wait for more live impressions before the next join step. Servers send impressions once
        per model version, so this wait leads to one step per version instead of many small ones.
    partitioned_by: The column that selects each example's output partition, among `sink` and `more_sinks`.
    partitioner: The hash that assigns requests to joiners. If set, both sources must be SharedSources.
    updates: Selects the records of the action stream that are copied to the output without a join. These are
        catalog updates and, in a feed, user events that belong to no impression.
    event_time: The job's event time column, if it is a separate timestamp column. It is added to the copied records.
    read_fields: The fields that always reach the examples. The number of other fields is limited.
    is_feed: Whether the job is a feed. The copied records are then marked as belonging to no impression.
    before_append: Receives the state of each commit before its examples are appended, and may raise.
    store: Returns the job's checkpoint store. No examples are written for the IDs that it lists as deleted.
    """

    spec: JoinSpec
    impressions: Source
    actions: Source
    sink: EventSink
    folder: Path
    memory_bytes: int = 256 << 20
    commit_every_s: float = 0.1
    lateness_us: int = 10_000_000
    idle_s: float = 10.0
    max_ahead_us: int = 300_000_000
    part: int = 0
    parts: int = 1
    more_sinks: Sequence[EventSink] = ()
    partitioned_by: str = REQUEST
    partitioner: str | None = None
    updates: UpdateRule | None = None
    event_time: EventTimeSpec | None = None
    is_feed: bool = False
    before_append: Callable[[JoinState], None] | None = None
    store: Callable[[], Location] | None = None
    await_s: float = 0.0
    read_fields: frozenset[str] = frozenset()

    @property
    def consumer_name(self) -> str:
        """The joiner's name as a consumer of its sources and a producer to its sinks."""
        return joiner_consumer_name(self.part, self.parts)

    @property
    def handles_keyless_records(self) -> bool:
        """Whether this joiner handles the records without a request that it reads. If all read them, the first does."""
        return self.part == 0 or self.partitioner is not None


def joiner_consumer_name(part: int, parts: int) -> str:
    return "joiner" if parts == 1 else f"joiner-{part}-of-{parts}"


class JoinerProcess(CloseOnExit):
    """A joiner that resumes from its state folder. Use it as a context manager, from one thread."""

    def __init__(self, plan: JoinPlan, clock: Clock | None = None) -> None:
        """Open the state folder and resume from it. Raises JoinStoreError if it is in use or out of date."""
        self._plan = plan
        self._deletions = NO_DELETIONS
        self._clock = SystemClock() if clock is None else clock
        # Finite streams are joined chunk by chunk, so that the order of the examples depends on timing only if the
        # reading of a stream stalls.
        is_live = plan.impressions.is_live and plan.actions.is_live
        self._gather_s = min(plan.commit_every_s, _LONGEST_GATHER_S) if is_live else 0.0
        self._await_s = plan.await_s if is_live else 0.0

        self._store = JoinStore(plan.folder)
        self._outputs = OutputWriter([plan.sink, *plan.more_sinks])
        try:
            self._state, self._joiner = self._recover()
            self._sources = {IMPRESSIONS: plan.impressions, ACTIONS: plan.actions}
            self._inputs = JoinInputs(
                self._sources,
                self._state.positions,
                self._clock,
                newest_us=self._state.newest_us,
                lateness_us=plan.lateness_us,
                idle_s=plan.idle_s,
                max_ahead_us=plan.max_ahead_us,
                away_us=self._downtime_us(),
                rest_s=self._gather_s / 2,
            )
        except BaseException:
            self._outputs.close()
            self._store.close()
            raise

        self._changes = PendingChanges()
        self._field_limit = FieldLimit(plan.read_fields | JOIN_FIELDS)
        self._warn_at = {name: getattr(self.counts, name) + 1 for name in _WARNINGS}
        # The number of offsets read, and the size of the examples built, since the last commit.
        self._unsaved = self._unwritten_bytes = 0
        # The records that were read but not joined yet, by stream. All batches in one list have the same schema.
        self._pending: dict[str, list[pa.RecordBatch]] = {}
        self._pending_rows = self._pending_bytes = 0
        self._join_at_s = self._clock.monotonic_s()
        self._commit_source_offsets()
        # The segment that was being filled at the last commit. The next commit looks for full ones from there on.
        self._first_open_segment = self._joiner.segments.newest
        self._committed_s = self._clock.monotonic_s()
        self._publish_counts()

    @property
    def counts(self) -> JoinCounts:
        return self._joiner.counts

    @property
    def waiting_count(self) -> int:
        """The number of impressions whose example has not been written yet."""
        return self._joiner.waiting

    @property
    def watermark_us(self) -> int:
        """The event time up to which the join is complete."""
        return self._joiner.watermark_us

    @property
    def is_reloading(self) -> bool:
        """Whether some impressions from before the restart are not loaded yet."""
        return self._joiner.is_reloading

    @property
    def watermark_delay_s(self) -> float:
        return self._inputs.watermark_delay_s

    @property
    def waits_for(self) -> str | None:
        """Why an input stream gives no records although it may have some, or None."""
        return self._plan.impressions.unreadable_reason() or self._plan.actions.unreadable_reason()

    def run(self, stop: threading.Event, tell: Callable[[], object] | None = None) -> JoinCounts:
        """Join until `stop` is set or both streams have ended, calling `tell` after each step.

        Raises SourceError, SinkError or JoinStoreError. A restart resumes from the last commit.
        """
        store = self._plan.store
        with ExitStack() as following:
            if store is not None:
                following.enter_context(
                    follow_removals(
                        lambda: StoredRemovals(store()),
                        lambda removals: self.forget(removals.deletions),
                    )
                )
            while not stop.is_set() and self.process_next_chunk():
                if tell is not None:
                    tell()
        self.commit()
        self._store.clear_pending_examples()
        self._publish_counts()
        self._commit_source_offsets()
        return self.counts

    def forget(self, deletions: Deletions) -> None:
        """Write no more examples of these IDs, not even for waiting impressions. Thread-safe."""
        self._deletions = deletions

    def process_next_chunk(self) -> bool:
        """Read the next chunk of input, and join and commit if it is time. Return False once both streams end."""
        taken = self._inputs.take(self._input_timeout_s())
        if taken is not None:
            self._buffer_chunk(taken)

        now_s = self._clock.monotonic_s()
        if self._is_join_due(now_s):
            watermark_us = self._inputs.watermark_us()
            streams = set(self._pending)
            self._join_buffered(watermark_us)
            if self._is_commit_due(now_s):
                self.commit()
            self._join_at_s = self._next_join_time_s(watermark_us, streams)
        if now_s >= self._published_s + _PUBLISH_EVERY_S and self.counts != self._published_counts:
            self._publish_counts()
        return not self._inputs.all_ended or self._joiner.watermark_us < AFTER_ALL

    @property
    def _has_uncommitted_work(self) -> bool:
        return self._unsaved > 0 or self._unwritten_bytes > 0 or bool(self._changes.settled)

    def _publish_counts(self) -> None:
        self._published_s = self._clock.monotonic_s()
        self._published_counts = replace(self.counts)
        publish_counts(self._plan.folder, self._published_counts)

    def _input_timeout_s(self) -> float:
        """Return how long to wait for the next chunk of input."""
        until_join_s = self._join_at_s - self._clock.monotonic_s()
        if until_join_s > 0:
            return until_join_s
        if self._pending or self._joiner.is_reloading:
            return 0.0

        # A joiner that has caught up is 1 microsecond behind the inputs.
        is_behind = self._joiner.watermark_us < self._inputs.watermark_us() - 1
        return _TAKE_S if is_behind or self._has_uncommitted_work else _TAKE_S * _IDLE_TAKES

    def _is_join_due(self, now_s: float) -> bool:
        is_full = (
            self._pending_rows >= DEFAULT_CHUNK_ROWS or self._pending_bytes >= _MOST_GATHERED_BYTES
        )
        return is_full or now_s >= self._join_at_s or self._inputs.all_ended

    def _is_commit_due(self, now_s: float) -> bool:
        if self._unsaved >= _MOST_UNSAVED or self._unwritten_bytes >= _MOST_UNWRITTEN_BYTES:
            return True
        return self._has_uncommitted_work and now_s >= self._committed_s + self._plan.commit_every_s

    def _next_join_time_s(self, watermark_us: int, streams: set[str]) -> float:
        """Return the monotonic time of the next join step. The last step read `streams` and was given `watermark_us`."""
        now_s = self._clock.monotonic_s()
        is_behind = self._joiner.watermark_us < watermark_us - 1
        if not streams or is_behind:
            # Join at once if the last step had no records, or if it left due examples unwritten.
            return now_s
        # Wait for the next impressions only if no records await a commit and no saved impressions await loading.
        expects_impressions = self._await_s > 0 and IMPRESSIONS in streams
        if expects_impressions and not self._unsaved and not self.is_reloading:
            return now_s + self._await_s
        commit_s = self._committed_s + self._plan.commit_every_s
        return min(now_s + self._gather_s, commit_s)

    def _buffer_chunk(self, taken: StreamChunk) -> None:
        records = without_view_types(taken.chunk.columns)
        span = taken.chunk.span
        if self._plan.handles_keyless_records:
            self._count_unreadable_records(taken)
        buffered = self._pending.get(taken.stream)
        if buffered and not buffered[0].schema.equals(records.schema):
            # Join the buffered records first, because concatenating two schemas could change the types of keys and
            # times. Do not pass the inputs' watermark: it already counts the new chunk, which is not joined yet.
            self._join_buffered(BEFORE_ALL)

        self._pending.setdefault(taken.stream, []).append(records)
        self._pending_rows += records.num_rows
        self._pending_bytes += records.get_total_buffer_size()
        self._unsaved += span.end - span.begin
        if taken.stream == IMPRESSIONS and self._await_s:
            # The awaited impressions have arrived, so join them by the next commit.
            self._join_at_s = min(self._join_at_s, self._committed_s + self._plan.commit_every_s)

    def _count_unreadable_records(self, taken: StreamChunk) -> None:
        """Count the records of a chunk that its source could not decode, or that it no longer has."""
        counts = self.counts
        unusable = len(taken.chunk.rejected)
        lost = taken.chunk.skipped if taken.chunk.is_lost else 0
        if taken.stream == IMPRESSIONS:
            counts.impressions += unusable + lost
            counts.unusable_impressions += unusable
            counts.lost_impressions += lost
        else:
            counts.actions += unusable + lost
            counts.unusable_actions += unusable
            counts.lost_actions += lost

    def _limit_fields(self, records: pa.RecordBatch) -> pa.RecordBatch:
        until_us = self._inputs.newest_us + self._plan.spec.keep_delay_us
        records, dropped = self._field_limit.apply(records, self.watermark_us, until_us)
        if self._plan.handles_keyless_records:
            self.counts.dropped_values += dropped
        return records

    def _count_produced(self, records: pa.RecordBatch) -> None:
        self.counts.produced += records.num_rows
        self.counts.produced_waiting += records.num_rows

    def _join_buffered(self, watermark_us: int) -> None:
        """Join the gathered records, and queue the results for the next commit."""
        records = {stream: concat_batches(batches) for stream, batches in self._pending.items()}
        self._pending = {}
        self._pending_rows = 0
        self._pending_bytes = 0
        if IMPRESSIONS in records:
            records[IMPRESSIONS] = self._limit_fields(records[IMPRESSIONS])
        if ACTIONS in records:
            records[ACTIONS] = self._forward_catalog_updates(records[ACTIONS])

        earlier_warnings = {*self._joiner.warnings}
        self._joiner.newest_us = self._inputs.newest_us
        crash_point("joiner.join")
        joined = self._joiner.step(
            records.get(IMPRESSIONS), records.get(ACTIONS), watermark_us, self._inputs.max_time_us
        )
        self._changes.add(joined)
        self._inputs.record_actions_reached(self._joiner.actions_reached_us)
        if joined.examples is not None:
            self._count_produced(joined.examples)
            size = joined.examples.nbytes
            self._unwritten_bytes += size
            if size > _LARGE_STEP_BYTES:
                self._joiner.warnings.add(_SIMULTANEOUS)

        for warning in sorted(self._joiner.warnings - earlier_warnings):
            logger.warning("%s", warning)
        for name, message in _WARNINGS.items():
            count = getattr(self.counts, name)
            if count >= self._warn_at[name]:
                self._warn_at[name] = 2 * count
                logger.warning(message, count)

    def _forward_catalog_updates(self, actions: pa.RecordBatch) -> pa.RecordBatch:
        """Queue the catalog updates among the actions for the next commit, and return the other actions."""
        plan = self._plan
        if plan.updates is None:
            return actions
        is_update = plan.updates.matches(actions)
        if not is_update.any():
            return actions

        if plan.handles_keyless_records:
            updates = self._limit_fields(filter_rows(actions, is_update))
            self.counts.forwarded += updates.num_rows
            self._count_produced(updates)
            if plan.event_time is not None:
                updates = with_timestamps(updates, plan.event_time)
            self._changes.examples.append(mark_as_external(updates) if plan.is_feed else updates)
        return filter_rows(actions, ~is_update)

    def commit(self) -> None:
        """Save the joiner's state and write the finished examples. After an error, only close() works."""
        if self._pending:
            self._join_buffered(self._inputs.watermark_us())
        elif self._joiner.is_reloading:
            # If the policy changed to fake_negatives at the restart, this commit marks all waiting examples as
            # written. Run a join step first, so that the commit also contains those examples.
            self._join_buffered(BEFORE_ALL)

        changes = self._changes
        joiner = self._joiner
        examples = concat_batches(changes.examples) if changes.examples else None
        if examples is not None and self._deletions.ids:
            from trilith.model.deleted_ids import deleted_record_mask

            is_kept = ~deleted_record_mask(examples, self._deletions.ids)
            joiner.counts.deleted += int(np.count_nonzero(~is_kept))
            examples = filter_rows(examples, is_kept) if is_kept.any() else None
        # From this commit on, a restart appends the examples too.
        joiner.counts.appended += 0 if examples is None else examples.num_rows
        joiner.counts.produced_waiting = 0

        # The last era holds the current label settings. Only a commit with examples takes a new sequence number.
        era = replace(self._state.eras[-1], watermark_us=joiner.watermark_us)
        state = replace(
            self._state,
            positions=self._inputs.positions,
            newest_us=self._inputs.newest_us,
            watermark_us=joiner.watermark_us,
            sequence=self._state.sequence + (examples is not None),
            counts=replace(joiner.counts),
            eras=(*self._state.eras[:-1], era),
        )

        crash_point("joiner.commit")
        self._store.commit(
            state,
            changes,
            examples,
            newest=joiner.segments.newest,
            full=list(joiner.segments.full_segments(self._first_open_segment)),
            oldest_us=joiner.dedup_horizon_us,
        )
        if examples is not None:
            crash_point("joiner.append")
            state = self._append_examples(examples, state)

        joiner.counts.appended = state.counts.appended
        joiner.counts.rejected = state.counts.rejected
        self._state = state
        self._changes = PendingChanges()
        self._unsaved = self._unwritten_bytes = 0
        self._first_open_segment = joiner.segments.newest
        joiner.evict_columns(self._plan.memory_bytes)
        self._committed_s = self._clock.monotonic_s()
        if self._committed_s >= self._retention_updated_s + _KEEP_EVERY_S:
            self._commit_source_offsets()

    def _append_examples(self, examples: pa.RecordBatch, state: JoinState) -> JoinState:
        """Append a commit's examples. Return its state, whose counts now include the examples that a sink rejected."""
        rejected_before = self._outputs.rejected
        if self._plan.before_append is not None:
            self._plan.before_append(state)
        self._outputs.append(examples, state.sequence, state.partitions, state.partitioned_by)
        self._store.record_append(state.sequence)

        rejected = self._outputs.rejected - rejected_before
        if rejected:
            appended = state.counts.appended - rejected
            counts = replace(
                state.counts, appended=appended, rejected=state.counts.rejected + rejected
            )
            state = replace(state, counts=counts)
            self._store.save_state(state)
        return state

    def _commit_source_offsets(self) -> None:
        self._retention_updated_s = self._clock.monotonic_s()
        for name, source in self._sources.items():
            source.retain_from(self._plan.consumer_name, self._state.positions.get(name, {}))

    def close(self) -> None:
        """Stop reading and release the folder. Uncommitted records are read again on the next start."""
        self._inputs.close()
        self._outputs.close()
        self._store.close()

    def _downtime_us(self) -> int:
        """Return the joiner's downtime, plus how far its watermark lagged beyond `lateness_us` at the last commit."""
        state = self._state
        away_us = max(0, self._clock.now_us() - self._store.written_us)
        if state.watermark_us == BEFORE_ALL:
            return away_us
        return away_us + max(0, state.newest_us - state.watermark_us - self._plan.lateness_us)

    def _recover(self) -> tuple[JoinState, Joiner]:
        """Restore the last commit, and make sure that its examples are in the sinks."""
        plan = self._plan
        saved = self._store.state()
        state = JoinState(partitioner=plan.partitioner) if saved is None else saved
        examples = self._store.pending_examples()
        outputs = self._outputs

        if state.partitioner != plan.partitioner:
            raise JoinStoreError(
                f"the joiner state in {plan.folder} assigns requests to joiners by "
                f"{state.partitioner or 'xxh3'}, not by {plan.partitioner or 'xxh3'}; restore "
                "join.kafka.partitioner, or join into a new stream"
            )
        if state.partitions > len(outputs):
            raise JoinStoreError(
                f"the joiner with state in {plan.folder} wrote {state.partitions} partitions of "
                f"examples, but only {len(outputs)} are open; restore the missing partitions, or join "
                "into a new stream"
            )
        if outputs.last_sequence > state.sequence:
            raise JoinStoreError(
                f"the joiner state in {plan.folder} is behind the examples: the examples have sequence "
                f"{outputs.last_sequence}, but the state has {state.sequence}. Give the joiner its "
                "previous folder, or a new stream for its examples"
            )

        if examples is not None:
            state = self._append_examples(examples, state)
        state = replace(state, partitions=len(outputs), partitioned_by=plan.partitioned_by)
        # With a partitioner, the sources already drop other joiners' records, so this joiner keeps all that it reads.
        part, parts = (plan.part, plan.parts) if plan.partitioner is None else (0, 1)
        joiner = restore_joiner(plan.spec, state, self._store, part, parts, plan.memory_bytes)
        return with_label_settings(state, plan.spec, joiner.segments.newest), joiner


def restore_joiner(
    spec: JoinSpec, state: JoinState, store: JoinStore, part: int, parts: int, memory_bytes: int = 0
) -> Joiner:
    """Rebuild a joiner from its saved state. New label windows do not affect examples already written."""

    def make_entries_table() -> JoinEntries:
        parked = ParkedRows(store.scratch_database(), spec.keep_delay_us + spec.remember_us)
        return JoinEntries(parked, memory_bytes // 2)

    segments = Segments(read=store.load_columns)
    spill = store.scratch_file
    # The waiting records are counted again as they are restored.
    counts = replace(state.counts, impressions_waiting=0, actions_waiting=0, candidates_waiting=0)
    joiner = Joiner(
        spec,
        segments,
        part=part,
        parts=parts,
        spill=spill,
        new_table=make_entries_table,
        counts=counts,
    )
    joiner.watermark_us = state.watermark_us

    def with_join_phases(shown: NewImpressions) -> tuple[NewImpressions, U8, U32]:
        # Phases and the bit masks of written deferred labels are not saved. They follow from the delays and the last
        # watermark of each era (a period with the same label settings) in which the segment existed.
        phases = np.full(len(shown.keys), WAITING, np.uint8)
        eras = [era for era in state.eras if era.covers_segment(shown.segment)]
        is_written = np.logical_or.reduce([era.written_mask(shown.shown_us) for era in eras])
        phases[is_written] = WRITTEN
        for era in eras:
            phases[era.finalized_mask(shown.shown_us, shown.is_held)] = ENDED

        reported = np.zeros(len(phases), np.uint32)
        for number in spec.deferred_delays_us:
            for era in eras:
                reported[era.written_mask(shown.shown_us, spec.labels[number].name)] |= 1 << number
        return shown, phases, reported

    saved = SavedImpressions(spec, lambda number: with_join_phases(store.impressions(number)))
    for shown, phases, reported in map(with_join_phases, store.segments()):
        joiner.restore_impressions(shown, phases)
        saved.add(shown, phases, reported)
    saved.seal()
    # An earlier release did not count its waiting candidates, so they were taken for unitemized ones.
    uncounted = counts.candidates_waiting - state.counts.candidates_waiting
    counts.candidates_unitemized -= min(max(uncounted, 0), counts.candidates_unitemized)

    # Each era, a period with the same label settings, covers a range of segment numbers. Number new segments after
    # the ranges of past eras, so that old settings never apply to new impressions.
    segments.newest = max([segments.newest, *(era.end or 0 for era in state.eras)])
    for number, actions in store.actions():
        # Saved actions refer to labels by their index in the era in which the segment was created.
        first_era = next(era for era in state.eras if era.covers_segment(number))
        labels = _renumber_labels(actions.labels, first_era.labels, spec)
        joiner.restore_actions(actions._replace(labels=labels))
    for era_index, waiting in store.waiting_actions():
        labels = _renumber_labels(waiting.labels, state.eras[era_index].labels, spec)
        joiner.restore_waiting_actions(waiting._replace(labels=labels))

    # Each era closed the label windows of the impressions up to its time in this list.
    ends_us = [era.watermark_us - era.close_us for era in state.eras]
    ended_us = max(ends_us, default=2 * BEFORE_ALL)  # without an era, no window has closed
    joiner.resume(saved, ended_us, store.deleted_until_us())
    return joiner


def _renumber_labels(numbers: U8, labels: Sequence[str], spec: JoinSpec) -> U8:
    """Convert indices into `labels` to the indices of the same labels in `spec`, or to REMOVED_LABEL."""
    names = [label.name for label in spec.labels]
    # A lookup table over all uint8 labels. Those from REPORTED on mark clients' reports, and stay the same.
    new_numbers = np.arange(256).astype(np.uint8)
    new_numbers[:REPORTED] = REMOVED_LABEL
    new_numbers[: len(labels)] = [
        names.index(name) if name in names else REMOVED_LABEL for name in labels
    ]
    return new_numbers[numbers]


def with_label_settings(state: JoinState, spec: JoinSpec, segment: int) -> JoinState:
    """Return `state` with the label settings of `spec`. If they changed, they apply from segment number `segment` on."""
    labels = tuple(label.name for label in spec.labels)
    new_era = SettingsEra(
        spec.write_delay_us,
        spec.close_delay_us,
        labels,
        state.watermark_us,
        late_us=spec.late_us,
        deferred_us={labels[number]: us for number, us in spec.deferred_delays_us.items()},
    )
    # Compare the settings, regardless of the last era's watermark.
    if state.eras and replace(state.eras[-1], watermark_us=state.watermark_us) == new_era:
        return state

    ended_eras = [replace(era, end=segment if era.end is None else era.end) for era in state.eras]
    return replace(state, eras=(*ended_eras, new_era))
