"""Selection of the labels of joined impressions, for examples, corrections and count-only records.

`entries` are indices into the join table, with one entry for each request and item. ChosenActions has the value and
the delay of the action that determines each label, as [entries, labels] arrays. A delay of -1 means no action.

A count-only record updates statistics and is not trained on. These records exist only if JoinSpec.tallied is set. A
deferred label is left out of the example, and follows in its own record. A JoinSpec.write_delay_us of None means the
policy fake_negatives, which writes each example at once, without actions.

Two bit masks per entry, with one bit per label, prevent repeats. `reported` marks the labels whose correction or
deferred record is done, and `tallied` marks those whose action was counted.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.arrow import filter_rows
from trilith.ingest.joiner.entries import NOT_SHOWN, WRITTEN, ChosenActions
from trilith.ingest.joiner.examples import (
    DueExamples,
    as_label_records,
    build_count_only_records,
    build_examples,
    undeferred_mask,
)
from trilith.ingest.kernels.joining import FIRST, LARGEST, LAST

if TYPE_CHECKING:
    import pyarrow as pa

    from trilith.base.arrays import I32, U32, Bool
    from trilith.ingest.joiner.entries import JoinEntries
    from trilith.ingest.joiner.segments import Segments
    from trilith.ingest.joiner.spec import JoinSpec
    from trilith.ingest.joiner.written_keys import WrittenKeys

_KEEPS = {"occurred": FIRST, "first": FIRST, "last": LAST, "largest": LARGEST}


class Labeler:
    """Builds a joiner's output from its table, in which it changes only `reported` and `tallied`."""

    def __init__(
        self, spec: JoinSpec, entries: JoinEntries, segments: Segments, unused: WrittenKeys
    ) -> None:
        self._spec = spec
        self._entries = entries
        self._segments = segments
        self._unused_keys = unused
        self._windows_us = np.array([label.window_us for label in spec.labels], np.int64)
        # An action updates statistics for `late_us` longer than it sets a label.
        self._counted_windows_us = self._windows_us + spec.late_us
        self._keep_modes = np.array([_KEEPS[label.keep] for label in spec.labels], np.uint8)
        self._label_bits = np.uint32(1) << np.arange(len(spec.labels), dtype=np.uint32)
        # For each label, whether its action is counted as soon as it arrives. The values of other labels are unknown
        # until the example is written.
        self._is_known_at_once = np.array(
            [label.keep == "occurred" and not label.is_deferred for label in spec.labels]
        )

    def initial_examples(self, entries: I32) -> list[DueExamples]:
        """Return the first examples of impressions, and the count-only records of their labels with values."""
        if self._spec.write_delay_us is None:
            chosen = self._no_actions(len(entries))
        else:
            chosen = self._choose_actions(entries, self._spec.write_delay_us)

        is_included = undeferred_mask(self._spec, len(entries))
        at_us = self._entries.shown_us[entries] + (self._spec.write_delay_us or 0)
        examples = self._build_batch(entries, chosen, is_included, corrects=False)
        records = [DueExamples(examples, at_us)]
        if self._spec.tallied is not None:
            is_counted_now = chosen.is_found & is_included & ~self._is_known_at_once
            records += self._outcome_counts(entries, chosen, is_counted_now)
        return records

    def deferred_labels(self, entries: I32, watermark_us: int) -> list[DueExamples]:
        """Return a record for each deferred label of these written impressions that has become final."""
        table = self._entries
        labels = self._spec.labels
        records = []
        for number, delay_us in self._spec.deferred_delays_us.items():
            is_open = (table.reported[entries] & self._label_bits[number]) == 0
            due = entries[is_open & (table.shown_us[entries] + delay_us <= watermark_us)]
            table.reported[due] |= self._label_bits[number]
            due = due[~self.not_shown_mask(due)]

            # A label gets a record only if its own action occurred, or those of all its conditions. A label without
            # conditions therefore always gets one.
            occurred = self._choose_actions(due, delay_us).is_found
            is_condition = [label.name in labels[number].given for label in labels]
            due = due[occurred[:, number] | occurred[:, is_condition].all(axis=1)]

            if len(due):
                chosen = self._choose_actions(due, delay_us)
                rows = self._build_batch(due, chosen, np.ones_like(chosen.is_found), corrects=False)
                rows = as_label_records(rows, labels[number].name)
                records.append(DueExamples(rows, table.shown_us[due] + delay_us))
        return records

    def corrected_examples(self, entries: I32) -> list[DueExamples]:
        """Return an example for each written impression whose labels have changed."""
        table = self._entries
        entries = entries[(table.phase[entries] == WRITTEN) & table.has_actions(entries)]
        entries = entries[~self.not_shown_mask(entries)]
        if not len(entries):
            return []

        chosen = self._choose_actions(entries, self._spec.longest_window_us)
        # With two_windows, one correction has the labels that differ from those of the first window. With
        # fake_negatives, each label is corrected once, when its action arrives.
        if self._spec.write_delay_us is not None:
            before = self._choose_actions(entries, self._spec.write_delay_us)
            is_changed = (before.delays_us != chosen.delays_us) | (before.values != chosen.values)
        else:
            is_changed = chosen.is_found & ~self._unpack_labels(table.reported[entries])
            table.reported[entries] |= self._pack_labels(is_changed)

        rows = np.flatnonzero(is_changed.any(axis=1))
        if not len(rows):
            return []
        entries = entries[rows]
        is_changed = is_changed[rows]
        chosen = ChosenActions(chosen.values[rows], chosen.delays_us[rows])
        at_once = self._spec.write_delay_us is None
        # A correction is due at its latest new action with fake_negatives, and otherwise when all windows close.
        waits_us = (
            (chosen.delays_us * is_changed).max(axis=1) if at_once else self._spec.close_delay_us
        )
        corrections = self._build_batch(entries, chosen, is_changed, corrects=True)
        return [DueExamples(corrections, table.shown_us[entries] + waits_us)]

    def count_only_records(
        self, shown: list[tuple[pa.RecordBatch, I32]], touched: I32
    ) -> list[DueExamples]:
        """Return the count-only records of new impressions, and of the new actions of the `touched` entries.

        shown: Batches of new impressions, each with its entries.
        """
        if not shown and not len(touched):
            return []

        table = self._entries
        counters = []
        for records, entries in shown:
            is_used = ~self.not_shown_mask(entries)
            if not is_used.any():
                continue
            rows = records if is_used.all() else filter_rows(records, is_used)
            new = entries[is_used]
            # Actions that arrived before their impression can be counted only now.
            touched = np.concatenate([new[table.has_actions(new)], touched])
            nothing = self._no_actions(len(new))
            counters.append(
                build_count_only_records(rows, self._spec, nothing, table.shown_us[new], shown=True)
            )

        entries = table.sort_by_arrival(touched)
        entries = entries[~self.not_shown_mask(entries)]
        return counters + self._outcome_counts(*self._uncounted_actions(entries))

    def restore(self, entries: I32) -> None:
        """Mark the actions of reloaded impressions as counted and written, as they were before the restart."""
        table = self._entries
        if self._spec.tallied is not None:
            # This call sets the bits in `tallied`.
            self._uncounted_actions(entries)
        if self._spec.policy == "fake_negatives":
            entries = entries[table.phase[entries] == WRITTEN]
            occurred = self._choose_actions(entries, self._spec.longest_window_us).is_found
            table.reported[entries] = self._pack_labels(occurred)

    def not_shown_mask(self, entries: I32) -> Bool:
        """Return a mask of the impressions that the client reported as not shown."""
        table = self._entries
        is_item_unused = self._unused_keys.contains_at_any_time(table.item_hashes(entries))
        is_request_unused = self._unused_keys.contains_at_any_time(table.high[entries])
        return is_item_unused | is_request_unused

    def _pack_labels(self, flags: Bool) -> U32:
        """Convert bool[n, labels] to n bit masks."""
        masks: U32 = (flags * self._label_bits).sum(axis=1, dtype=np.uint32)
        return masks

    def _unpack_labels(self, masks: U32) -> Bool:
        """Convert n bit masks to bool[n, labels]."""
        flags: Bool = (masks[:, None] & self._label_bits) != 0
        return flags

    def _no_actions(self, size: int) -> ChosenActions:
        shape = (size, len(self._spec.labels))
        return ChosenActions(np.zeros(shape), np.full(shape, -1, np.int64))

    def _uncounted_actions(self, entries: I32) -> tuple[I32, ChosenActions, Bool]:
        """Return the entries that have an impression and actions, their chosen actions, and those to count now.

        The last is a mask, bool[entries, labels]. Its actions are marked in `tallied`, so each is selected only once.
        """
        table = self._entries
        is_shown = table.shown_us[entries] != NOT_SHOWN
        entries = entries[is_shown & table.has_actions(entries)]
        chosen = table.select_actions(
            entries, self._counted_windows_us, self._spec.remember_us, self._keep_modes
        )

        new = chosen.is_found & self._is_known_at_once
        new &= ~self._unpack_labels(table.tallied[entries])
        table.tallied[entries] |= self._pack_labels(new)
        return entries, chosen, new

    def _outcome_counts(self, entries: I32, chosen: ChosenActions, new: Bool) -> list[DueExamples]:
        """Return a count-only record for each action that `new`, bool[entries, labels], marks."""
        table = self._entries
        (impressions, labels) = np.nonzero(new)
        if not len(impressions):
            return []

        # Give each marked action a row of its own, in which all other labels have no action.
        indexes = np.arange(len(impressions))
        single = self._no_actions(len(impressions))
        single.values[indexes, labels] = chosen.values[impressions, labels]
        single.delays_us[indexes, labels] = chosen.delays_us[impressions, labels]

        entries = entries[impressions]
        rows = self._segments.take(table.segments[entries], table.places[entries])
        at_us = table.shown_us[entries] + chosen.delays_us[impressions, labels]
        return [build_count_only_records(rows, self._spec, single, at_us, shown=False)]

    def _choose_actions(self, entries: I32, within_us: int) -> ChosenActions:
        """Select each label's action, within the label's window and at most `within_us` after the impression."""
        windows_us = np.minimum(self._windows_us, within_us)
        return self._entries.select_actions(
            entries, windows_us, self._spec.remember_us, self._keep_modes
        )

    def _build_batch(
        self, entries: I32, chosen: ChosenActions, reported: Bool, *, corrects: bool
    ) -> pa.RecordBatch:
        table = self._entries
        rows = self._segments.take(table.segments[entries], table.places[entries])
        return build_examples(rows, self._spec, chosen, reported, corrects=corrects)
