"""Extraction of keys, times and values from the joiner's input records, and counts of their outcomes.

A join key is two 64-bit hashes: one of the request and the item, and one of the request alone. A record is usable
if it has a key and an event time that is not after `latest_us`. Unusable records are returned too, and masked out.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilith.base.metrics import counter
from trilith.ingest.arrow import arrow_array
from trilith.ingest.joiner.keys import compute_join_keys, request_keys
from trilith.ingest.joiner.spec import ACTION, ITEM, ITEMS, REPORT, REQUEST, TIME, UNUSED, VALUE
from trilith.ingest.stream.joiner_marks import COUNTER, OUTSIDE
from trilith.model.columns.arrow import (
    as_lists,
    empty_text_mask,
    null_mask,
    take_rows,
    to_int64_filled,
    to_simplest_type,
)
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.values import as_strings
from trilith.model.errors import FeatureError
from trilith.model.features.rows import InputRows

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from trilith.base.arrays import F64, I64, U8, U64, Bool
    from trilith.ingest.joiner.spec import LabelSpec
    from trilith.model.assembly.event_time import EventTimeSpec

# Far enough from the int64 limits that adding a window cannot overflow.
BEFORE_ALL = -(1 << 61)
AFTER_ALL = 1 << 61
# These stand in NewActions.labels for the action REPORT, and for the action UNUSED of one item or of a whole
# request. Real labels have lower numbers.
REPORTED = 253
UNUSED_ITEM = 254
UNUSED_REQUEST = 255
_unused = partial(
    counter, "join_unused", "Impressions and actions that the joiner dropped, by reason."
)


@dataclass(slots=True)
class JoinCounts:
    """One joiner's counts of impressions and user actions, by what happened to them.

    Every record ends in one outcome, and balance.py lists them. The fields `*_waiting` are measured in the joiner's
    state, so they are a check on the other fields.

    `duplicates` have the event time of an earlier impression of their request and item, and `retries` are at most
    JoinSpec.retry_us from one. `discarded` counts impressions that the client reported as not shown.

    `actions` counts an action once per matching label, and includes the reports of unused responses (`actions_unused`).
    `actions_matched` met their impression within the label's window, and `actions_late` did not. `actions_alone` had no
    known impression after JoinSpec.remember_us, because it had not arrived or had ended long before. `actions_zero` had
    a value of 0 or less. The stream's other records are `reports`, `forwarded` records and `other_actions`.

    `candidates` were logged to wait for one of the `reports` of shown items, and count as impressions only once
    reported. `reports_missing` counts the requests whose report did not arrive in time. `reports_unmatched`
    counts the reports whose request, or one of whose items, was not waiting.

    `produced` counts all records for the stream of examples, which also holds corrections, count-only and forwarded
    records. `lost_*` were deleted or corrupted before the joiner read them. `*_unitemized` were read by a release that
    did not count their outcome.
    """

    impressions: int = counter("join_impressions", "Impressions that the joiner has read.")
    duplicates: int = _unused(reason="duplicate")
    too_late: int = _unused(reason="too late")
    unusable_impressions: int = _unused(reason="unusable impression")
    actions: int = counter("join_actions", "Actions that the joiner has read.")
    actions_late: int = _unused(reason="action too late")
    actions_alone: int = _unused(reason="action without impression")
    unusable_actions: int = _unused(reason="unusable action")
    examples: int = counter("join_examples", "Examples that the joiner has written.")
    corrections: int = counter(
        "join_corrections", "Examples that the joiner wrote again because a label arrived late."
    )
    discarded: int = _unused(reason="response not used")
    candidates: int = 0
    reports: int = 0
    reports_missing: int = _unused(reason="report missing")
    reports_unmatched: int = _unused(reason="report unmatched")
    rejected: int = _unused(reason="rejected by broker")
    retries: int = _unused(reason="request ID repeated")
    lost_impressions: int = _unused(reason="impression lost")
    impressions_waiting: int = 0

    actions_matched: int = 0
    actions_zero: int = 0
    actions_unused: int = 0
    other_actions: int = 0
    forwarded: int = 0
    lost_actions: int = _unused(reason="action lost")
    actions_unitemized: int = 0
    actions_waiting: int = 0

    candidates_shown: int = 0
    candidates_not_shown: int = 0
    candidates_repeated: int = 0
    candidates_unitemized: int = 0
    candidates_waiting: int = 0

    produced: int = 0
    appended: int = 0
    deleted: int = 0
    produced_waiting: int = 0
    dropped_values: int = counter(
        "join_dropped_values", "Values of unread fields that the joiner left out of the examples."
    )

    @property
    def waiting_count(self) -> int:
        """The number of impressions that have been neither written as examples nor dropped yet."""
        ended = self.examples + self.duplicates + self.too_late + self.unusable_impressions
        return self.impressions - ended - self.discarded - self.retries - self.lost_impressions


class NewImpressions(NamedTuple):
    """Newly read impressions: their storage segment, join keys (uint64[n, 2]) and event times.

    is_held: Marks the candidates that wait for a report of shown items.
    """

    segment: int
    keys: U64
    shown_us: I64
    is_held: Bool

    def filter(self, mask: Bool) -> NewImpressions:
        """Return the impressions selected by a mask."""
        return NewImpressions(
            self.segment, self.keys[mask], self.shown_us[mask], self.is_held[mask]
        )


class NewActions(NamedTuple):
    """New actions that match a label, with their keys (uint64[n, 2]), label indices, values and event times."""

    keys: U64
    labels: U8
    values: F64
    times_us: I64

    def filter(self, mask: Bool) -> NewActions:
        """Return the actions selected by a mask."""
        return NewActions(
            self.keys[mask], self.labels[mask], self.values[mask], self.times_us[mask]
        )

    def concat(self, more: NewActions) -> NewActions:
        return NewActions(
            np.concatenate([self.keys, more.keys]),
            np.concatenate([self.labels, more.labels]),
            np.concatenate([self.values, more.values]),
            np.concatenate([self.times_us, more.times_us]),
        )


class TicketedActions(NamedTuple):
    """Actions as in NewActions, each with its ticket (int64[n]). See matching.py."""

    keys: U64
    labels: U8
    values: F64
    times_us: I64
    tickets: I64

    @classmethod
    def of(cls, actions: NewActions, ticket: int) -> TicketedActions:
        return cls(*actions, np.full(len(actions.keys), ticket))

    def filter(self, mask: Bool) -> TicketedActions:
        """Return the actions selected by a mask."""
        return TicketedActions(*self.without_tickets().filter(mask), self.tickets[mask])

    def without_tickets(self) -> NewActions:
        return NewActions(self.keys, self.labels, self.values, self.times_us)


def extract_actions(
    records: pa.RecordBatch, labels: Sequence[LabelSpec], latest_us: int
) -> tuple[NewActions, Bool]:
    """Extract user actions, repeated for each label that they match, and a mask of the valid ones."""
    # Find the matching rows of each label. Without an action column, every record is returned once, as unusable.
    rows_by_label = [np.arange(records.num_rows)]
    if ACTION in records.schema.names:
        names = as_strings(records[ACTION])[0]
        rows_by_label = [np.flatnonzero(_equals_mask(names, label.action)) for label in labels]
    label_indices = np.repeat(
        np.arange(len(rows_by_label), dtype=np.uint8), [len(rows) for rows in rows_by_label]
    )
    records = records.take(arrow_array(np.concatenate(rows_by_label)))

    keys, usable = compute_join_keys(records)
    times_us, has_time = event_times(records, latest_us)
    usable &= has_time & (ACTION in records.schema.names)

    values = np.ones(len(label_indices))
    if VALUE in records.schema.names:
        parsed = parse_numbers(records[VALUE])
        values = np.where(parsed.missing_mask, 1.0, parsed.values)
        usable &= np.isfinite(values)
    return NewActions(keys, label_indices, values, times_us), usable


def not_shown_reports(records: pa.RecordBatch, latest_us: int) -> tuple[NewActions, Bool] | None:
    """Extract clients' reports of responses not shown, with a mask of the valid ones. None if absent."""
    rows = _rows_with_action(records, UNUSED)
    if not len(rows):
        return None
    records = records.take(arrow_array(rows))
    keys, has_request = compute_join_keys(records)
    times_us, has_time = event_times(records, latest_us)
    labels = np.full(len(rows), UNUSED_REQUEST, np.uint8)
    if ITEM in records.schema.names:
        labels[~empty_text_mask(as_strings(records[ITEM])[0])] = UNUSED_ITEM
    return NewActions(keys, labels, np.ones(len(rows)), times_us), has_request & has_time


def shown_reports(records: pa.RecordBatch, latest_us: int) -> tuple[NewActions, Bool] | None:
    """Extract clients' reports of shown items, with a mask of the valid ones. None if absent.

    The reports are in time order. Each yields an action for its request (see request_keys), whose value is the
    length of its list, and then one per item, whose value is its index in that list. For example, the list
    [a, null, c] yields the request with the value 3, item a with 0, and item c with 2.
    """
    rows = _rows_with_action(records, REPORT)
    if not len(rows):
        return None

    records = records.take(arrow_array(rows))
    keys, usable = compute_join_keys(records)
    times_us, has_time = event_times(records, latest_us)
    column = (
        to_simplest_type(records[ITEMS]) if ITEMS in records.schema.names else pa.nulls(len(rows))
    )
    usable &= has_time & ~null_mask(column)

    # Start with an action for each request. `reports` has the report from which each action comes.
    keys = request_keys(keys)
    reports = np.arange(len(rows))
    values = np.zeros(len(rows))

    if usable.any():
        # Add an action for each listed item. `items` indexes the flattened lists, and `owners` has the report of each
        # item. A null item gets no action, but still takes up its position.
        lists = as_lists(column)
        lengths = np.diff(lists.offsets)
        owners = np.repeat(reports, lengths)
        items = np.flatnonzero(usable[owners] & ~null_mask(lists.values))
        owners = owners[items]

        listed = {
            REQUEST: take_rows(records[REQUEST], owners),
            ITEM: take_rows(lists.values, items),
        }
        item_keys, _ = compute_join_keys(pa.RecordBatch.from_pydict(listed))
        keys = np.concatenate([keys, item_keys])
        reports = np.append(reports, owners)
        positions = items - lists.offsets[owners]
        values = np.append(lengths, positions)

    # Sort by time and then by report. The sort is stable, so each request stays ahead of its items.
    order = np.lexsort((reports, times_us[reports]))
    reports = reports[order]
    labels = np.full(len(reports), REPORTED, np.uint8)
    actions = NewActions(keys[order], labels, values[order].astype(float), times_us[reports])
    return actions, usable[reports]


def has_only_actions(records: pa.RecordBatch, actions: Collection[str]) -> bool:
    """Return whether every record has one of these actions. This is much faster than other_action_mask()."""
    if ACTION not in records.schema.names:
        return False
    names: Any = as_strings(records[ACTION])[0]
    return {*names.unique().cast(pa.binary()).to_pylist()} <= {name.encode() for name in actions}


def other_action_mask(records: pa.RecordBatch, actions: Collection[str]) -> Bool:
    """Return a mask of the records whose action is none of `actions`. Without that column, it selects nothing."""
    if ACTION not in records.schema.names:
        return np.zeros(records.num_rows, np.bool_)
    names: Any = as_strings(records[ACTION])[0]
    is_listed: Any = pc.is_in(names, pa.array([*actions], names.type))
    is_other: Bool = ~is_listed.to_numpy(zero_copy_only=False)
    return is_other


def _rows_with_action(records: pa.RecordBatch, action: str) -> I64:
    if ACTION not in records.schema.names:
        return np.empty(0, np.int64)
    return np.flatnonzero(_equals_mask(as_strings(records[ACTION])[0], action))


def null_future_times(records: pa.RecordBatch, latest_us: I64) -> pa.RecordBatch:
    """Return the records, with event times later than `latest_us` (int64[n]) replaced by null."""
    times_us, has_time = event_times(records, AFTER_ALL)
    is_future = has_time & (times_us > latest_us)
    if not is_future.any():
        return records
    index = records.schema.get_field_index(TIME)
    column: Any = records.column(index)
    nothing = pa.scalar(None, column.type)
    return records.set_column(index, TIME, pc.if_else(arrow_array(is_future), nothing, column))


def replace_times(records: pa.RecordBatch, rows: Bool, new_times_us: I64) -> pa.RecordBatch:
    """Return the records, with `new_times_us` (int64[n]) as the event times of those in the mask `rows`."""
    times_us, has_time = event_times(records, AFTER_ALL)
    column = pa.array(np.where(rows, new_times_us, times_us), mask=~(has_time | rows))
    return records.set_column(records.schema.get_field_index(TIME), TIME, column)


def mark_as_external(records: pa.RecordBatch) -> pa.RecordBatch:
    """Mark records as coming from outside a feed."""
    unmarked = records.select([name for name in records.schema.names if name != COUNTER])
    return unmarked.append_column(COUNTER, pa.repeat(OUTSIDE, records.num_rows))


def with_timestamps(records: pa.RecordBatch, spec: EventTimeSpec) -> pa.RecordBatch:
    """Return the records with timestamps in the column of `spec`: their own time, or else that of their arrival.

    An unreadable time becomes null, so that workers quarantine the record.
    """
    times_us, has_time = event_times(records, AFTER_ALL)
    rows = InputRows(records, times_us)
    if rows.has_typed_column(spec.column):
        has_own_time = ~null_mask(to_simplest_type(records[spec.column]))
        try:
            times_us = np.where(has_own_time, spec.extract(rows), times_us)
            has_time = has_time | has_own_time
            has_time[[row for row in rows.rejections if has_own_time[row]]] = False
        except FeatureError:  # the whole column is unreadable
            has_time &= ~has_own_time

    columns: dict[str, Any] = dict(zip(records.schema.names, records.columns, strict=True))
    columns[spec.column] = pa.array(times_us, pa.timestamp("us", "UTC"), mask=~has_time)
    return pa.RecordBatch.from_pydict(columns)


def event_times(records: pa.RecordBatch, latest_us: int) -> tuple[I64, Bool]:
    """Return the event times, int64[n], and a mask of those that are present and not after `latest_us`."""
    if TIME not in records.schema.names:
        return np.zeros(records.num_rows, np.int64), np.zeros(records.num_rows, np.bool_)
    column = records[TIME]
    if pa.types.is_integer(column.type):
        times_us = to_int64_filled(column)
        has_time = ~null_mask(column)
    else:
        values = parse_numbers(column).values
        has_time = np.abs(values) < AFTER_ALL  # also false for NaN
        times_us = np.where(has_time, values, 0.0).astype(np.int64)
    return times_us, has_time & (times_us > BEFORE_ALL) & (times_us <= latest_us)


def _equals_mask(texts: Any, text: str) -> Bool:
    equal: Any = pc.equal(texts, pa.scalar(text))
    mask: Bool = equal.fill_null(False).to_numpy(zero_copy_only=False)
    return mask
