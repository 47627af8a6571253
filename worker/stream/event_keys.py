"""Detect duplicate events with a state table of seen events (docs/design/state.md#duplicates).

The table has one row for each event's key. A row has three integers, each exact as a float32: the event's *mark*, and
the high and low 16 bits of its time in seconds. The mark is a nonzero 24-bit hash of the event's partition and offset.
A key that was never stored has a row of zeros.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.ingest.stream.hashing import salted_hash
from trilith.model.columns.missing import USUAL_MISSING
from trilith.model.columns.values import to_identifiers
from trilith.model.fids import column_fids, is_anonymous
from trilith.ps.merge_rules import Overwrite
from trilith.ps.messages import StateUpdate
from trilith.ps.state.tables import state_table_spec
from trilith.worker.stream.micro_batch import MicroBatch

if TYPE_CHECKING:
    from collections.abc import Callable

    import pyarrow as pa

    from trilith.base.arrays import F32, I64, U32, U64, Bool
    from trilith.model.columns.missing import MissingStrings
    from trilith.model.features.enricher import Pull
    from trilith.ps.table.spec import TableSpec

_TABLE = "@events"
_WIDTH = 3
_MARK_BITS = 24
_US = 1_000_000
_NO_SLOT = np.uint64(0)


@dataclass(frozen=True, slots=True)
class EventKeys:
    """The deduplication keys of a batch's records, hashed from the column that identifies an event.

    places: The records' ascending indices in the stream.
    rows: The row to store to mark each event as seen.
    within_s: The largest time difference at which equal keys are the same event.
    are_distinct: True if the keys are known to differ from each other.
    """

    places: I64
    fids: U64
    rows: F32
    within_s: float
    are_distinct: bool

    def slice_by_position(self, begin: int, end: int) -> EventKeys:
        """Return a view of the keys of the records at stream positions [begin, end)."""
        return self.subset(slice(*np.searchsorted(self.places, (begin, end)).tolist()))

    def subset(self, part: slice | I64) -> EventKeys:
        return EventKeys(
            self.places[part], self.fids[part], self.rows[part], self.within_s, self.are_distinct
        )

    def duplicate_mask(self, pull: Pull) -> Bool | None:
        """Return a mask of the duplicate events, or None if there are none.

        A record that is reread at the same stream offset, such as after a restart, is not a duplicate.
        """
        stored = pull({_TABLE: self.fids})[_TABLE]
        # Return early if no key is stored yet. Comparing bytes is faster than NumPy, which would release the GIL and
        # then wait to get it back.
        if self.are_distinct and stored.tobytes() == bytes(stored.nbytes):
            return None

        marks = self.rows[:, 0]
        times_s = _decode_times_s(self.rows)
        is_near = np.abs(times_s - _decode_times_s(stored)) <= self.within_s
        stored_marks = stored[:, 0]
        # An equal mark means that the stored event is this very record.
        is_duplicate: Bool = (stored_marks != 0) & (stored_marks != marks) & is_near

        if not self.are_distinct:
            # Also compare each event with the latest one in this batch that has its key and is kept.
            latest: dict[int, tuple[float, int]] = {}
            events = zip(self.fids.tolist(), marks.tolist(), times_s.tolist(), strict=True)
            for row, (fid, mark, time_s) in enumerate(events):
                last_mark, last_s = latest.get(fid, (mark, time_s))
                repeats_last = last_mark != mark and abs(time_s - last_s) <= self.within_s
                if is_duplicate[row] or repeats_last:
                    is_duplicate[row] = True
                else:
                    latest[fid] = mark, time_s
        return is_duplicate if is_duplicate.any() else None

    def state_updates(self) -> dict[str, StateUpdate]:
        """Return the state update that marks these events as seen. For a repeated key, the last event wins."""
        keys = self
        if not self.are_distinct:
            _, from_end = np.unique(self.fids[::-1], return_index=True)
            keys = self.subset(len(self.fids) - 1 - from_end)
        return {_TABLE: StateUpdate(keys.fids, keys.rows)} if len(keys.fids) else {}


@dataclass(frozen=True, slots=True)
class UniqueEvents:
    """The settings for detecting duplicate events by the value of `column`.

    within_s: The maximum time between duplicates, or None for no limit.
    missing: Strings that mean no value.
    each: The number of consecutive offsets per event, if a source expands it to several records.
    name_in_source: Returns a partition's name without the suffix that marks a repeated pass over the data.
    """

    column: str
    within_s: float | None
    each: int = 1
    missing: MissingStrings = USUAL_MISSING
    name_in_source: Callable[[str], str] = str

    def table_spec(self) -> TableSpec:
        """Return the specification of the state table of seen events, which is not sent to replicas."""
        ttl_s = None if self.within_s is None else math.ceil(self.within_s)
        return replace(state_table_spec(_TABLE, _WIDTH, Overwrite(), {0: ttl_s}), is_served=False)

    def keys(self, raw: MicroBatch, places: I64, event_ts_us: I64) -> EventKeys:
        """Return the deduplication keys of the records in `raw` at the ascending stream positions `places`."""
        record_places, first = np.unique(places, return_index=True)
        rows = np.searchsorted(raw.places, record_places)
        column, _ = to_identifiers(raw.columns.column(self.column))
        fids = column_fids(_NO_SLOT, column, self.missing)[rows]

        stored = np.empty((len(record_places), _WIDTH), np.float32)
        stored[:, 0] = self._position_hashes(raw, record_places)
        stored[:, 1], stored[:, 2] = np.divmod(event_ts_us[first] // _US, 1 << 16)

        within_s = np.inf if self.within_s is None else self.within_s
        are_distinct = len(np.unique(fids)) == len(fids)
        keys = EventKeys(record_places, fids, stored, within_s, are_distinct)
        # A record without a value in the column has no key, so it is never a duplicate.
        present = ~is_anonymous(fids)
        return keys if present.all() else keys.subset(np.flatnonzero(present))

    def without_duplicates(self, records: pa.RecordBatch, event_ts_us: I64) -> pa.RecordBatch:
        """Return the records that training would keep if they were the first of a stream."""
        places = np.arange(len(records))
        raw = MicroBatch(
            begin=0,
            end=len(records),
            partitions=("",),
            offsets=(0,),
            origins=None,
            places=places,
            columns=records,
            event_ts_us=event_ts_us,
        )
        keys = self.keys(raw, places, event_ts_us)
        is_duplicate = keys.duplicate_mask(lambda _: {_TABLE: np.zeros_like(keys.rows)})
        if is_duplicate is None:
            return records
        return records.take(np.delete(places, keys.places[is_duplicate]))

    def _position_hashes(self, raw: MicroBatch, places: I64) -> U32:
        """Return a nonzero 24-bit hash of each event's partition and offset, the same in every data pass."""
        indices = places - raw.begin
        names = map(self.name_in_source, raw.partitions)
        salts = np.array([xxh3_64_intdigest(name.encode()) for name in names], np.uint64)
        events = (raw.offsets_at(indices) // self.each).view(np.uint64)
        hashes = salted_hash(salts[raw.origins_at(indices)], events)
        marks: U32 = np.maximum(hashes >> np.uint64(64 - _MARK_BITS), 1).astype(np.uint32)
        return marks


def _decode_times_s(rows: F32) -> I64:
    halves = rows[:, 1:].astype(np.int64)
    times_s: I64 = (halves[:, 0] << 16) + halves[:, 1]
    return times_s
