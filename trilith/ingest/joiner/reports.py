"""Candidates that wait until the client reports which of them it showed (docs/design/joiner.md#impressions).

A reported candidate leaves this stage as an ordinary impression, so the join policies need not know about it.

Either a candidate or its report may arrive first. An entry without a candidate has the `shown_us` NOT_SHOWN. A key
has two hashes: `low` (column 0) covers the request and the item, and `high` (column 1) only the request. In the key
of a whole request, both are the request's hash.

A report is a row for its request, whose value is the length of its list, followed by a row for each item, whose value
is its position. A client may report a request in parts: after [a, b], each of the lists [c], [a, b, c] and [null,
null, c] puts c at position 2.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.ingest.joiner.entries import ENDED, NOT_SHOWN, WAITING, WRITTEN, JoinEntries
from trilith.ingest.joiner.keys import request_key_mask, request_keys
from trilith.ingest.joiner.spec import PLANNED, POSITION, PROPENSITY
from trilith.ingest.joiner.written_keys import WrittenKeys
from trilith.model.columns.arrow import nullify_where
from trilith.model.columns.numbers import parse_numbers

if TYPE_CHECKING:
    from trilith.base.arrays import F64, I32, I64, U64, Bool
    from trilith.ingest.joiner.records import JoinCounts, NewActions, NewImpressions
    from trilith.ingest.joiner.segments import Segments
    from trilith.ingest.joiner.spec import JoinSpec
    from trilith.ingest.joiner.written_keys import Spill

# A report that has not matched after this time is counted. A server can hold impressions for 10 s.
_UNMATCHED_US = 30_000_000


class HeldCandidates:
    """A join of candidates with clients' reports. Not thread-safe.

    The table has an entry for each candidate or reported item, and one for each request (request_keys).
    `reported` is 0, or the reported position plus 1. A request's position is the first one after its reports.

    An entry is in one of these states:

    candidate  phase    meaning                                       when it is due
    arrived    WAITING  The candidate is held for a report.           It expires and becomes ENDED.
    NOT_SHOWN  WAITING  A report waits for its candidate.             It counts as unmatched, and becomes WRITTEN.
    NOT_SHOWN  WRITTEN  The report was counted, but still waits.      It becomes ENDED, and `reported` is cleared.
    """

    def __init__(
        self,
        spec: JoinSpec,
        segments: Segments,
        table: JoinEntries,
        spill: Spill | None,
        counts: JoinCounts,
    ) -> None:
        self._counts = counts
        self._spec = spec
        self._segments = segments
        self._table = table
        # The keys of the expired candidates and of their requests, which the table may have dropped.
        self._expired = WrittenKeys(spec.remember_us, spill, tick_us=spec.retry_us)

    def restore(self, shown: NewImpressions, is_ended: Bool) -> None:
        """Restore the candidates among the impressions of a saved segment."""
        is_unexpired = shown.is_held & ~is_ended
        expired = shown.filter(shown.is_held & is_ended)
        self.hold(shown.filter(is_unexpired), np.flatnonzero(is_unexpired))

        # Remember the expired candidates, and each of their requests once.
        requests, first = np.unique(expired.keys[:, 1], return_index=True)
        self._expired.add(requests, expired.shown_us[first])
        self._expired.add(expired.keys[:, 0], expired.shown_us)

    def restore_reports(self, reports: NewActions) -> None:
        """Restore saved reports, except those of expired candidates, which must not count as unmatched."""
        # A report after the window of an expired candidate may belong to a later request with the same ID.
        first_us = reports.times_us - self._spec.close_delay_us
        last_us = reports.times_us + self._spec.remember_us
        has_expired = self._expired.contains_between(reports.keys[:, 0], first_us, last_us)
        self.record_reports(reports.filter(~has_expired))

    def non_duplicate_indices(self, keys: U64, shown_us: I64, ended_us: int) -> I64:
        """Return the indices of the candidates that are not duplicates. Those up to `ended_us` may have expired."""
        is_old = shown_us <= ended_us
        has_expired = np.zeros(len(keys), np.bool_)
        has_expired[is_old] = self._expired.contains(keys[is_old, 0], shown_us[is_old])
        rows = np.flatnonzero(~has_expired)

        # Keep the first row of each entry that has no candidate yet.
        entries = self._table.find_or_create(keys[rows])
        return rows[self._table.new_impression_indices(entries)]

    def hold(self, candidates: NewImpressions, places: I64) -> U64:
        """Hold unseen candidates, which are at `places` of their segment. Return the keys of those reported."""
        table = self._table
        keys = np.concatenate([candidates.keys, request_keys(candidates.keys)])
        entries = table.find_or_create(keys)
        new = table.new_impression_indices(entries)
        entries = entries[new]
        rows = new % len(places)  # `keys` has each candidate twice: as an item, then as a request

        table.phase[entries] = WAITING
        table.shown_us[entries] = candidates.shown_us[rows]
        table.segments[entries] = candidates.segment
        table.places[entries] = places[rows]
        table.set_due(entries, candidates.shown_us[rows] + self._spec.close_delay_us)
        self._counts.candidates_waiting += len(places)
        is_reported = table.reported[entries] > 0
        return keys[new[is_reported]]

    def assign_positions(self, reports: NewActions) -> NewActions:
        """Return the result of shown_reports() with positions, which continue after a request's earlier reports."""
        table = self._table
        entries = table.find_or_create(reports.keys)
        values = reports.values.copy()

        # Each report is a row for its request, followed by a row for each item.
        bounds = np.append(np.flatnonzero(request_key_mask(reports.keys)), len(entries))
        requests = entries[bounds[:-1]]
        _, inverse, counts = np.unique(requests, return_inverse=True, return_counts=True)
        was_reported_before = table.reported[requests] > 0
        has_several_reports = was_reported_before | (counts[inverse] > 1)

        known_positions: dict[np.int32, float] = {}
        for report in np.flatnonzero(has_several_reports):
            rows = slice(bounds[report], bounds[report + 1])
            self._continue_positions(entries[rows], values[rows], known_positions)
        return reports._replace(values=values)

    def _continue_positions(
        self, entries: I32, positions: F64, known: dict[np.int32, float]
    ) -> None:
        """Shift one report's positions, in place, to follow those of its request's earlier reports.

        known: The position of each entry so far, or -1. It is updated with this report.
        """
        for entry in entries:
            known.setdefault(entry, self._table.reported[entry] - 1.0)

        # Row 0 is the request, and `end` is its first free position. `earlier` has each item's known position or -1,
        # and `new` has the listed positions of the items without one.
        request = entries[0]
        end = known[request]
        earlier = np.array([known[entry] for entry in entries[1:]])
        new = positions[1:][earlier < 0]

        # The list needs no shift if its first new item is already at `end` or later, as in [null, null, c], or if it
        # repeats an item at its known position, as in [a, b, c]. Otherwise it continues the earlier reports.
        is_continuation = len(new) > 0 and new[0] < end and not (positions[1:] == earlier).any()
        if is_continuation:
            # Append a list of only new items as a whole. Otherwise, move the first new item to `end`.
            are_all_new = len(new) == len(earlier)
            positions += end if are_all_new else end - new[0]

        for entry, position in zip(entries, positions, strict=True):
            if known[entry] < 0:
                known[entry] = position
        known[request] = max(end, positions[0])

    def record_reports(self, reports: NewActions) -> U64:
        """Record reported items, and return the keys of those that are held. An item's first report counts."""
        table = self._table
        entries = table.find_or_create(reports.keys)
        # Find the first row of each entry that has no report yet, in the order in which the entries were created.
        first_rows = np.unique(table.serial[entries], return_index=True)[1]
        first_rows = first_rows[table.reported[entries[first_rows]] == 0]

        is_request = request_key_mask(reports.keys)
        reported = reports.values.astype(np.uint32) + 1  # 0 means not reported
        # A request's end grows with every report, whereas an item keeps its first position.
        np.maximum.at(table.reported, entries[is_request], reported[is_request])
        entries = entries[first_rows]
        table.reported[entries] = np.maximum(table.reported[entries], reported[first_rows])

        # If the candidate has not arrived or has expired, the report waits alone until it counts as unmatched.
        lacks_candidate = (table.shown_us[entries] == NOT_SHOWN) | (table.phase[entries] == ENDED)
        table.shown_us[entries[lacks_candidate]] = NOT_SHOWN
        table.phase[entries[lacks_candidate]] = WAITING
        table.set_due(
            entries[lacks_candidate], reports.times_us[first_rows[lacks_candidate]] + _UNMATCHED_US
        )
        held: U64 = reports.keys[first_rows[~lacks_candidate]]
        return held

    def impressions(self, keys: U64) -> list[tuple[pa.RecordBatch, U64, I64]]:
        """Return the rows, keys and event times of reported candidates, slate by slate in the reported order."""
        table = self._table
        keys = keys[~request_key_mask(keys)]
        if not len(keys):
            return []

        entries = table.find_or_create(keys)
        order = np.lexsort((table.reported[entries], keys[:, 1], table.shown_us[entries]))
        entries = entries[order]
        rows = self._segments.take(table.segments[entries], table.places[entries])

        columns: dict[str, Any] = dict(zip(rows.schema.names, rows.columns, strict=True))
        columns[POSITION] = table.reported[entries].astype(np.int64) - 1
        if PROPENSITY in columns:
            # The propensity applies only to the position that the server planned.
            is_moved = parse_numbers(columns[PLANNED]).values != columns[POSITION]
            columns[PROPENSITY] = nullify_where(columns[PROPENSITY], is_moved)
        return [(pa.RecordBatch.from_pydict(columns), keys[order], table.shown_us[entries])]

    def expire(self, watermark_us: int) -> tuple[U64, int]:
        """Drop old entries. Return the hashes of the unreported requests, and the number of unmatched reports."""
        parts = self._table.take_due_in_batches(watermark_us)
        unreported, unmatched = zip(
            *(self._drop_due(due, watermark_us) for due in parts), strict=True
        )
        self._expired.drop_before(watermark_us - self._spec.close_delay_us - self._spec.remember_us)
        return np.concatenate(unreported), len(np.unique(np.concatenate(unmatched)))

    def _drop_due(self, due: I32, watermark_us: int) -> tuple[U64, U64]:
        """Expire entries. Return the request hashes of the unreported requests and of the unmatched reports."""
        table = self._table
        # A held entry ends now. A report without a candidate is due twice: it is first counted (WRITTEN), and then
        # ends, which clears its position.
        is_held = table.shown_us[due] != NOT_SHOWN
        unmatched = due[~is_held & (table.phase[due] == WAITING)]
        table.phase[due] = ENDED
        table.phase[unmatched] = WRITTEN
        # A report waits for as long as its candidates are accepted. After that, a new report counts again.
        until_us = watermark_us + self._spec.close_delay_us + self._spec.remember_us
        table.set_due(unmatched, np.full(len(unmatched), until_us))
        table.reported[due[~is_held & (table.phase[due] == ENDED)]] = 0

        held = due[is_held]
        is_item = table.low[held] != table.high[held]  # a request's key has two equal hashes
        self._segments.release(table.segments[held[is_item]])
        unreported = held[~is_item & (table.reported[held] == 0)]
        # More candidates of a request can arrive after it has expired.
        is_counted = self._expired.contains(table.low[unreported], table.shown_us[unreported])
        self._expired.add(table.low[held], table.shown_us[held])

        items = held[is_item]
        shown = int(np.count_nonzero(table.reported[items]))
        self._counts.candidates_shown += shown
        self._counts.candidates_not_shown += len(items) - shown
        self._counts.candidates_waiting -= len(items)
        # Free the keys for a later request with the same ID.
        table.shown_us[held] = NOT_SHOWN
        table.reported[held] = 0
        return table.high[unreported[~is_counted]], table.high[unmatched]
