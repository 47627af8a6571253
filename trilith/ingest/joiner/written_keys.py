"""The keys of finished impressions, kept to detect duplicates.

A duplicate has about the same event time as the original, so a lookup searches only the buckets for that time. The
stored value is the key plus its time in ticks, so the values of one key within a period form a range.
Only impressions that arrive after their window are looked up, so most keys can wait in temporary files.
"""

from __future__ import annotations

import weakref
from contextlib import suppress
from itertools import pairwise
from typing import IO, TYPE_CHECKING

import numpy as np

from trilith.ingest.joiner.records import AFTER_ALL, BEFORE_ALL

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.arrays import I64, U64, Bool

    # Opens an empty, unbuffered temporary file. Raises OSError.
    Spill = Callable[[], IO[bytes]]

# Keys expire in buckets, each an eighth of the retention time.
_PARTS = 8
# A sorted run of this many keys is moved to the bucket's file.
SPILLED_KEYS = 1 << 18


class WrittenKeys:
    """A set of 64-bit impression keys, grouped by event time so that old keys can expire. Not thread-safe."""

    def __init__(
        self, remember_us: int, spill: Spill | None = None, tick_us: int | None = None
    ) -> None:
        """Create an empty set. Without `spill`, or if its disk is full, all keys stay in memory.

        tick_us: The precision of the times, which by default is that of a bucket. A lookup that spans more ticks is
            more likely to match another key by chance.
        """
        self._part_us = max(1, remember_us // _PARTS)
        self._tick_us = tick_us or self._part_us
        self._spill = spill
        self._buckets: dict[int, _Bucket] = {}

    def add(self, keys: U64, shown_us: I64) -> None:
        """Add the keys, uint64[n], of impressions shown at `shown_us`, int64[n]."""
        keys = keys + self._ticks(shown_us)
        for number, rows in self._group_by_bucket(shown_us):
            if number not in self._buckets:
                self._buckets[number] = _Bucket(self._spill)
            self._buckets[number].add(keys[rows])

    def contains(self, keys: U64, shown_us: I64) -> Bool:
        """Return a mask of the keys that were added with these times."""
        return self.contains_between(keys, shown_us, shown_us)

    def contains_at_any_time(self, keys: U64) -> Bool:
        """Return a mask of the keys that were added with any time."""
        first_us = np.full(len(keys), BEFORE_ALL)
        return self.contains_between(keys, first_us, np.full(len(keys), AFTER_ALL))

    def contains_between(self, keys: U64, first_us: I64, last_us: I64) -> Bool:
        """Return a mask of the keys that were added with a time from `first_us` to `last_us`, each int64[n]."""
        is_known = np.zeros(len(keys), np.bool_)
        for number, bucket in self._buckets.items():
            begin_us = number * self._part_us
            end_us = begin_us + self._part_us
            rows = np.flatnonzero((first_us < end_us) & (last_us >= begin_us))
            if len(rows):
                first_ticks = self._ticks(np.maximum(first_us[rows], begin_us))
                last_ticks = self._ticks(np.minimum(last_us[rows], end_us - 1))
                spans = last_ticks - first_ticks
                is_known[rows] |= bucket.contains(keys[rows] + first_ticks, spans)
        return is_known

    def _ticks(self, times_us: I64) -> U64:
        return (times_us // self._tick_us).astype(np.uint64)

    def drop_before(self, shown_before_us: int) -> None:
        """Drop the buckets whose impressions were all shown before the given time."""
        for number in list(self._buckets):
            end_us = (number + 1) * self._part_us
            if end_us <= shown_before_us:
                del self._buckets[number]

    def _group_by_bucket(self, shown_us: I64) -> Iterator[tuple[int, slice | Bool]]:
        """Yield each bucket's number, and an index that selects its rows."""
        numbers = shown_us // self._part_us
        if len(numbers) and (numbers == numbers[0]).all():
            yield int(numbers[0]), slice(None)
        else:
            yield from ((number, numbers == number) for number in np.unique(numbers).tolist())


class _Bucket:
    """A set of keys, stored as sorted runs."""

    def __init__(self, spill: Spill | None) -> None:
        self._spill = spill
        # The runs in memory, each at most half as long as the previous one.
        self._runs: list[U64] = []
        # The file of the other runs. Run i is the keys from _bounds[i] to _bounds[i + 1] in it.
        self._file: IO[bytes] | None = None
        self._bounds = [0]

    def add(self, keys: U64) -> None:
        merged = [keys]
        size = len(keys)
        while self._runs and len(self._runs[-1]) < 2 * size:
            merged.append(self._runs.pop())
            size += len(merged[-1])
        run = np.concatenate(merged)
        run.sort()

        is_spilled = size >= SPILLED_KEYS and self._append_run(run)
        if not is_spilled:
            self._runs.append(run)

    def contains(self, keys: U64, spans: U64) -> Bool:
        """Return a mask of the ranges [key, key + span] that hold a stored value."""
        runs = self._runs
        if self._file is not None and len(self._bounds) > 1:
            # A mapping that was kept would accumulate resident pages.
            saved = np.asarray(np.memmap(self._file, np.uint64, "r", shape=self._bounds[-1]))
            runs = [*runs, *(saved[begin:end] for begin, end in pairwise(self._bounds))]
        is_known = np.zeros(len(keys), np.bool_)
        for run in runs:
            # Search for each key. One that is above the whole run is compared with the run's last key.
            # The unsigned difference is then huge.
            places = np.minimum(np.searchsorted(run, keys), len(run) - 1)
            is_known |= run[places] - keys <= spans
        return is_known

    def _append_run(self, run: U64) -> bool:
        """Append a run to the file, and return whether that succeeded."""
        if self._spill is None:
            return False
        with suppress(OSError):  # the next commit reports a full disk
            if self._file is None:
                self._file = self._spill()
                weakref.finalize(self, self._file.close)
            self._file.seek(self._bounds[-1] * run.itemsize)
            if self._file.write(run.data) == run.nbytes:
                self._bounds.append(self._bounds[-1] + len(run))
                return True
        return False
