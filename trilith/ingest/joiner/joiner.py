"""The join logic, which turns impressions and actions into examples without a clock or I/O.

Each impression yields exactly one example, whose labels come from the actions within each label's window.
Duplicates and the order of arrival do not change the labels, except to break ties between simultaneous actions.

Two kinds of record may follow an example, each at most once per label:

- A correcting example, if the join policy wrote the example before the label was known.
- The final value of a deferred label, such as a purchase, for which the example does not wait.

Three kinds of impression are treated differently:

- One that arrives more than JoinSpec.remember_us after its label windows have closed is counted and dropped,
  because the joiner can no longer tell whether it is a duplicate.
- One that the client reports as not shown yields no further records.
- If a client promises to report which candidates it showed, they become impressions only with that report (reports.py).

The join table (entries.py) has an entry for each key, which is a pair of hashes: one of the request and the item, and
one of the request alone. An entry is processed when the watermark reaches its due time. It has one of three phases,
in ascending order:

- WAITING: The example is due JoinSpec.write_delay_us after the impression, or at once if that delay is None.
- WRITTEN: The example is written, but actions may still give corrections, deferred labels or counts.
- ENDED: The entry takes no more actions, and only its key is remembered.

An orphan is an entry with actions but no impression, so its `shown_us` is NOT_SHOWN. It is kept until its
impression would be too late (matching.py). Impressions that share a key get an entry each (chains.py).

JoinSpec gives these times after an impression, in ascending order:

    write_delay_us                 The example is written.
    close_delay_us                 The label windows have closed, and all corrections and deferred labels are written.
    keep_delay_us                  The entry ends. This is close_delay_us + late_us, and in between, actions only
                                   update statistics.
    keep_delay_us + remember_us    The key is forgotten.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import reduce
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.arrow import arrow_array, filter_rows, without_view_types
from trilith.ingest.joiner.chains import NO_ENTRY, ImpressionChains
from trilith.ingest.joiner.entries import ENDED, NOT_SHOWN, WAITING, WRITTEN, JoinEntries
from trilith.ingest.joiner.examples import merge_by_due_time
from trilith.ingest.joiner.instants import CrowdedInstants
from trilith.ingest.joiner.keys import compute_join_keys, joiner_key_mask, request_key_mask
from trilith.ingest.joiner.labeler import Labeler
from trilith.ingest.joiner.matching import COUNTED, REMOVED_LABEL, UNSAVED, ActionMatcher
from trilith.ingest.joiner.records import (
    AFTER_ALL,
    BEFORE_ALL,
    REPORTED,
    UNUSED_ITEM,
    UNUSED_REQUEST,
    JoinCounts,
    NewActions,
    NewImpressions,
    TicketedActions,
    event_times,
    extract_actions,
    has_only_actions,
    not_shown_reports,
    other_action_mask,
    shown_reports,
)
from trilith.ingest.joiner.reports import HeldCandidates
from trilith.ingest.joiner.segments import Segments
from trilith.ingest.joiner.spec import PLANNED, REPORT, UNUSED
from trilith.ingest.joiner.waiting_bytes import WaitingBytes
from trilith.ingest.joiner.written_keys import WrittenKeys
from trilith.ingest.kernels.joining import NEVER
from trilith.model.columns.arrow import null_mask
from trilith.model.columns.numbers import parse_numbers

if TYPE_CHECKING:
    from collections.abc import Callable

    import pyarrow as pa

    from trilith.base.arrays import I32, I64, U8, U64, Bool
    from trilith.ingest.joiner.examples import DueExamples
    from trilith.ingest.joiner.reloading import SavedImpressions
    from trilith.ingest.joiner.spec import JoinSpec
    from trilith.ingest.joiner.written_keys import Spill

# The approximate limit on examples per step. A step exceeds it if more examples are due at the same instant.
MOST_EXAMPLES = 1 << 14
# A step's examples are also limited in bytes, because they are built in memory and saved in one commit. After a
# restart, each example is assumed to have _ASSUMED_ROW_BYTES until the joiner has read some impressions.
_MOST_EXAMPLE_BYTES = 32 << 20
_ASSUMED_ROW_BYTES = 32 << 10
# Impressions of one key count as duplicates, and not as retries, if they are this many times closer than a retry may be.
_TICKS_PER_RETRY = 1_024
# The fields of a saved impression's entry that ImpressionChains.insert() does not set.
_RESTORED_FIELDS = ("serial", "segments", "places", "reported", "tallied", "phase")
# Warnings about actions that have a value although their label is binary. Format them with the label.
_NOT_POSITIVE_WARNING = (
    "{0.action} actions with a value of 0 or less do not count as positive; if they should, omit the "
    "value, or set join.labels.{0.name}.value to ignored"
)
_AMOUNT_WARNING = (
    "{0.action} actions with any value above 0 give the label 1; set join.labels.{0.name}.value to "
    "last to train on the value, or to ignored to silence this warning"
)
_UNUSED_TOO_LATE = (
    "the policy fake_negatives writes each example at once, so the action unused cannot remove it, and "
    "responses that no user saw are trained on; set will_report in requests and report the shown items, "
    "or set join.policy to two_windows"
)


@dataclass(frozen=True, slots=True)
class JoinStepResult:
    """The output of one Joiner.step() call.

    examples: Labeled impressions and label corrections, interleaved in time order to avoid biasing training.
    shown: The new impressions, with their columns. The caller must save them.
    acted: The new reports, and the actions that were counted and are still needed. The caller must save them too.
    waiting, settled: The actions that have begun to wait for their outcome, and the tickets of those that no longer do.
    gone: The numbers of the segments (stored groups of impressions) that are no longer needed.
    """

    examples: pa.RecordBatch | None
    shown: list[tuple[NewImpressions, pa.RecordBatch]]
    acted: NewActions | None
    waiting: list[TicketedActions]
    settled: list[I64]
    gone: list[int]


class Joiner:
    """A streaming join of impressions with user actions, which yields training examples. Not thread-safe."""

    def __init__(
        self,
        spec: JoinSpec,
        segments: Segments | None = None,
        *,
        part: int = 0,
        parts: int = 1,
        spill: Spill | None = None,
        new_table: Callable[[], JoinEntries] = JoinEntries,
        counts: JoinCounts | None = None,
    ) -> None:
        """Create joiner number `part`. The requests are divided among `parts` joiners.

        segments: Stores the waiting impressions. spill: Opens files for the keys of finished impressions.
        new_table: Creates the table of impressions, and that of candidates. counts: The counts to continue.
        """
        self.spec = spec
        self.counts = JoinCounts() if counts is None else counts
        self.warnings: set[str] = set()  # warning messages, which the caller logs
        self.watermark_us = BEFORE_ALL
        # The latest event time in any stream, if the caller knows it. A wrong clock can hold the watermark far behind.
        self.newest_us = BEFORE_ALL
        self.segments = Segments() if segments is None else segments
        self._part = part
        self._parts = parts

        self._entries = new_table()
        self._candidates = new_table()
        self._tick_us = max(1, spec.retry_us // _TICKS_PER_RETRY)
        self._written_keys = WrittenKeys(spec.remember_us, spill, self._tick_us)
        self._chains = ImpressionChains(self._entries)
        self._matcher = ActionMatcher(
            spec, self._entries, self._chains, self._written_keys, self.counts
        )
        self._instants = CrowdedInstants()
        self._waiting_bytes = WaitingBytes(_MOST_EXAMPLE_BYTES)
        self._output_delays_us = spec.output_delays_us
        # The items and requests that clients reported as not shown. A join key has two hashes. An item is stored
        # under the first, which covers the request and the item, and a whole request under the second.
        self._unused_keys = WrittenKeys(spec.keep_delay_us + spec.remember_us)
        self._label_actions = {label.action for label in spec.labels}
        self._accepts_unused = UNUSED not in self._label_actions
        self._accepts_reports = REPORT not in self._label_actions
        self._held_rows = HeldCandidates(spec, self.segments, self._candidates, spill, self.counts)
        self._labeler = Labeler(spec, self._entries, self.segments, self._unused_keys)
        # The impressions that the current step has stored.
        self._stored_impressions: list[tuple[NewImpressions, pa.RecordBatch]] = []

        self._is_deferred = np.array([label.is_deferred for label in spec.labels])

        # The latest usable event time in the current step.
        self._latest_us = AFTER_ALL - 1
        # After a restart, the saved impressions that are not in the table yet. It is None once all are loaded.
        self._saved_impressions: SavedImpressions | None = None
        # The label windows of impressions up to this event time closed before a restart. They stay closed even if
        # the job now has longer windows. The initial value is also below BEFORE_ALL minus any window.
        self._ended_before_us = 2 * BEFORE_ALL
        # Impressions up to this event time cannot be checked for duplicates, because an earlier run with a shorter
        # JoinSpec.remember_us may have deleted their keys.
        self._forgotten_us = BEFORE_ALL

    @property
    def waiting(self) -> int:
        """The number of impressions whose example is neither written nor discarded."""
        return self.counts.impressions_waiting

    @property
    def actions_reached_us(self) -> int:
        """An event time that the stream of actions has reached, even if its own times are earlier."""
        return self._matcher.reached_us

    def step(
        self,
        impressions: pa.RecordBatch | None,
        actions: pa.RecordBatch | None,
        watermark_us: int,
        latest_us: int = AFTER_ALL - 1,
    ) -> JoinStepResult:
        """Ingest new impressions and actions, and return the training examples that are ready to be written.

        watermark_us: The event time before which no further records are expected, or AFTER_ALL once both
            streams have ended. If that completes many examples, they are returned over several calls.
        latest_us: Records with a later event time are unusable.
        """
        self._latest_us = latest_us
        self._stored_impressions = []

        # Parse the input. A client's report turns held candidates into impressions. Each element of `arrived` is a
        # batch of impressions, as (records, join keys, event times).
        arrived = []
        if impressions is not None:
            arrived = self._read_impressions(without_view_types(impressions))
        # Most batches of actions only set labels, and need no search for reports or other actions.
        mixed = None
        if actions is not None and not has_only_actions(actions, self._label_actions):
            mixed = actions
            self._count_other_actions(mixed)
        reports = None if mixed is None else self._read_shown_reports(mixed)
        if reports is not None:
            arrived += self._held_rows.impressions(self._held_rows.record_reports(reports))
        label_actions = None if actions is None else self._usable_actions(actions)

        # Prepare the table for all keys of this step. The reserved space keeps these keys from renumbering entries.
        keys = [batch_keys for _, batch_keys, _ in arrived]
        if label_actions is not None:
            keys.append(label_actions.keys)
        if watermark_us < AFTER_ALL:
            watermark_us -= 1  # a window that ends exactly at the watermark may still get actions
        watermark_us = self._reload_impressions(keys, max(self.watermark_us, watermark_us))
        self._entries.reserve(sum(map(len, keys)))

        # Join the impressions and the actions. `touched` has the entries that get actions.
        touched = [np.empty(0, np.int32)]
        added = [self._add_impressions(*batch, touched) for batch in arrived]
        shown = [batch for batch in added if batch is not None]
        if label_actions is not None:
            unsaved = TicketedActions.of(label_actions, UNSAVED)
            touched.append(self._matcher.attach(unsaved, self.watermark_us))
        unused = None if mixed is None else self._apply_not_shown_reports(mixed)

        examples = self._advance_watermark(watermark_us, shown, np.concatenate(touched))
        self._expire_old_state()

        changes = self._matcher.take_changes()
        acted = [part for part in (*changes.counted, unused, reports) if part is not None]
        return JoinStepResult(
            merge_by_due_time(examples),
            self._stored_impressions,
            reduce(NewActions.concat, acted) if acted else None,
            changes.waiting,
            changes.settled,
            self.segments.take_released_segments(),
        )

    def _advance_watermark(
        self, target_us: int, shown: list[tuple[pa.RecordBatch, I32]], touched: I32
    ) -> list[DueExamples]:
        """Advance toward `target_us` as far as one step's size allows, and return the records to write.

        shown: The step's new impressions and their entries. touched: The entries that received actions.
        """
        counters = []
        if self.spec.tallied is not None:
            counters = self._labeler.count_only_records(shown, touched)

        # The marks of `_waiting_bytes` cover this run's impressions, and the size of recent rows covers restored ones.
        watermark_us = target_us
        for delay_us in self._output_delays_us:
            step_end_us = self._waiting_bytes.step_end_us(self.watermark_us, delay_us)
            watermark_us = min(watermark_us, step_end_us)
        row_bytes = self.segments.row_bytes or _ASSUMED_ROW_BYTES
        most_examples = min(MOST_EXAMPLES, _MOST_EXAMPLE_BYTES // row_bytes)
        cutoff_us = self._entries.due_cutoff_us(watermark_us, most_examples)
        self.watermark_us = max(self.watermark_us, cutoff_us)
        examples, written = self._collect_due_examples(max(target_us, self.watermark_us))
        examples = counters + examples
        if self.spec.policy == "fake_negatives":
            # An action gives a correction at once. An example that was just written may already have actions too.
            examples += self._build_corrections(
                self._entries.sort_by_arrival(np.concatenate([touched, *written]))
            )
        return examples

    def _expire_old_state(self) -> None:
        if self.counts.candidates or self.counts.reports:
            self.counts.reports_unmatched += self._expire_held_candidates()
        self._written_keys.drop_before(self.dedup_horizon_us)
        self._unused_keys.drop_before(self.dedup_horizon_us)
        self._instants.drop_before(self.dedup_horizon_us)
        self._waiting_bytes.drop_before(self.dedup_horizon_us)

    @property
    def is_reloading(self) -> bool:
        """Whether some impressions from before a restart are not loaded yet. Each step() loads more of them."""
        return self._saved_impressions is not None

    def restore_impressions(self, shown: NewImpressions, phases: U8) -> None:
        """Count a saved segment's impressions, and restore the keys that detect duplicates. Set the watermark first."""
        # A held row is a candidate that waits for a report, and so is no impression yet.
        ended = phases == ENDED
        if shown.is_held.any():
            self._held_rows.restore(shown, ended)
        self.counts.impressions_waiting += int(
            np.count_nonzero(~shown.is_held & (phases == WAITING))
        )
        done = np.flatnonzero(ended & ~shown.is_held)
        self._written_keys.add(shown.keys[done, 0], shown.shown_us[done])
        self.segments.restore(shown.segment, int(np.count_nonzero(~ended)))

    def restore_actions(self, acted: NewActions) -> None:
        """Restore saved actions and reports. Call this after restore_impressions() for all segments."""
        # Reports are saved as actions with reserved label numbers above those of all real labels. In ascending order,
        # these are REPORTED, UNUSED_ITEM and UNUSED_REQUEST.
        self._record_not_shown(acted.filter(acted.labels >= UNUSED_ITEM))
        reports = acted.filter(acted.labels == REPORTED)
        if len(reports.keys):
            self._held_rows.restore_reports(reports)

        # Until its impression is loaded, each entry is an orphan.
        acted = acted.filter(acted.labels < REMOVED_LABEL)
        self._entries.reserve(len(acted.keys))
        self._matcher.attach(TicketedActions.of(acted, COUNTED), self.watermark_us)

    def restore_waiting_actions(self, actions: TicketedActions) -> None:
        """Restore saved actions that have no outcome yet. Call this after restore_actions() for all segments."""
        self._entries.reserve(len(actions.keys))
        self._matcher.restore_waiting(actions, self.watermark_us)

    def resume(self, saved: SavedImpressions, ended_us: int, forgotten_us: int | None) -> None:
        """Finish restoring. Later steps load the impressions from `saved`.

        ended_us: The label windows of impressions up to this event time had closed before the restart.
        forgotten_us: The keys that detect duplicates may have been deleted up to this event time. None if unknown.
        """
        self._saved_impressions = saved
        self._ended_before_us = ended_us
        self._forgotten_us = BEFORE_ALL if forgotten_us is None else forgotten_us
        if self.spec.policy != "fake_negatives":
            # A restart with shorter label windows can make millions of examples due at once. Move the watermark back
            # to before the earliest due time, so that later steps advance it gradually and each write only some
            # examples. This would not help with fake_negatives, which writes examples regardless of the watermark.
            self.watermark_us = min(self.watermark_us, saved.first_write_us - 1)
        self._expire_held_candidates()  # ignore its count, which was added before the restart

    def _reload_impressions(self, keys: list[U64], watermark_us: int) -> int:
        """Load the saved impressions with these keys, plus the next segments that are due.

        Return the watermark, lowered so that it stays before the due time of any impression that is not loaded yet.
        """
        saved = self._saved_impressions
        if saved is None:
            return watermark_us
        if keys:
            request_hashes = np.concatenate(keys)[:, 1]
            self._restore_entries(saved.take(request_hashes))
        for rows in saved.take_next_due(self.watermark_us, watermark_us):
            self._restore_entries(rows)
        if saved.first_due_us == NEVER:
            self._saved_impressions = None
        return min(watermark_us, saved.first_due_us - 1)

    def _restore_entries(self, rows: np.ndarray) -> None:
        """Add saved impressions, an array of ROW with all those of their requests, and give them their actions."""
        if not len(rows):
            return
        table = self._entries
        # Of two copies with the same time, only the first is kept, and that must be the unfinished one.
        rows = rows.take(np.lexsort((rows["phase"] == ENDED, rows["shown_us"])))
        keys = np.stack([rows["low"], rows["high"]], axis=1)
        table.reserve(len(keys))
        insertion = self._chains.insert(keys, rows["shown_us"], retry_us=0)

        is_inserted = insertion.entries != NO_ENTRY
        entries = insertion.entries[is_inserted]
        rows = rows.compress(is_inserted)
        for name in _RESTORED_FIELDS:
            getattr(table, name)[entries] = rows[name]
        table.set_due(entries, np.where(rows["phase"] == ENDED, NEVER, rows["due_us"]))
        self._remember_superseded(entries)

        self._matcher.reassign(np.append(entries, insertion.neighbors), self.watermark_us)
        self._labeler.restore(entries)

    def _expire_held_candidates(self) -> int:
        """Drop the candidates that no client reported as shown in time. Return how many reports matched no candidate."""
        unreported, unmatched = self._held_rows.expire(self.watermark_us)
        is_unused = self._unused_keys.contains_at_any_time(unreported)
        self.counts.reports_missing += int(np.count_nonzero(~is_unused))
        return unmatched

    def evict_columns(self, memory_bytes: int) -> None:
        """Evict impressions' columns until the joiner fits into `memory_bytes`. The caller must have saved them."""
        self.segments.evict(memory_bytes - self._entries.size_bytes - self._candidates.size_bytes)

    @property
    def dedup_horizon_us(self) -> int:
        """The event time before which impressions are no longer remembered for duplicate detection."""
        return self.watermark_us - self.spec.keep_delay_us - self.spec.remember_us

    @property
    def _closed_windows_until_us(self) -> int:
        """The event time of the latest impression whose label windows have closed."""
        return max(self._ended_before_us, self.watermark_us - self.spec.close_delay_us)

    def _is_too_late(self, shown_us: I64) -> Bool:
        """Return a mask of the impressions that are too old to be checked for duplicates."""
        return shown_us <= max(
            self._closed_windows_until_us - self.spec.remember_us, self._forgotten_us
        )

    def _read_impressions(self, records: pa.RecordBatch) -> list[tuple[pa.RecordBatch, U64, I64]]:
        """Return batches of usable impressions as (records, join keys, event times).

        Candidates are held back until the client reports which of them it showed.
        """
        keys, has_key = compute_join_keys(records)
        if self._parts > 1:
            is_owned = joiner_key_mask(keys, self._part, self._parts)
            records = filter_rows(records, is_owned)
            keys = keys[is_owned]
            has_key = has_key[is_owned]

        shown_us, has_time = event_times(records, self._latest_us)
        usable = has_key & has_time
        unusable = int(np.count_nonzero(~usable))
        reported = []
        self.counts.impressions += unusable
        self.counts.unusable_impressions += unusable

        # A value in PLANNED marks a candidate that waits for a report. It is -1 outside the server's slate.
        if PLANNED in records.schema.names:
            # Do not hold candidates that are too late. They are counted like other late impressions.
            rows = np.flatnonzero(
                usable & ~null_mask(records[PLANNED]) & ~self._is_too_late(shown_us)
            )
            usable[rows] = False
            self.counts.candidates += len(rows)
            # If a request lists an item twice, prefer the copy that the server put into the slate.
            is_outside_slate = parse_numbers(records[PLANNED]).values[rows] < 0
            rows = rows[np.argsort(is_outside_slate, kind="stable")]
            unseen = self._held_rows.non_duplicate_indices(
                keys[rows], shown_us[rows], self._closed_windows_until_us
            )
            self.counts.candidates_repeated += len(rows) - len(unseen)
            rows = np.sort(rows[unseen])
            if len(rows):
                held, _, places = self._store_segment(records, keys, shown_us, rows, is_held=True)
                # A candidate whose report has already arrived becomes an impression at once.
                reported = self._held_rows.impressions(self._held_rows.hold(held, places))

        if not usable.all():
            records = filter_rows(records, usable)
            keys = keys[usable]
            shown_us = shown_us[usable]
        return [(records, keys, shown_us), *reported]

    def _read_shown_reports(self, records: pa.RecordBatch) -> NewActions | None:
        """Return this joiner's usable reports of shown items, or None if the actions include no reports."""
        parsed = shown_reports(records, self._latest_us) if self._accepts_reports else None
        if parsed is None:
            return None
        reports, usable = parsed
        is_owned = joiner_key_mask(reports.keys, self._part, self._parts)
        # A report has one row with the key of its whole request, so count those rows.
        self.counts.reports += int(
            np.count_nonzero(is_owned & usable & request_key_mask(reports.keys))
        )
        unusable = int(np.count_nonzero(is_owned & ~usable))
        self.counts.actions += unusable
        self.counts.unusable_actions += unusable
        reports = self._with_recent_times(reports.filter(is_owned & usable))
        return self._held_rows.assign_positions(reports)

    def _with_recent_times(self, reports: NewActions) -> NewActions:
        """Move the reports that would be forgotten at once to the watermark, because their clock may be wrong."""
        is_ancient = reports.times_us + self.spec.remember_us <= self.watermark_us
        now_us = min(self.watermark_us, self._latest_us)
        return reports._replace(times_us=np.where(is_ancient, now_us, reports.times_us))

    def _add_impressions(
        self, records: pa.RecordBatch, keys: U64, shown_us: I64, touched: list[I32]
    ) -> tuple[pa.RecordBatch, I32] | None:
        """Add impressions to the join table. Return the new ones with their entries, if there are any.

        touched: Receives the entries that get actions which had arrived before.
        """
        self.counts.impressions += len(keys)
        shown_us = self._instants.spread(shown_us, records.get_total_buffer_size())
        rows = np.flatnonzero(~self._count_late_impressions(keys[:, 0], shown_us))

        insertion = self._chains.insert(keys.take(rows, axis=0), shown_us[rows], self.spec.retry_us)
        is_new = insertion.entries != NO_ENTRY
        self._count_repeats(insertion.distances_us[~is_new] < self._tick_us)
        if not is_new.any():
            return None

        entries = insertion.entries[is_new]
        shown, new, places = self._store_segment(
            records, keys, shown_us, rows[is_new], is_held=False
        )
        self._schedule_impressions(entries, shown, places)
        self._waiting_bytes.add(shown.shown_us, new.get_total_buffer_size())
        self._remember_superseded(entries)
        affected = np.append(entries, insertion.neighbors)
        touched.append(self._matcher.reassign(affected, self.watermark_us))
        return new, entries

    def _count_late_impressions(self, item_hashes: U64, shown_us: I64) -> Bool:
        """Count the impressions that are too late, or that repeat one which has ended. Return their mask."""
        retry_us = self.spec.retry_us
        is_dropped = self._is_too_late(shown_us)
        self.counts.too_late += int(np.count_nonzero(is_dropped))

        # The table may have dropped impressions whose windows have closed, so check against the written keys.
        rows = np.flatnonzero(~is_dropped & (shown_us <= self._closed_windows_until_us + retry_us))
        if len(rows):
            first_us = shown_us[rows] - retry_us
            last_us = shown_us[rows] + retry_us
            rows = rows[self._written_keys.contains_between(item_hashes[rows], first_us, last_us)]
            self._count_repeats(self._written_keys.contains(item_hashes[rows], shown_us[rows]))
            is_dropped[rows] = True
        return is_dropped

    def _count_repeats(self, has_same_time: Bool) -> None:
        duplicates = int(np.count_nonzero(has_same_time))
        self.counts.duplicates += duplicates
        self.counts.retries += len(has_same_time) - duplicates

    def _remember_superseded(self, entries: I32) -> None:
        """Add the keys of superseded entries to the written keys now, because new settings can end a head first."""
        table = self._entries
        entries = entries[table.is_superseded[entries]]
        if len(entries):
            self._written_keys.add(table.item_hashes(entries), table.shown_us[entries])

    def _store_segment(
        self, records: pa.RecordBatch, keys: U64, shown_us: I64, rows: I64, *, is_held: bool
    ) -> tuple[NewImpressions, pa.RecordBatch, I64]:
        """Store the records at `rows` in a segment. Return (keys and times, stored records, indices in the segment)."""
        # Copy the records if they are a slice of a larger batch, because a slice keeps that whole batch in memory.
        # They count as a slice if their buffers are at least 10% larger than their data.
        has_all_rows = len(rows) == records.num_rows
        can_keep = has_all_rows and records.get_total_buffer_size() < 1.1 * records.nbytes
        new = records if can_keep else records.take(arrow_array(rows))
        segment, begin = self.segments.add(new)
        held = np.full(len(rows), is_held)
        shown = NewImpressions(segment, keys.take(rows, axis=0), shown_us[rows], held)
        self._stored_impressions.append((shown, new))
        return shown, new, np.arange(begin, begin + len(rows))

    def _schedule_impressions(self, entries: I32, shown: NewImpressions, places: I64) -> None:
        """Record where new impressions are stored, and schedule the writing of their examples."""
        table = self._entries
        table.segments[entries] = shown.segment
        table.places[entries] = places
        wait_us = self.spec.write_delay_us
        at_once = np.full(len(entries), BEFORE_ALL)
        table.set_due(entries, at_once if wait_us is None else shown.shown_us + wait_us)
        self.counts.impressions_waiting += len(entries)

    def _expire_orphans(self, entries: I32, target_us: int) -> None:
        if self.is_reloading:  # wait longer, because the impression may be saved but not loaded yet
            later_us = np.full(len(entries), self.watermark_us + self.spec.retry_us)
            self._entries.set_due(entries, later_us)
        elif len(entries):
            self._matcher.expire_orphans(entries, self.watermark_us, target_us, self.newest_us)

    def _usable_actions(self, records: pa.RecordBatch) -> NewActions:
        """Return the actions that set a label. For a binary label, a value of 0 or less means no action."""
        actions = self._filter_owned_actions(
            *extract_actions(records, self.spec.labels, self._latest_us)
        )
        usable = len(actions.keys)
        for number in np.bincount(actions.labels[actions.values != 1]).nonzero()[0].tolist():
            label = self.spec.labels[number]
            is_of_label = actions.labels == number
            if label.keep == "occurred" and not label.ignores_value:
                # Warn once about positive values other than 1, and once about values that are not positive.
                other_values = actions.values[is_of_label & (actions.values != 1)]
                for is_positive in np.unique(other_values > 0):
                    warning = _AMOUNT_WARNING if is_positive else _NOT_POSITIVE_WARNING
                    self.warnings.add(warning.format(label))
                actions = actions.filter(~is_of_label | (actions.values > 0))
        self.counts.actions_zero += usable - len(actions.keys)
        return actions

    def _count_other_actions(self, records: pa.RecordBatch) -> None:
        """Count this joiner's actions that neither set a label nor are reports."""
        is_other = other_action_mask(records, {UNUSED, REPORT, *self._label_actions})
        if self._parts > 1 and is_other.any():
            is_other &= joiner_key_mask(compute_join_keys(records)[0], self._part, self._parts)
        self.counts.other_actions += int(np.count_nonzero(is_other))

    def _apply_not_shown_reports(self, records: pa.RecordBatch) -> NewActions | None:
        """Process clients' reports that a response was not shown, and return them, if there are any."""
        parsed = not_shown_reports(records, self._latest_us) if self._accepts_unused else None
        if parsed is None:
            return None
        reports = self._with_recent_times(self._filter_owned_actions(*parsed))
        self.counts.actions_unused += len(reports.keys)
        self._record_not_shown(reports)
        if len(reports.keys) and self.spec.policy == "fake_negatives":
            self.warnings.add(_UNUSED_TOO_LATE)
        return reports

    def _record_not_shown(self, reports: NewActions) -> None:
        """Remember the items, or the whole requests, that these reports mark as not shown."""
        item_hashes, request_hashes = reports.keys.T
        self._unused_keys.add(
            np.where(reports.labels == UNUSED_REQUEST, request_hashes, item_hashes),
            reports.times_us,
        )

    def _filter_owned_actions(self, actions: NewActions, usable: Bool) -> NewActions:
        """Count the actions of this joiner's requests, and return those of them that are `usable`."""
        is_owned = joiner_key_mask(actions.keys, self._part, self._parts)
        self.counts.actions += int(np.count_nonzero(is_owned))
        self.counts.unusable_actions += int(np.count_nonzero(is_owned & ~usable))
        return actions.filter(is_owned & usable)

    def _collect_due_examples(self, target_us: int) -> tuple[list[DueExamples], list[I32]]:
        """Return the examples and label corrections to write now, and the examples' join table indices."""
        table = self._entries
        examples = []
        written = []
        # Loop, because an entry whose example was just written may be due again, for a correction or for removal.
        while len(due := table.take_due(self.watermark_us)):
            is_shown = table.shown_us[due] != NOT_SHOWN
            self._expire_orphans(due[~is_shown], target_us)
            due = due[is_shown]
            due = due[np.argsort(table.shown_us[due], kind="stable")]
            is_written = table.phase[due] == WRITTEN
            unwritten = due[~is_written]
            already_written = due[is_written]

            used = self._discard_not_shown(unwritten)
            if len(used):
                self.counts.examples += len(used)
                self.counts.impressions_waiting -= len(used)
                examples += self._labeler.initial_examples(used)
                written.append(used)

            if self._is_deferred.any():
                examples += self._write_deferred_labels(due)
                continue
            # If corrections or late counts can follow, an entry is due twice: first to be written, and then to end.
            stays = self.spec.emits_corrections or self.spec.late_us > 0
            if stays:
                table.phase[unwritten] = WRITTEN
                table.set_due(unwritten, table.shown_us[unwritten] + self.spec.keep_delay_us)
            if self.spec.emits_corrections:
                examples += self._build_corrections(already_written)
            self._finish_entries(already_written if stays else due)
        return examples, written

    def _write_deferred_labels(self, entries: I32) -> list[DueExamples]:
        """Return records for the deferred labels that are now final, and reschedule or finish their impressions."""
        table = self._entries
        records = self._labeler.deferred_labels(entries, self.watermark_us)
        due_us = table.shown_us[entries] + self.spec.next_delays_us(table.reported[entries])
        stays = due_us > self.watermark_us
        table.phase[entries] = WRITTEN
        table.set_due(entries[stays], due_us[stays])
        self._finish_entries(entries[~stays])
        return records

    def _discard_not_shown(self, entries: I32) -> I32:
        """Count the waiting impressions that were reported as not shown, and return the other entries."""
        is_unused = self._labeler.not_shown_mask(entries)
        discarded = int(np.count_nonzero(is_unused))
        self.counts.discarded += discarded
        self.counts.impressions_waiting -= discarded
        return entries[~is_unused]

    def _build_corrections(self, entries: I32) -> list[DueExamples]:
        corrections = self._labeler.corrected_examples(entries)
        self.counts.corrections += sum(len(due.at_us) for due in corrections)
        return corrections

    def _finish_entries(self, entries: I32) -> None:
        """End these entries, remember their keys to detect duplicates, and release their stored columns."""
        table = self._entries
        table.phase[entries] = ENDED
        self._matcher.finish(entries)
        self._written_keys.add(table.item_hashes(entries), table.shown_us[entries])
        self.segments.release(table.segments[entries])
