"""Summarize a worker's training data per event-time window, for anomaly detection.

A window's number is its event time divided by the window length. All examples are counted, but the other statistics
come from a sample. Two token buckets limit the cost: one for sampled examples, and one for new windows. If windows
open too fast, the observer discards all of them and starts again with the next one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.fids import IDENTITY_MASK, MISSING_IDENTITY
from trilith.model.model import BUFFER
from trilith.model.pipeline import STAGES
from trilith.ps.dense.spec import WARM_UP
from trilith.ps.device_array import sum_of_squares
from trilith.ps.messages import BATCH_SHARE, STEP_SCALES
from trilith.ps.optimizers import BASE_RATE
from trilith.worker.guard.label_sums import sum_labels, sum_scores
from trilith.worker.guard.observation import (
    BUCKETS,
    EXAMPLE_COUNT,
    GRADIENT_SUMS,
    MISSING,
    REJECTED_COUNT,
    SAMPLE_COUNT,
    Observation,
    ObservedColumns,
    ObservedWindows,
)
from trilith.worker.metrics.slate_ranks import slate_ranks

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, F64, I32, I64, U64, Bool
    from trilith.model.batch import Batch, FidColumn
    from trilith.worker.guard.settings import GuardSection
    from trilith.worker.metrics.retrieval import RetrievalSample

# Sampling stays under 1 % of the time. Its budget grows by this many examples per second, up to _MOST_SAVED.
_PER_S = 2_000.0
_MOST_SAVED = 2_000.0
# The fixed cost of sampling a batch, in examples.
_FOR_A_BATCH = 32
# The usual sample per batch. A batch may also use half of the unspent budget.
_SAMPLED = 64
# Sum this many examples at once, because fewer would cost as much.
_TOGETHER = 256
# The number of windows kept for the coordinator, and the sustained limit of new windows per second.
_MOST_WINDOWS = 64
_WINDOWS_PER_S = 20.0

# Buckets of asinh(value) are 0.5 wide, which covers 0.5 to two million of either sign.
_PER_UNIT = 2.0
_MIDDLE = MISSING // 2
# An ID is hashed by multiplying it and keeping the top bits: 6 for its bucket, and 20 for its entry in _KnownIds. The
# 64 buckets of values precede the bucket MISSING.
_BUCKET_FACTOR = np.uint64(0x9E3779B97F4A7C15)
_BUCKET_SHIFT = np.uint64(64 - 6)
_ENTRY_FACTOR = np.uint64(0xC2B2AE3D27D4EB4F)
_ENTRY_SHIFT = np.uint64(64 - 20)
# These bits of a feature ID identify its value. They equal _NO_IDENTITY if the value is missing.
_IDENTITY = np.uint64(IDENTITY_MASK)
_NO_IDENTITY = np.uint64(MISSING_IDENTITY)

_GOLDEN_RATIO = (1 + 5**0.5) / 2
# These pushed values are stream statistics rather than gradients. Label statistics are named by their loss.
_STATISTICS = (BASE_RATE, *(stage.name for stage in STAGES))
_OF_LABELS = "labels."


class _Sample(NamedTuple):
    """Sampled examples that await summing.

    `fids` is [ID features, n], and `dense` is [n, numeric features]. The labels and predictions are [n, labels], and
    NaN if they are missing. The weights are 0 if the job has none.
    """

    windows: I64
    fids: U64
    dense: F32
    labels: F32
    predictions: F32
    served: F32
    weights: F32


class StreamObserver:
    """Summarizes a sample of one worker's training data for the anomaly guard. Not thread-safe."""

    def __init__(
        self,
        columns: ObservedColumns,
        settings: GuardSection,
        now_s: Callable[[], float] = lambda: 0.0,
        stride: int = 1,
    ) -> None:
        """Create the observer. `now_s` is a monotonic clock, which is used to limit the sampling cost."""
        self._columns = columns
        self._stride = stride  # model.stride thins the examples, but not the rejected records
        self._window_us = round(settings.window_s * 1e6)
        # IDs can be classified as new only after they have been tracked for this long.
        self._memory_us = round(settings.warm_up_s * 1e6)
        self._now_s = now_s

        self._windows: dict[int, Observation] = {}
        # The windows that no snapshot shares, which may therefore be modified in place.
        self._changed: set[int] = set()
        # The latest event time, the time since which IDs are tracked, and the first known window. 0 means none yet.
        self._clock_us = self._since_us = self._first_window = 0
        self._waiting: list[_Sample] = []
        self._n_waiting = 0

        self._sample_budget = _MOST_SAVED
        self._sample_refill_s = 0.0
        self._window_budget = float(_MOST_WINDOWS)
        self._window_refill_s = 0.0
        self._known_ids = _KnownIds()

    def reset(self) -> None:
        """Discard all data statistics, because the stream restarts at another offset or an earlier time."""
        self._discard_windows(first=0)
        self._clock_us = 0

    def record_rejected(self, records: int) -> None:
        """Count invalid records in the current window, if it is known."""
        number = self._clock_us // self._window_us
        if records and number in self._windows:
            self._get_or_create_window(number).sums[REJECTED_COUNT] += records / self._stride

    def record_hits(self, sample: RetrievalSample) -> None:
        """Count how often the recommended items (`top`) included the event's item (`wanted`), in the current window."""
        number = self._clock_us // self._window_us
        if number in self._windows:
            hits = int(np.count_nonzero(sample.top == sample.wanted[:, None]))
            self._get_or_create_window(number).hits[:] += hits, len(sample.rows)

    def record_further_labels(self, labels: F32) -> None:
        """Add a feed's labels after the click to the current window. They are [records, labels], and NaN if absent."""
        number = self._clock_us // self._window_us
        if number not in self._windows or np.isnan(labels).all():
            return

        seen = self._get_or_create_window(number)
        first_head = len(self._columns.labels) - labels.shape[1]
        no_weights = np.zeros(len(labels))
        for head, values in enumerate(labels.T.astype(np.float64), start=first_head):
            of_numbers = self._columns.labels[head].of_numbers
            seen.labels[head] += sum_labels(values, no_weights, of_numbers=of_numbers)

    def observe(
        self,
        batch: Batch,
        predictions: F32,
        gradients: Mapping[str, F32] | None,
        slates: I64 | None = None,
    ) -> None:
        """Observe a trained batch and its predictions from before training, float32[size] or [size, labels]."""
        if not batch.size or batch.labels is None:
            return

        previous = self._clock_us // self._window_us  # 0 before the first batch
        window, windows = self._assign_windows(batch.event_ts_us)
        if window != previous:
            opened = (window - previous) if previous else 1
            if not self._can_open_windows(opened):
                # The current window would be incomplete, so observation resumes with the next one.
                self._discard_windows(first=window + 1)
        if window < self._first_window:
            return

        sums = self._get_or_create_window(window).sums
        if windows is None:
            sums[EXAMPLE_COUNT] += batch.size
        else:
            for number, examples in zip(*np.unique(windows, return_counts=True), strict=True):
                if number >= self._first_window:
                    self._get_or_create_window(int(number)).sums[EXAMPLE_COUNT] += examples

        size = self._sample_size(batch.size)
        if not size:
            return
        if gradients:
            norm = _gradient_norm(gradients)
            if norm > 0:
                log_norm = float(np.log(norm))
                sums[GRADIENT_SUMS] += (1.0, log_norm, log_norm * log_norm)

        self._waiting.append(
            _sample_batch(batch, size, self._columns, predictions, window, windows, slates)
        )
        self._n_waiting += len(self._waiting[-1].labels)
        if self._n_waiting >= _TOGETHER:
            self._flush_samples()

    def snapshot(self) -> ObservedWindows:
        """Return an immutable copy of the data statistics of the latest time windows."""
        self._flush_samples()
        self._changed.clear()
        return ObservedWindows(self._clock_us, self._first_window, dict(self._windows))

    def _assign_windows(self, event_ts_us: I64) -> tuple[int, I64 | None]:
        """Advance the clock, and return the last example's window and all examples' windows, or None if they are equal.

        A late example belongs to the window that is open when it arrives.
        """
        before_us = self._clock_us
        self._clock_us = max(self._clock_us, int(event_ts_us.max()))
        last = self._clock_us // self._window_us
        if not self._since_us:
            self._since_us = self._clock_us
        if before_us // self._window_us == last:
            return last, None
        clock = np.maximum(np.maximum.accumulate(event_ts_us), before_us)
        windows: I64 = clock // self._window_us
        return last, None if windows[0] == last else windows

    def _sample_size(self, examples: int) -> int:
        """Return how many of a batch's examples the budget allows to sample, and charge for them."""
        now_s = self._now_s()
        earned = self._sample_budget + (now_s - self._sample_refill_s) * _PER_S
        self._sample_budget = min(earned, _MOST_SAVED)
        self._sample_refill_s = now_s
        size = min(examples, max(_SAMPLED, int(self._sample_budget) // 2))
        if self._sample_budget < size + _FOR_A_BATCH:
            return 0
        self._sample_budget -= size + _FOR_A_BATCH
        return size

    def _can_open_windows(self, windows: int) -> bool:
        """Return whether the rate limit allows this many new time windows. Fast backfills exceed it."""
        now_s = self._now_s()
        earned = self._window_budget + (now_s - self._window_refill_s) * _WINDOWS_PER_S
        self._window_budget = min(earned, float(_MOST_WINDOWS))
        self._window_refill_s = now_s
        if self._window_budget < windows:
            return False
        self._window_budget -= windows
        return True

    def _discard_windows(self, first: int) -> None:
        self._windows = {}
        self._changed = set()
        self._waiting = []
        self._n_waiting = 0
        self._first_window = first

    def _get_or_create_window(self, number: int) -> Observation:
        window = self._windows.get(number)
        if window is None:
            window = self._windows[number] = Observation.empty(self._columns)
            self._first_window = self._first_window or number
            if len(self._windows) > _MOST_WINDOWS:
                del self._windows[min(self._windows)]
                self._first_window = min(self._windows)
        elif number not in self._changed:
            # Copy on write, because a snapshot may share the old arrays.
            window = self._windows[number] = window.copy()
        self._changed.add(number)
        return window

    def _flush_samples(self) -> None:
        waiting = self._waiting
        self._waiting = []
        self._n_waiting = 0
        if not waiting:
            return

        windows = np.concatenate([batch.windows for batch in waiting])
        fids = np.concatenate([batch.fids for batch in waiting], axis=1)
        dense = np.concatenate([batch.dense for batch in waiting])
        labels = np.concatenate([batch.labels for batch in waiting]).astype(np.float64)
        predictions = np.concatenate([batch.predictions for batch in waiting]).astype(np.float64)
        served = np.concatenate([batch.served for batch in waiting]).astype(np.float64)
        weights = np.concatenate([batch.weights for batch in waiting]).astype(np.float64)

        is_new = self._known_ids.record(fids)
        knows_usual_ids = self._clock_us - self._since_us >= self._memory_us
        is_one_window = windows[0] == windows[-1]  # they ascend, as the clock does
        numbers = windows[:1] if is_one_window else np.unique(windows)
        for number in numbers.tolist():
            if number not in self._windows:
                continue
            rows = slice(None) if is_one_window else np.flatnonzero(windows == number)
            seen = self._get_or_create_window(number)
            self._count_labels(seen, labels[rows], predictions[rows], served[rows], weights[rows])
            positive = (labels[rows, 0] > 0.5) & (not self._columns.labels[0].of_numbers)
            self._count_features(seen, fids[:, rows], dense[rows], positive)
            if knows_usual_ids:
                # For each ID column, `unseen` counts the IDs that were looked up, and those that were new.
                seen.unseen[:, 0] += fids[:, rows].shape[1]
                seen.unseen[:, 1] += is_new[:, rows].sum(axis=1)

    def _count_labels(
        self, seen: Observation, labels: F64, predictions: F64, served: F64, weights: F64
    ) -> None:
        """Add sampled examples to a window's sums of each label. _Sample describes the arguments."""
        seen.sums[SAMPLE_COUNT] += len(labels)
        for head, values in enumerate(labels.T):
            of_numbers = self._columns.labels[head].of_numbers
            seen.labels[head] += sum_labels(values, weights, of_numbers=of_numbers)
            seen.scores[head] += sum_scores(values, predictions[:, head], of_numbers=of_numbers)
            seen.served[head] += sum_scores(values, served[:, head], of_numbers=of_numbers)

    def _count_features(self, seen: Observation, fids: U64, dense: F32, positive: Bool) -> None:
        """Count the examples by column, value bucket and label, and add to the moments of the numeric columns."""
        buckets = ((fids * _BUCKET_FACTOR) >> _BUCKET_SHIFT).astype(np.int64)
        buckets[(fids & _IDENTITY) == _NO_IDENTITY] = MISSING

        if dense.shape[1]:
            scaled = np.arcsinh(dense.T.astype(np.float64))
            is_present = np.isfinite(scaled)
            scaled[~is_present] = 0.0
            places = np.clip(scaled * _PER_UNIT + _MIDDLE, 0, MISSING - 1).astype(np.int64)
            buckets = np.concatenate([buckets, np.where(is_present, places, MISSING)])
            seen.moments[:, 0] += is_present.sum(axis=1)
            seen.moments[:, 1] += scaled.sum(axis=1)
            seen.moments[:, 2] += np.einsum("ij,ij->i", scaled, scaled)

        # `buckets` is [column, example]. A cell is the flat index of seen.values[column, bucket, label].
        cells = (np.arange(len(buckets))[:, None] * BUCKETS + buckets) * 2 + positive
        seen.values.reshape(-1)[:] += np.bincount(cells.reshape(-1), minlength=seen.values.size)


class _KnownIds:
    """An approximate set of recently seen IDs, kept in two rotating hash bitmaps of a million entries.

    An ID is known if either bitmap has it. Once `_new` is about a quarter full, it replaces `_old`, and starts empty.
    `_places` is scratch space for record().
    """

    def __init__(self) -> None:
        self._new: Bool = np.zeros(1 << 20, np.bool_)
        self._old = self._new.copy()
        self._places: I32 = np.zeros(len(self._new), np.int32)
        self._marked_count = 0

    def record(self, fids: U64) -> Bool:
        """Mark feature IDs as seen, and return a mask of those that were new."""
        entries = ((fids * _ENTRY_FACTOR) >> _ENTRY_SHIFT).astype(np.int64)
        is_marked = self._new[entries]
        places = np.arange(entries.size, dtype=np.int32).reshape(entries.shape)
        self._places[entries] = places
        # An ID that occurs several times is new only once: at the occurrence whose place the assignment kept.
        is_new: Bool = ~(is_marked | self._old[entries]) & (self._places[entries] == places)

        self._new[entries] = True
        self._marked_count += entries.size - int(np.count_nonzero(is_marked))
        if self._marked_count > len(self._new) // 4:
            self._old = self._new
            self._new = np.zeros_like(self._old)
            self._marked_count = 0
        return is_new


def _sample_batch(
    batch: Batch,
    most: int,
    columns: ObservedColumns,
    predictions: F32,
    window: int,
    windows: I64 | None,
    slates: I64 | None,
) -> _Sample:
    """Return an evenly spread sample of a batch. `window` applies to all examples if `windows` is None."""
    stride = -(-batch.size // most)  # rounded up, so the sample has at most `most` examples
    # A fixed stride would sample the same few positions of every slate. Each row is therefore shifted within
    # its stride by the fractional part of a multiple of the golden ratio. Those parts spread evenly over [0, 1).
    starts = np.arange(0, batch.size, stride)
    jitter = np.arange(len(starts)) * _GOLDEN_RATIO % 1.0 * np.minimum(stride, batch.size - starts)
    rows = starts + jitter.astype(np.int64)

    heads = predictions.size // batch.size

    def sample_labels(values: F32 | None, *, are_predictions: bool = True) -> F32:
        """Return the sampled rows of [size] or [size, labels] values as [rows, labels]. None gives NaN."""
        sampled = np.full((len(rows), heads), np.nan, np.float32)
        if values is None:
            return sampled
        for head, column in enumerate(values.reshape(batch.size, -1).T):
            # For a ranked label, only the order within each slate is meaningful.
            if are_predictions and columns.labels[head].order_metric and slates is not None:
                sampled[:, head] = slate_ranks(column, slates)[rows]
            else:
                sampled[:, head] = column[rows]
        return sampled

    fids = [_first_fids(column, rows) for column in batch.columns.values()]
    n = len(rows)
    return _Sample(
        windows=np.full(n, window) if windows is None else windows[rows],
        fids=np.concatenate(fids).reshape(len(fids), n) if fids else np.empty((0, n), np.uint64),
        dense=batch.dense[rows] if columns.inputs is None else batch.dense[rows][:, columns.inputs],
        labels=sample_labels(batch.labels, are_predictions=False),
        predictions=sample_labels(predictions),
        served=sample_labels(batch.served),
        weights=np.zeros(n, np.float32) if batch.weights is None else batch.weights[rows],
    )


def _first_fids(column: FidColumn, rows: I64) -> U64:
    """Return each sampled example's first feature ID, or the ID for a missing value."""
    if column.offsets is None:
        return column.fids[rows]
    begins = column.offsets[:-1][rows]
    ends = column.offsets[1:][rows]
    if not len(column.fids):
        return np.full(len(begins), _NO_IDENTITY)
    # An empty list at the end begins beyond the array, so clip the index. The result of any empty list is replaced.
    firsts = column.fids[np.minimum(begins, len(column.fids) - 1)]
    return np.where(begins < ends, firsts, _NO_IDENTITY)


def _gradient_norm(gradients: Mapping[str, F32]) -> float:
    """Return the norm of a push's dense gradients, without the pushed values that are statistics, buffers or settings."""
    squares = (
        sum_of_squares(gradient)
        for name, gradient in gradients.items()
        if name.partition(":")[0] not in _STATISTICS
        and not name.startswith((_OF_LABELS, BUFFER, BATCH_SHARE, STEP_SCALES, WARM_UP.name))
    )
    return float(np.sqrt(sum(squares)))
