"""Detection of impressions whose clock is behind, from the feedback on them (docs/design/joiner.md#wrong-clocks).

An impression is *overdue* if a label's window has ended by the time it arrives. Its sender either lags or has a wrong
clock. The users of a lagging sender have acted long before the impression arrives. With a wrong clock, they act around
its arrival, and those actions are *suspicious*.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.formatting import format_elapsed
from trilith.ingest.events_service.screening import UnusableRecords, action_mask
from trilith.ingest.joiner.keys import compute_join_keys
from trilith.ingest.joiner.records import AFTER_ALL, event_times
from trilith.ingest.joiner.spec import TIME

if TYPE_CHECKING:
    from collections.abc import Mapping

    import pyarrow as pa

    from trilith.base.arrays import U64, Bool

# A clock is wrong if this many of the latest requests with feedback are suspicious. If a tenth of a lagging sender's
# requests are suspicious by chance, that has a probability of 1e-11.
_LEAST_SUSPICIOUS = 15
_LATEST_REQUESTS = 20
# The limit on remembered overdue impressions, which take about 300 bytes each.
_MOST_OVERDUE = 1 << 15


class _Key(NamedTuple):
    """A join key: the hash of a request and an item, and that of the request alone."""

    item_hash: int
    request_hash: int


class _Overdue(NamedTuple):
    """An overdue impression. If its key `is_reused`, an action may belong to a later impression that is on its way."""

    shown_us: int
    arrived_us: int
    is_reused: bool = False


class ClockEvidence:
    """Recent overdue impressions, and whether the latest feedback was suspicious. Thread-safe."""

    def __init__(self, windows_us: Mapping[str, int]) -> None:
        """windows_us: For each action, the longest window of the labels that count it. It must not be empty."""
        self._windows_us = windows_us
        self._shortest_window_us = min(windows_us.values())
        self._longest_window_us = max(windows_us.values())

        self._lock = threading.Lock()
        # The overdue impressions by `item_hash`, in the order of arrival.
        self._overdue: OrderedDict[int, _Overdue] = OrderedDict()
        # Only the records whose `item_hash` is a multiple of this number are examined.
        self._stride = 1
        # For the latest requests with feedback, the window that a suspicious action missed, or else None.
        self._missed_windows_us: OrderedDict[int, int | None] = OrderedDict()

    def observe_impressions(self, records: pa.RecordBatch, now_us: int) -> None:
        """Remember the overdue impressions. Pass rejected ones too, or the evidence against them would fade."""
        times_us, has_time = event_times(records, AFTER_ALL)
        is_overdue = has_time & (times_us < now_us - self._shortest_window_us)
        if not is_overdue.any():
            return

        keys, has_key = compute_join_keys(records)
        with self._lock:
            self._expire_overdue(now_us)
            for row in np.flatnonzero(is_overdue & has_key & self._sample_mask(keys)).tolist():
                self._record_overdue(int(keys[row, 0]), _Overdue(int(times_us[row]), now_us))
            while len(self._overdue) > _MOST_OVERDUE:
                self._halve_sample()

    def observe_actions(self, records: pa.RecordBatch, now_us: int) -> None:
        with self._lock:
            self._expire_overdue(now_us)
            if not self._overdue:
                self._missed_windows_us.clear()
                return

            keys, has_key = compute_join_keys(records)
            times_us, has_time = event_times(records, AFTER_ALL)
            windows_us = np.zeros(records.num_rows, np.int64)
            for action, window_us in self._windows_us.items():
                windows_us[action_mask(records, {action})] = window_us

            is_feedback = has_key & has_time & (windows_us > 0)
            for row in np.flatnonzero(is_feedback & self._sample_mask(keys)).tolist():
                key = _Key(*keys[row].tolist())
                self._record_action(key, int(times_us[row]), int(windows_us[row]))

    def find_misdated_impressions(
        self, records: pa.RecordBatch, now_us: int
    ) -> list[UnusableRecords]:
        """Find the overdue impressions, if the latest feedback shows that their clock is wrong."""
        with self._lock:
            missed_us = [window_us for window_us in self._missed_windows_us.values() if window_us]
            requests = len(self._missed_windows_us)
        if len(missed_us) < _LEAST_SUSPICIOUS:
            return []

        times_us, has_time = event_times(records, AFTER_ALL)
        is_misdated = has_time & (times_us < now_us - min(missed_us))
        if not is_misdated.any():
            return []

        time_us = int(times_us[is_misdated.argmax()])
        reason = (
            f"{TIME} {time_us} is {format_elapsed((now_us - time_us) / 1e6)} in the past, but users act on "
            f"such impressions as they arrive, so the feedback on {len(missed_us)} of the last {requests} "
            "requests missed its label window; correct the sender's clock or time zone, or omit the time"
        )
        return [UnusableRecords(is_misdated, reason)]

    def _record_overdue(self, item_hash: int, impression: _Overdue) -> None:
        first = self._overdue.setdefault(item_hash, impression)
        if first.shown_us != impression.shown_us:
            self._overdue[item_hash] = impression._replace(is_reused=True)
            self._overdue.move_to_end(item_hash)

    def _record_action(self, key: _Key, acted_us: int, window_us: int) -> None:
        impression = self._overdue.get(key.item_hash)
        is_suspicious = impression is not None and _is_suspicious(impression, acted_us, window_us)
        self._missed_windows_us[key.request_hash] = window_us if is_suspicious else None
        if len(self._missed_windows_us) > _LATEST_REQUESTS:
            self._missed_windows_us.popitem(last=False)

    def _sample_mask(self, keys: U64) -> Bool:
        is_sampled: Bool = keys[:, 0] % self._stride == 0
        return is_sampled

    def _halve_sample(self) -> None:
        self._stride *= 2
        for item_hash in list(self._overdue):
            if item_hash % self._stride:
                del self._overdue[item_hash]

    def _expire_overdue(self, now_us: int) -> None:
        while self._overdue:
            oldest = next(iter(self._overdue.values()))
            if oldest.arrived_us + self._longest_window_us >= now_us:
                return
            self._overdue.popitem(last=False)
        self._stride = 1


def _is_suspicious(impression: _Overdue, acted_us: int, window_us: int) -> bool:
    """Return whether an action misses its window, but would not if the impression had the time of its arrival."""
    has_window_ended = impression.shown_us + window_us < min(acted_us, impression.arrived_us)
    is_near_arrival = abs(acted_us - impression.arrived_us) <= window_us
    return has_window_ended and is_near_arrival and not impression.is_reused
