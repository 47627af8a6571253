"""Impression logging: the items shown, with their features as the model saw them, to be joined with actions.

The server must log the features at prediction time, because counts and prices can change afterward.

A response goes straight to the writer's queue, unless its client has announced a *receipt*: a later report of whether
it used the response. Such a response is held until the receipt arrives. If none arrives in time, it is logged anyway.

Request threads add to the queue, and one writer thread empties it. The writer works in rounds, to batch its writes. It
waits for work, and then until `_write_at_s`, but at least _GATHER_S. It then writes all that is queued, and schedules
the next round `_interval_s` later. Only the writer changes these two times, `_is_failing`, `_failed_s` and
`_first_sizes`. Request threads read some of them without a lock, for a hint or a metric's label.
"""

from __future__ import annotations

import logging
import threading
import uuid
from collections import deque
from dataclasses import dataclass
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

import numpy as np
import xxhash

from trilith.base.clock import SystemClock
from trilith.base.errors import PartlyWrittenError, TrilithError
from trilith.base.stopwatch import Stopwatch
from trilith.model.columns.arrow import oversized_rows
from trilith.model.features.slates import LEAST_MEAN_SIZE
from trilith.serving.errors import TooLateError
from trilith.serving.receipts import LONGEST_RECEIPT, RECEIPT_KEY, RECEIPT_PAUSE_S, AwaitedReceipts
from trilith.serving.server.impression_records import LoggedResponse, build_impressions
from trilith.serving.server.request_counts import INVALID, QUEUE_FULL, TOO_LARGE, WRITE_FAILED

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    import pyarrow as pa

    from trilith.base.clock import Clock
    from trilith.serving.config import ImpressionSettings
    from trilith.serving.prediction import Prediction, ServedFeatures
    from trilith.serving.server.caller import Caller
    from trilith.serving.server.impression_records import LoggedQuery
    from trilith.serving.server.metrics import ServingMetrics


logger = logging.getLogger(__name__)

# The number of first requests whose sizes are compared with the slates that the job inferred.
_CHECKED_REQUESTS = 200
# Limits on queued requests and the bytes of their records. The excess is dropped and counted. The shared
# context is written with every candidate.
_MOST_WAITING = 20_000
_MOST_BYTES = 256 << 20
# The size limit for one candidate with its context. The joiner and workers hold thousands at once.
_LONGEST_BYTES = 256 << 10
# The largest number of requests that are written in one batch.
_BATCH_REQUESTS = 2_000
# The shortest wait for a batch to fill.
_GATHER_S = 0.02
# The bytes at which a batch ends early. A backlog of wide requests would exceed the log's limit for one append.
_BATCH_BYTES = 16 << 20
# A batch of this many requests halves the next wait. Larger batches save little, and hold up requests.
_BUSY_REQUESTS = 64
# How long shutdown waits for queued impressions.
_CLOSE_S = 5.0
# How often responses that wait for a receipt are checked for their timeout.
_POLL_S = 0.25
# A write that the disk rejects is repeated at this interval, for as long as clients retry their events.
_AGAIN_S = 0.5
_RETRY_S = 180.0
# A failed write is logged unless another failed within this time.
_QUIET_S = 600.0


@dataclass(frozen=True, slots=True)
class ImpressionSink:
    """The destination of impressions. append() writes records and may block.

    It is called again after an error that has an `errno`, which is a fault of the disk. Other errors are final.
    """

    settings: ImpressionSettings
    append: Callable[[pa.RecordBatch], None]


class ImpressionLog:
    """A thread-safe impression logger that writes in the background, so requests only enqueue a reference.

    The impressions of a response that the client did not use are discarded (serving.receipts).
    """

    def __init__(
        self,
        sink: ImpressionSink,
        metrics: ServingMetrics,
        clock: Clock | None = None,
        gather_s: float = 0.0,
    ) -> None:
        """Start the writer thread, which writes a lone request at once, and otherwise every `gather_s`."""
        self._gather_s = gather_s
        self._interval_s = gather_s
        self._write_at_s = float("-inf")
        self._settings = sink.settings
        self._append = sink.append
        self._metrics = metrics

        self._queue: deque[LoggedResponse] = deque()
        self._awaited_receipts = AwaitedReceipts[LoggedResponse]()
        self._clock = clock or SystemClock()
        # Receipts time out by this stopwatch, which excludes pauses of this process. A process that was paused has
        # not yet read the receipts that arrived during the pause.
        self._stopwatch = Stopwatch(self._clock)

        # Whether the last write failed, and when a write last failed.
        self._is_failing = False
        self._failed_s = float("-inf")
        # The lock guards `_awaited_receipts` and `_bytes`, the size of all held and queued responses. Only the writer
        # thread removes from `_queue`, so it needs no lock for that.
        self._count_lock = threading.Lock()
        self._bytes = 0
        # The candidate counts of the first requests.
        self._first_sizes: list[int] = []

        self._has_work = threading.Event()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._writer_loop, name="impressions", daemon=True)
        self._thread.start()

    def enqueue(
        self,
        query: LoggedQuery,
        prediction: Prediction,
        request_id: str,
        caller: Caller,
        *,
        will_report: bool = False,
        more: Mapping[str, Any] = MappingProxyType({}),
        others: Iterable[ServedFeatures] = (),
    ) -> str:
        """Queue a response's shown candidates for logging, subject to sampling, and return the request ID.

        will_report: Log all candidates, because the client will report which of them it showed.
        more: Further columns, each with a value for each candidate. NaN is missing, and a matrix is packed.
        others: The features that the other served models would have filled in. Read only for sampled requests.
        Raises TooLateError if the client has stopped waiting, so that no response is sent without being
        logged.
        """
        request_id = request_id or uuid.uuid4().hex
        if not self._is_in_sample(request_id):
            return request_id

        shown = self._shown_count(query, prediction)
        left_s = caller.time_remaining()
        if not caller.is_active() or (left_s is not None and left_s <= 0):
            self._metrics.impressions_unused.inc(shown)
            raise TooLateError

        receipt = _receipt_id(caller)
        # Estimate the records' size. `candidate_bytes` covers all candidates, and each record repeats the context.
        context_bytes, candidate_bytes = query.sizes()
        known = tuple(others)
        if prediction.known is not None:
            known += (prediction.known,)
        # Arrays count, but the short lists in `more` do not.
        candidate_bytes += sum(getattr(value, "nbytes", 0) for value in (*known, *more.values()))
        context_bytes += len(request_id)
        records = query.size if will_report else shown
        size = candidate_bytes + context_bytes * records
        record_bytes = candidate_bytes // query.size + context_bytes
        if record_bytes > _LONGEST_BYTES or size > _MOST_BYTES:
            self._metrics.observe_drop(TOO_LARGE, records)
            return request_id

        with self._count_lock:
            is_full = len(self._queue) + len(self._awaited_receipts) >= _MOST_WAITING
            is_full |= self._bytes + size > _MOST_BYTES
            if not is_full:
                self._bytes += size
                response = LoggedResponse(
                    request_id, query, prediction, size, will_report, more, known, records
                )
                if receipt is None:
                    self._queue.append(response)
                else:
                    # hold() returns this response if it was already reported as unused, or an earlier response
                    # with the same receipt.
                    now_s = self._stopwatch.elapsed_s()
                    self._discard_unused(self._awaited_receipts.hold(receipt, response, now_s))

        if is_full:
            self._metrics.observe_drop(WRITE_FAILED if self._is_failing else QUEUE_FULL, records)
            return request_id
        if not self._has_work.is_set():
            self._has_work.set()
        return request_id

    def apply_receipts(self, used: Iterable[str], unused: Iterable[str]) -> float:
        """Write the impressions of the responses that a client used, and discard the others.

        Return the seconds after which the client's next receipts would arrive just before a write.
        """
        for receipt in used:
            with self._count_lock:
                self._queue.extend(self._awaited_receipts.take(receipt, used=True))
        for receipt in unused:
            with self._count_lock:
                self._discard_unused(self._awaited_receipts.take(receipt, used=False))

        self._has_work.set()
        # Aim at _GATHER_S before the next write. A client pauses for at least RECEIPT_PAUSE_S.
        left_s = max(self._write_at_s - self._clock.monotonic_s(), 0.0) - _GATHER_S
        if left_s > RECEIPT_PAUSE_S:
            return left_s
        # The next write is too close, so aim at the one after it.
        return max(left_s + self._interval_s, 0.0)

    def close(self) -> None:
        """Flush queued impressions for up to a few seconds, then stop. Idempotent."""
        self._closed.set()
        self._has_work.set()
        self._thread.join(_CLOSE_S)
        if self._thread.is_alive() or self._is_failing:
            logger.warning("the server stops although its last impressions are not written")

    def _is_in_sample(self, request_id: str) -> bool:
        share = self._settings.sample
        return share >= 1.0 or xxhash.xxh3_64_intdigest(request_id.encode()) < share * 2.0**64

    def _shown_count(self, query: LoggedQuery, prediction: Prediction) -> int:
        if prediction.slate is not None:
            return len(prediction.slate.candidates)
        return min(query.size, self._settings.top or query.size)

    def _discard_unused(self, unused: Iterable[LoggedResponse]) -> None:
        """Drop responses that the client did not use, and count them in the metrics. Requires the lock."""
        for response in unused:
            self._bytes -= response.size
            self._metrics.impressions_unused.inc(
                self._shown_count(response.query, response.prediction)
            )

    def _release_overdue_responses(self) -> None:
        """Queue held responses without their receipts, oldest first.

        This continues while a receipt is overdue, the log is more than half full, or the log is closed.
        """
        with self._count_lock:
            held = self._awaited_receipts
            now_s = self._stopwatch.elapsed_s()
            excess_bytes = self._bytes - _MOST_BYTES // 2
            while held and (
                held.is_overdue(now_s)
                or len(held) > _MOST_WAITING // 2
                or excess_bytes > 0
                or self._closed.is_set()
            ):
                response = held.take_oldest()
                excess_bytes -= response.size
                self._queue.append(response)
                self._metrics.impressions_unconfirmed.inc(
                    self._shown_count(response.query, response.prediction)
                )

    def _writer_loop(self) -> None:
        while self._queue or self._awaited_receipts or not self._closed.is_set():
            if not self._queue:
                self._has_work.wait(_POLL_S if self._awaited_receipts else None)
            self._closed.wait(max(self._write_at_s - self._clock.monotonic_s(), _GATHER_S))
            self._has_work.clear()
            self._release_overdue_responses()

            queued = len(self._queue)
            if queued:
                self._interval_s = self._gather_s / (2 if queued >= _BUSY_REQUESTS else 1)
                self._write_at_s = self._clock.monotonic_s() + self._interval_s
            while queued:
                queued -= self._write_next_batch(min(queued, _BATCH_REQUESTS))

    def _write_next_batch(self, max_responses: int) -> int:
        """Write the oldest queued responses, and return their number."""
        responses: list[LoggedResponse] = []
        n_bytes = 0
        while len(responses) < max_responses and n_bytes < _BATCH_BYTES:
            responses.append(self._queue.popleft())
            n_bytes += responses[-1].size

        self._write_all(responses)
        with self._count_lock:
            self._bytes -= n_bytes
        return len(responses)

    def _write_all(self, responses: Sequence[LoggedResponse]) -> None:
        """Write the responses' impressions. Errors are logged and counted, but not raised."""
        unwritten = sum(response.records for response in responses)
        # enqueue() has limited only the average size of a response's records.
        may_have_oversized = any(response.size > _LONGEST_BYTES for response in responses)
        try:
            self._check_slate_sizes(responses)
            for records in build_impressions(responses, self._settings):
                kept = self._drop_oversized(records) if may_have_oversized else records
                if kept.num_rows:
                    self._write_with_retries(kept)
                unwritten -= records.num_rows
        except Exception:
            # One bad request must not stop later impressions from being written.
            logger.exception("cannot build %d impressions; dropping them", unwritten)
            self._metrics.observe_drop(INVALID, unwritten)

    def _drop_oversized(self, records: pa.RecordBatch) -> pa.RecordBatch:
        """Return the records that are within the size limit, and count the others."""
        rows = oversized_rows(records, _LONGEST_BYTES)
        if not rows:
            return records

        self._metrics.observe_drop(TOO_LARGE, len(rows))
        is_kept: Any = np.isin(np.arange(records.num_rows), rows, invert=True)
        return records.filter(is_kept)

    def _check_slate_sizes(self, responses: Sequence[LoggedResponse]) -> None:
        """Warn once if the sizes of the first requests contradict the model's statistics."""
        served = responses[0].prediction.known
        if served is None or not self._settings.infers_slates:
            return
        statistics = served.spec.statistics
        sizes = self._first_sizes
        if statistics is None or len(sizes) >= _CHECKED_REQUESTS:
            return

        sizes += [response.query.size for response in responses]
        has_slates = np.mean(sizes) >= LEAST_MEAN_SIZE
        if len(sizes) >= _CHECKED_REQUESTS and has_slates != statistics.has_slate_statistics:
            logger.warning(
                "requests have several candidates, but the statistics do not compare them; set slates.items"
                if has_slates
                else "most requests have one candidate, but the statistics are for slates; set slates: off"
            )

    def _write_with_retries(self, records: pa.RecordBatch) -> None:
        """Write records, and retry while the disk fails. Later requests wait in the queue meanwhile."""
        until_s = self._clock.monotonic_s() + _RETRY_S
        while True:
            try:
                self._append(records)
            except Exception as error:  # noqa: BLE001  # it is logged and counted
                now_s = self._clock.monotonic_s()
                if now_s >= self._failed_s + _QUIET_S:
                    _log_failure(error)
                self._is_failing = True
                self._failed_s = now_s

                is_disk_fault = hasattr(error, "errno")
                if not is_disk_fault or now_s >= until_s or self._closed.is_set():
                    lost = error.rejected if isinstance(error, PartlyWrittenError) else len(records)
                    self._metrics.observe_drop(WRITE_FAILED, lost)
                    self._metrics.impressions.inc(len(records) - lost)
                    return
                self._closed.wait(_AGAIN_S)
            else:
                self._is_failing = False
                self._metrics.impressions.inc(records.num_rows)
                return


def _log_failure(error: Exception) -> None:
    message = "cannot write impressions: %s. The job's status counts any that are lost"
    is_expected = isinstance(error, OSError | TrilithError)
    logger.error(message, error, exc_info=None if is_expected else error)


def _receipt_id(caller: Caller) -> str | None:
    """Return the ID that a gRPC client will send later to confirm that it used the response, if any."""
    # An HTTP call has no such method, and the default tuple() gives it empty metadata.
    metadata: Any = getattr(caller, "invocation_metadata", tuple)()
    receipt: str = next((value for key, value in metadata if key == RECEIPT_KEY), "")
    return receipt if 0 < len(receipt) <= LONGEST_RECEIPT else None
