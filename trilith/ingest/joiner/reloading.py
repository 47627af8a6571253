"""The saved impressions that a restarted joiner has not loaded into its table yet (docs/design/joiner.md#long-windows).

A restart builds only an index of them, and loads them later. The index is a sorted array with a 64-bit *address*
for each request: the high bits of the request's hash, followed by the index of the segment that stores it.
Requests with equal high bits are loaded together, so a hash collision changes no result.

A segment is a stored group of impressions. Its index is its place in `_segment_numbers`, and its number identifies it
in the store. Column 1 of an impression's key is the hash of its request.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.joiner.entries import ENDED, WRITTEN
from trilith.ingest.joiner.parked import ROW, find_address_indices
from trilith.ingest.joiner.records import BEFORE_ALL
from trilith.ingest.kernels.joining import NEVER

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.arrays import I64, U8, U32, U64
    from trilith.ingest.joiner.records import NewImpressions
    from trilith.ingest.joiner.spec import JoinSpec

    # Reads a saved segment by number, and returns (impressions, phases, reported). The last two arrays have one value
    # per impression. See `phase` and `reported` in JoinEntries.
    ReadSegment = Callable[[int], tuple[NewImpressions, U8, U32]]

# The low 24 bits of an address, which hold the segment's index.
_SEGMENT_MASK = np.uint64((1 << 24) - 1)
# Each join step loads about this many saved impressions (in under 0.1 s), besides those that its records refer to.
ROWS_PER_STEP = 1 << 15


class SavedImpressions:
    """An index of saved impressions, which returns each one once, in an array of dtype ROW. Not thread-safe."""

    def __init__(self, spec: JoinSpec, read: ReadSegment) -> None:
        self._spec = spec
        self._read = read
        # The delay from an impression's event time until it is *due*, which means that the joiner must process it. A
        # WAITING one then becomes an example, a WRITTEN one stops accepting actions, and an ENDED one is forgotten.
        # The phase indexes this array. Without a write delay, an example is due at once: adding twice BEFORE_ALL
        # moves any valid time below BEFORE_ALL, to which _due_times_us() raises it.
        write_us = 2 * BEFORE_ALL if spec.write_delay_us is None else spec.write_delay_us
        self._waits_us = np.array(
            [write_us, spec.keep_delay_us, spec.keep_delay_us + spec.remember_us]
        )

        self._segment_numbers: list[int] = []
        # Each added segment's addresses and earliest due time, until seal().
        self._added: list[tuple[U64, int]] = []
        # For each segment, the earliest time at which one of its impressions is due, or NEVER once it is loaded.
        self._due_us: I64 = np.empty(0, np.int64)
        self._addresses: U64 = np.empty(0, np.uint64)
        # For each address, whether take() has returned its impressions.
        self._is_taken = np.empty(0, np.bool_)
        # The earliest event time at which an indexed impression may yield an example or a label record.
        self.first_write_us = int(NEVER)

    @property
    def first_due_us(self) -> int:
        """The earliest event time at which an unloaded impression may need processing, or NEVER if all are loaded."""
        return int(self._due_us.min(initial=NEVER))

    def add(self, shown: NewImpressions, phases: U8, reported: U32) -> None:
        """Index a segment's impressions, except those not confirmed as shown. Call seal() after the last segment."""
        is_shown = ~shown.is_held
        if is_shown.any():
            requests = shown.keys[:, 1][is_shown]
            # A request's impressions are usually adjacent, and need only one address.
            is_last_of_run = np.append(requests[1:] != requests[:-1], [True])
            index = np.uint64(len(self._segment_numbers))
            addresses = (requests[is_last_of_run] & ~_SEGMENT_MASK) | index
            self._segment_numbers.append(shown.segment)

            due_us = self._due_times_us(shown.shown_us, phases, reported)
            self._added.append((addresses, int(due_us[is_shown].min())))
            unfinished_us = due_us[is_shown & (phases != ENDED)]
            self.first_write_us = int(unfinished_us.min(initial=self.first_write_us))

    def seal(self) -> None:
        """Build the sorted index from the added segments."""
        if self._added:
            addresses, due_us = zip(*self._added, strict=True)
            self._addresses = np.concatenate(addresses)
            self._addresses.sort()
            self._due_us = np.array(due_us)
            self._is_taken = np.zeros(len(self._addresses), np.bool_)
            self._added = []

    def take(self, requests: U64) -> np.ndarray:
        """Return the impressions of the requests with these hashes, unless they were returned before."""
        address_indices = find_address_indices(self._addresses, requests, _SEGMENT_MASK)
        address_indices = address_indices[~self._is_taken[address_indices]]
        self._is_taken[address_indices] = True
        addresses = self._addresses[address_indices]

        batches = [np.empty(0, ROW)]
        segment_indices = addresses & _SEGMENT_MASK
        for index in np.unique(segment_indices).tolist():
            shown, phases, reported = self._read(self._segment_numbers[index])
            wanted = addresses[segment_indices == index]
            # Compute the address of every impression in the segment, and search for it among the sorted wanted ones.
            stored = (shown.keys[:, 1] & ~_SEGMENT_MASK) | index
            is_wanted = wanted.take(np.searchsorted(wanted, stored), mode="clip") == stored
            selected = np.flatnonzero(is_wanted & ~shown.is_held)

            rows = np.zeros(len(selected), ROW)
            rows["low"], rows["high"] = shown.keys[selected].T
            rows["shown_us"] = shown.shown_us[selected]
            rows["phase"] = phases[selected]
            rows["due_us"] = self._due_times_us(
                shown.shown_us[selected], phases[selected], reported[selected]
            )
            rows["reported"] = reported[selected]
            rows["segments"] = shown.segment
            rows["places"] = selected
            # `serial` is the rank in the order of arrival. Its high half orders the segments, and its low half their
            # rows. It is negative, so that these impressions come before all new ones.
            rows["serial"] = ((index - len(self._segment_numbers)) << 32) + selected
            batches.append(rows)
        return np.concatenate(batches)

    def take_next_due(self, overdue_us: int, due_us: int) -> Iterator[np.ndarray]:
        """Yield saved impressions, one segment at a time, until about ROWS_PER_STEP have been loaded.

        Segments that are due by the current watermark (`overdue_us`) are loaded even beyond that limit. Those due by
        the next watermark (`due_us`) follow. The rest go newest first, as most actions refer to recent impressions.
        """
        count = 0
        while (first_us := self.first_due_us) != NEVER:
            if count >= ROWS_PER_STEP and first_us > overdue_us:
                return

            if first_us <= max(overdue_us, due_us):
                index = self._due_us.argmin()  # the segment that is due first
            else:
                index = np.flatnonzero(self._due_us != NEVER)[-1]  # the newest unloaded segment
            self._due_us[index] = NEVER
            shown, *_ = self._read(self._segment_numbers[index])
            count += len(shown.keys)
            yield self.take(shown.keys[:, 1])

    def _due_times_us(self, shown_us: I64, phases: U8, reported: U32) -> I64:
        """Return when impressions are next due. A WRITTEN one is due earlier if it awaits a deferred label."""
        waits_us = np.where(
            phases == WRITTEN, self._spec.next_delays_us(reported), self._waits_us[phases]
        )
        due_us: I64 = np.maximum(shown_us + waits_us, BEFORE_ALL)
        return due_us
