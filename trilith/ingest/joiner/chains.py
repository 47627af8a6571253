"""Impressions that share a request ID and an item, because an application has used the ID again.

Such impressions form a chain, in which each entry has the event time of its predecessor (`previous_us`). The *head* is
the entry with their join key. It holds the latest impression, or it is *vacant*, and holds only actions that no
known impression can take. Each earlier impression is *superseded*, and has a key that includes its event time.

Most chains have one entry, and need one lookup. The saved records have only their join keys and times, so a restart
builds the chains again. No method renumbers the table's entries.
"""

from __future__ import annotations

from bisect import bisect
from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.joiner.entries import ENDED, NOT_SHOWN, WAITING
from trilith.ingest.joiner.keys import time_offsets

if TYPE_CHECKING:
    from trilith.base.arrays import I32, I64, U64
    from trilith.ingest.joiner.entries import JoinEntries

NO_ENTRY = -1
_FAR_US = np.iinfo(np.int64).max


class Position(NamedTuple):
    """The places of n event times in their chains.

    entries: The latest impression up to that time, or else the earliest one. Without any, it is the vacant head.
    successors: The next entry towards the head, or NO_ENTRY.
    """

    entries: I32
    successors: I32


class Insertion(NamedTuple):
    """The result of inserting n impressions.

    entries: Each impression's entry, or NO_ENTRY if it repeats another.
    distances_us: For each repeat, the time between the two.
    neighbors: The entries next to the new ones. Their actions may now belong to a new one.
    """

    entries: I32
    distances_us: I64
    neighbors: I32


class ImpressionChains:
    """Finds and inserts impressions by join key and event time. Not thread-safe."""

    def __init__(self, table: JoinEntries) -> None:
        self._table = table

    def locate(self, keys: U64, times_us: I64) -> Position:
        """Find the place of each time in the chain of its key. A new key gets a vacant head."""
        table = self._table
        entries = table.look_up(keys)
        successors = np.full(len(keys), NO_ENTRY, np.int32)

        rows = np.flatnonzero(table.previous_us[entries] != NOT_SHOWN)
        while len(rows):
            shown_us = table.shown_us[entries[rows]]
            previous_us = table.previous_us[entries[rows]]
            is_earlier = (shown_us == NOT_SHOWN) | (times_us[rows] < shown_us)
            goes_back = is_earlier & (previous_us != NOT_SHOWN)
            rows = rows[goes_back]
            successors[rows] = entries[rows]
            entries[rows] = self._superseded_entries(keys[rows], previous_us[goes_back])
        return Position(entries, successors)

    def vacate(self, heads: I32) -> I32:
        """Supersede the impressions in these distinct heads, and return the new, vacant heads."""
        table = self._table
        shown_us = table.shown_us[heads]
        vacant = self._superseded_entries(table.join_keys(heads), shown_us)
        table.swap_keys(heads, vacant)
        table.is_superseded[heads] = True

        table.is_superseded[vacant] = False
        table.shown_us[vacant] = NOT_SHOWN
        table.previous_us[vacant] = shown_us
        table.phase[vacant] = WAITING
        return vacant

    def insert(self, keys: U64, shown_us: I64, retry_us: int) -> Insertion:
        """Give impressions WAITING entries, unless they are within `retry_us` of one that came before them."""
        table = self._table
        inserted = np.full(len(keys), NO_ENTRY, np.int32)
        distances_us = np.zeros(len(keys), np.int64)

        # Most impressions are the first of their key.
        heads = table.look_up(keys)
        rows = table.new_impression_indices(heads)
        rows = rows[table.previous_us[heads[rows]] == NOT_SHOWN]
        inserted[rows] = heads[rows]
        self._fill(heads[rows], shown_us[rows])

        rows = np.flatnonzero(inserted == NO_ENTRY)
        if not len(rows):
            return Insertion(inserted, distances_us, np.empty(0, np.int32))

        # Drop the repeats of the chains' impressions, and then those among the remaining ones.
        entries, successors = self.locate(keys[rows], shown_us[rows])
        distances_us[rows] = np.minimum(
            self.distances_us(entries, shown_us[rows]),
            self.distances_us(successors, shown_us[rows]),
        )
        unseen = rows[distances_us[rows] > retry_us]
        distances_us[unseen] = _distances_within_batch_us(heads[unseen], shown_us[unseen], retry_us)
        is_new = distances_us[rows] > retry_us

        rows = rows[is_new]
        position = Position(entries[is_new], successors[is_new])
        inserted[rows] = self._link_all(keys[rows], shown_us[rows], position)
        neighbors = np.concatenate(position)
        return Insertion(inserted, distances_us, neighbors[neighbors != NO_ENTRY])

    def distances_us(self, entries: I32, times_us: I64) -> I64:
        """Return how far each time is from its entry's impression. It is huge for NO_ENTRY or a vacant head."""
        shown_us = self._table.shown_us[entries]
        is_shown = (entries != NO_ENTRY) & (shown_us != NOT_SHOWN)
        return np.where(is_shown, np.abs(times_us - shown_us), _FAR_US)

    def _link_all(self, keys: U64, shown_us: I64, position: Position) -> I32:
        """Insert impressions into chains that already have an impression. Return their entries."""
        table = self._table
        inserted = np.empty(len(keys), np.int32)
        if not len(keys):
            return inserted

        # A gap is the place before or after an entry. Sort the impressions by gap and time.
        is_after_entry = shown_us > table.shown_us[position.entries]
        gaps = 2 * position.entries.astype(np.int64) + is_after_entry
        order = np.lexsort((shown_us, gaps))
        is_last = np.append(np.diff(gaps[order]) != 0, True)
        is_first = np.roll(is_last, 1)

        # The last impression of each gap joins the chain.
        last = order[is_last]
        last_position = Position(position.entries[last], position.successors[last])
        inserted[last] = self._link(keys[last], shown_us[last], last_position)

        # The others go between it and its predecessor.
        others = order[~is_last]
        inserted[others] = self._superseded_entries(keys[others], shown_us[others])
        self._fill(inserted[others], shown_us[others])
        previous_us = np.roll(shown_us[order], 1)
        previous_us[is_first] = table.previous_us[inserted[last]]
        table.previous_us[inserted[order]] = previous_us
        return inserted

    def _link(self, keys: U64, shown_us: I64, position: Position) -> I32:
        """Like _link_all(), for at most one impression between any two entries."""
        table = self._table
        entries, successors = position
        # An impression before the earliest one has that one as its successor, and has no predecessor.
        is_earliest = shown_us < table.shown_us[entries]
        previous_us = np.where(is_earliest, NOT_SHOWN, table.shown_us[entries])
        successors = np.where(is_earliest, entries, successors)

        # The latest impression takes the head.
        is_after_head = successors == NO_ENTRY
        successors[is_after_head] = self.vacate(entries[is_after_head])
        is_inside = table.shown_us[successors] != NOT_SHOWN
        inserted = successors.copy()
        inserted[is_inside] = self._superseded_entries(keys[is_inside], shown_us[is_inside])
        table.previous_us[successors[is_inside]] = shown_us[is_inside]

        table.previous_us[inserted] = previous_us
        self._fill(inserted, shown_us)
        return inserted

    def _fill(self, entries: I32, shown_us: I64) -> None:
        self._table.shown_us[entries] = shown_us
        self._table.phase[entries] = WAITING

    def _superseded_entries(self, keys: U64, shown_us: I64) -> I32:
        """Return the entries of superseded impressions. One that the table has dropped returns as ENDED."""
        table = self._table
        timed_keys = np.stack([keys[:, 0] + time_offsets(shown_us), keys[:, 1]], axis=1)
        entries = table.look_up(timed_keys)

        is_missing = table.shown_us[entries] == NOT_SHOWN
        missing = entries[is_missing]
        table.shown_us[missing] = shown_us[is_missing]
        table.phase[missing] = ENDED
        table.is_superseded[missing] = True
        return entries


def _distances_within_batch_us(heads: I32, shown_us: I64, retry_us: int) -> I64:
    """Return how far each impression is from the nearest one of its chain that precedes it in the batch.

    An impression within `retry_us` of another is a repeat, and later ones are not compared with it.
    """
    distances_us = np.full(len(heads), _FAR_US)
    _, chains, sizes = np.unique(heads, return_inverse=True, return_counts=True)
    kept_by_chain: defaultdict[int, list[int]] = defaultdict(list)

    for row in np.flatnonzero(sizes[chains] > 1).tolist():
        time_us = int(shown_us[row])
        kept_us = kept_by_chain[int(chains[row])]
        index = bisect(kept_us, time_us)
        neighbors_us = kept_us[max(index - 1, 0) : index + 1]
        distances_us[row] = min((abs(time_us - us) for us in neighbors_us), default=_FAR_US)
        if distances_us[row] > retry_us:
            kept_us.insert(index, time_us)
    return distances_us
