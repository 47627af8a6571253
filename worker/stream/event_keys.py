"""By what each record of a batch is known, so that an event which comes again is learned from once."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.ingest.stream.hashing import mixed
from trilith.model.fids import column_fids, identify_nothing
from trilith.model.missing import USUAL_MISSING
from trilith.model.values import identifiers
from trilith.ps.learned_events import MARK_BITS, encoded_events

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import F32, I64, U32, U64
    from trilith.model.missing import MissingTexts
    from trilith.worker.stream.micro_batch import MicroBatch

_US = 1_000_000
_NO_SLOT = np.uint64(0)


@dataclass(frozen=True, slots=True)
class EventKeys:
    """The keys of records that can be learned from; those without a value for it have none.

    places: int64[k], ascending, of the records. fids: uint64[k], equal for equal values. rows: float32[k, width], what is
    remembered of each (ps.learned_events). within_s: how far the times of two events may be apart that are the same.
    are_distinct: no two have one fid; False: perhaps some do.
    """

    places: I64
    fids: U64
    rows: F32
    within_s: float
    are_distinct: bool

    def between(self, begin: int, end: int) -> EventKeys:
        """Those of the places [begin, end): views."""
        first, last = np.searchsorted(self.places, (begin, end)).tolist()
        return self._part(slice(first, last))

    def chosen(self, chosen: I64) -> EventKeys:
        """Some of them, by number."""
        return self._part(chosen)

    def _part(self, part: slice | I64) -> EventKeys:
        return EventKeys(
            self.places[part],
            self.fids[part],
            self.rows[part],
            self.within_s,
            self.are_distinct,
        )


@dataclass(frozen=True, slots=True)
class UniqueEvents:
    """column: whose value makes an event unique. within_s: among those whose times are so far apart at most; None: among
    all. each: how many offsets of the stream an event has, one after another: more than one where a source makes several
    records of it. missing: texts that stand for no value. name_in_source: the name that a partition has in every pass.
    """

    column: str
    within_s: float | None
    each: int = 1
    missing: MissingTexts = USUAL_MISSING
    name_in_source: Callable[[str], str] = str

    def keys(self, raw: MicroBatch, places: I64, event_ts_us: I64) -> EventKeys:
        """The keys of some records. raw: with all of them. places: int64[n], ascending, and event_ts_us: int64[n], of the
        examples that they came to, of which a record may have several.
        """
        own, first = np.unique(places, return_index=True)
        rows = np.searchsorted(raw.places, own)
        column, _ = identifiers(raw.columns.column(self.column))
        fids = column_fids(_NO_SLOT, column, self.missing)[rows]
        learned = encoded_events(self._marks(raw, own), event_ts_us[first] // _US)
        within_s = np.inf if self.within_s is None else self.within_s
        keys = EventKeys(own, fids, learned, within_s, len(np.unique(fids)) == len(fids))
        present = ~identify_nothing(fids)
        return keys if present.all() else keys.chosen(np.flatnonzero(present))

    def _marks(self, raw: MicroBatch, places: I64) -> U32:
        """A number for where each event lies in the source, the same in every pass: uint32[n], 24 bits, never 0."""
        at = places - raw.begin
        names = map(self.name_in_source, raw.partitions)
        salts = np.array([xxh3_64_intdigest(name.encode()) for name in names], np.uint64)
        numbers = 0 if raw.origins is None else raw.origins[at]
        events = (raw.offsets_of(at) // self.each).view(np.uint64)
        hashes = mixed(np.broadcast_to(salts[numbers], len(at)), events)
        marks: U32 = np.maximum(hashes >> np.uint64(64 - MARK_BITS), 1).astype(np.uint32)
        return marks
