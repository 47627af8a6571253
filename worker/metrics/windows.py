"""Metrics by window of event time."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.worker.errors import MetricsError
from trilith.worker.metrics.auc import exact_auc
from trilith.worker.metrics.closed_windows import ClosedWindows
from trilith.worker.metrics.number_sums import NumberSums
from trilith.worker.metrics.summary import WindowSummary
from trilith.worker.metrics.sums import WEIGHT_ONE, ScoreSums, SettledSums

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, F64, I64, Bool

# The index of the only row in a window's ScoreSums.
_FIRST = np.zeros(1, np.int64)


class _Window:
    """The metric sums of one unfinished time window. Small windows also keep raw scores for an exact AUC."""

    def __init__(self, n_bins: int, exact_limit: int) -> None:
        self.sums = ScoreSums(1, n_bins)
        self._exact_limit = exact_limit
        # None once the window has too many examples for an exact AUC.
        self._scores: list[F32] | None = []
        self._labels: list[Bool] = []
        self._weights: list[I64] = []  # empty, or one array per array of scores

    def add(self, logits: F64, labels: Bool, weights: I64 | None) -> None:
        self.sums.add(logits, labels, weights=weights)
        self._keep_raw_scores(logits.astype(np.float32), labels, weights)

    def _keep_raw_scores(self, scores: F32, labels: Bool, weights: I64 | None) -> None:
        if self._scores is None:
            return
        if weights is not None or self._weights:
            # Earlier examples without weights weigh 1.
            unweighted = self._labels[len(self._weights) :]
            self._weights += [np.full(len(earlier), WEIGHT_ONE) for earlier in unweighted]
            self._weights.append(np.full(len(labels), WEIGHT_ONE) if weights is None else weights)
        self._scores.append(scores)
        self._labels.append(labels)
        if self.sums.examples[0] > self._exact_limit:
            self._drop_scores()

    def _drop_scores(self) -> None:
        self._scores = None
        self._labels = []
        self._weights = []

    def to_totals(self) -> SettledSums:
        """Return the sums so far, with the exact AUC if the scores are still kept."""
        if not self._scores:
            return self.sums.to_totals()
        weights = np.concatenate(self._weights) if self._weights else None
        auc = exact_auc(np.concatenate(self._scores), np.concatenate(self._labels), weights)
        return self.sums.to_totals(auc=auc)

    def merge(self, other: _Window) -> None:
        self.sums.add_rows(other.sums, _FIRST, _FIRST)
        if other._scores is None:
            self._drop_scores()
        weights: Sequence[I64 | None] = other._weights or [None] * len(other._labels)
        for part in zip(other._scores or [], other._labels, weights, strict=True):
            self._keep_raw_scores(*part)

    def to_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = {"sums": self.sums.to_dict()}
        if self._scores is not None:
            state["scores"] = b"".join(part.astype("<f4").tobytes() for part in self._scores)
            state["labels"] = b"".join(part.tobytes() for part in self._labels)
            if self._weights:
                state["weights"] = b"".join(part.astype("<i8").tobytes() for part in self._weights)
        return state

    def load(self, state: Mapping[str, Any]) -> None:
        self.sums.load(state["sums"])
        if "scores" not in state:
            self._drop_scores()
            return

        scores = np.frombuffer(state["scores"], "<f4").astype(np.float32)
        labels = np.frombuffer(state["labels"], np.uint8).astype(np.bool_)
        weights = None
        if "weights" in state:
            weights = np.frombuffer(state["weights"], "<i8").astype(np.int64)
        lengths = {len(arrays) for arrays in (scores, labels, weights) if arrays is not None}
        if lengths != {int(self.sums.examples[0])}:
            raise MetricsError("invalid metrics state: a window lacks some of its scores")
        if len(scores):
            self._keep_raw_scores(scores, labels, weights)


class EventTimeWindows:
    """Metrics per event-time window. Windows are `window_us` long and aligned to the Unix epoch.

    A window closes when the latest event time is `lateness_us` past its end. Later examples for that window
    are only counted in `late`. Only the latest `keep` windows are retained. AUC is exact up to `exact_limit`
    examples per window. Closed windows drop their histograms to keep the saved state small.
    """

    def __init__(
        self,
        window_us: int,
        lateness_us: int,
        n_bins: int,
        exact_limit: int,
        keep: int,
        *,
        of_numbers: bool = False,
    ) -> None:
        """Create empty windows. `of_numbers` selects regression metrics instead of classification metrics."""
        self._of_numbers = of_numbers
        self.window_us = window_us
        self.lateness_us = lateness_us
        self.late = 0
        # The latest event time so far, which is the clock that closes windows.
        self.event_ts_us: int | None = None
        self._n_bins = n_bins
        self._exact_limit = exact_limit
        self._keep = keep
        # The open windows by number (event time // window_us). They are all _Window, or all NumberSums.
        self._windows: dict[int, Any] = {}
        self._closed = ClosedWindows.empty(of_numbers=of_numbers)

    def update(
        self, logits: F64, labels: Bool | F64, event_ts_us: I64, weights: I64 | None = None
    ) -> list[WindowSummary]:
        """Add examples in stream order, and return the windows that closed. See ScoreSums.add for the arrays."""
        if not len(logits):
            return []

        latest_us = int(event_ts_us.max())
        clock = latest_us if self.event_ts_us is None else max(latest_us, self.event_ts_us)
        first = int(event_ts_us.min()) // self.window_us
        last = latest_us // self.window_us
        first_open = (clock - self.lateness_us) // self.window_us
        if first == last and first >= first_open:
            # The usual case: one open window gets all examples. It keeps the arrays, so it gets copies.
            self._get_or_create_window(first).add(
                logits.copy(), labels.copy(), weights=None if weights is None else weights.copy()
            )
            return self._advance_clock(clock)

        numbers, late = self.assign_windows(event_ts_us)
        self.late += int(late.sum())
        for number in np.unique(numbers[~late]):
            chosen = (numbers == number) & ~late
            chosen_weights = None if weights is None else weights[chosen]
            self._get_or_create_window(int(number)).add(
                logits[chosen], labels[chosen], weights=chosen_weights
            )
        return self._advance_clock(clock)

    def assign_windows(self, event_ts_us: I64) -> tuple[I64, Bool]:
        """Return each new example's time window number, and a mask of the examples that arrived late."""
        # Each example is judged by the clock at its own arrival, so the result does not depend on the batching.
        clock = np.maximum.accumulate(event_ts_us)
        if self.event_ts_us is not None:
            clock = np.maximum(clock, self.event_ts_us)
        numbers = event_ts_us // self.window_us
        return numbers, numbers < self._first_open_window(clock)

    def summaries(self) -> list[WindowSummary]:
        """Return all kept windows in time order, including open ones."""
        closed = self._closed.sums()
        return [
            self._summarize_window(number, closed) for number in sorted({*self._windows, *closed})
        ]

    def latest(self) -> WindowSummary | None:
        """Return the latest closed window, or None. This is cheaper than summaries()."""
        closed = self._closed.sums(-1)
        return self._summarize_window(max(closed), closed) if closed else None

    def latest_closed(self, count: int) -> list[WindowSummary]:
        """Return up to `count` of the latest closed windows, in time order."""
        closed = self._closed.sums(-count)
        return [self._summarize_window(number, closed) for number in sorted(closed)]

    def merge(self, other: EventTimeWindows) -> None:
        """Merge in another object's time windows. A window that is closed in either is closed in the result.

        If both have examples in such a window, its AUC is only approximated by a weighted mean.
        """
        if (self.window_us, self.lateness_us) != (other.window_us, other.lateness_us):
            raise MetricsError(
                "cannot merge windows of different length or lateness; use the same settings"
            )

        self.late += other.late
        self._close_windows([number for number in self._windows if number in other._closed])
        self._closed = self._closed.merged_with(other._closed)

        # The other's open windows that are closed here are added to the closed ones.
        closed_here = {}
        for number, window in other._windows.items():
            if number in self._closed:
                closed_here[number] = window.to_totals()
            else:
                self._get_or_create_window(number).merge(window)
        self._add_closed_windows(closed_here)

        if other.event_ts_us is not None:
            self._advance_clock(max(other.event_ts_us, self.event_ts_us or other.event_ts_us))

    def to_dict(self) -> dict[str, Any]:
        return {
            "late": self.late,
            "event_ts_us": self.event_ts_us,
            "open": [[number, self._windows[number].to_dict()] for number in sorted(self._windows)],
            **self._closed.to_dict(),
        }

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore a result of to_dict(). Raises MetricsError."""
        self.late = state["late"]
        self.event_ts_us = state["event_ts_us"]
        self._windows = {}
        for number, window in state["open"]:
            self._get_or_create_window(number).load(window)
        self._closed = ClosedWindows.load(state, of_numbers=self._of_numbers)
        self._drop_old_windows()

    def _get_or_create_window(self, number: int) -> Any:
        if number not in self._windows:
            self._windows[number] = (
                NumberSums(1) if self._of_numbers else _Window(self._n_bins, self._exact_limit)
            )
        return self._windows[number]

    def _first_open_window(self, clock: I64) -> I64:
        """Return the number of the first window that is still open at each of the given event times."""
        return (clock - self.lateness_us) // self.window_us

    def _advance_clock(self, event_ts_us: int) -> list[WindowSummary]:
        """Set the clock, and close and return the windows that it has passed."""
        self.event_ts_us = event_ts_us
        first_open = (event_ts_us - self.lateness_us) // self.window_us
        closing = sorted(number for number in self._windows if number < first_open)
        closed = self._close_windows(closing)
        self._drop_old_windows()
        return [self._summarize_window(number, closed) for number in closing]

    def _close_windows(self, numbers: Sequence[int]) -> dict[int, Any]:
        closed = {number: self._windows.pop(number).to_totals() for number in numbers}
        self._add_closed_windows(closed)
        return closed

    def _add_closed_windows(self, sums: Mapping[int, Any]) -> None:
        if sums:
            self._closed = self._closed.merged_with(
                ClosedWindows.from_windows(sums, of_numbers=self._of_numbers)
            )

    def _drop_old_windows(self) -> None:
        excess = len(self._windows) + len(self._closed) - self._keep
        if excess > 0:
            # Find the newest of the `excess` oldest windows, whether they are open or closed.
            oldest_closed = self._closed.numbers[:excess].tolist()
            last = sorted([*self._windows, *oldest_closed])[excess - 1]
            self._windows = {n: window for n, window in self._windows.items() if n > last}
            self._closed = self._closed.newer_than(last)

    def _summarize_window(self, number: int, closed: Mapping[int, Any]) -> WindowSummary:
        begin_us = number * self.window_us
        settled = closed.get(number)
        metrics = (self._windows[number].to_totals() if settled is None else settled).summary()
        return WindowSummary(begin_us, begin_us + self.window_us, settled is not None, metrics)
