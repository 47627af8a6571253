"""A background sender of one stream's records, in order and one request at a time."""

from __future__ import annotations

import logging
import random
import threading
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import grpc
import pyarrow as pa

from trilith.base.stopwatch import Stopwatch
from trilith.ingest import events_pb2 as pb
from trilith.ingest.arrow import concat_batches, serialize, split_batch
from trilith.ingest.errors import AppendError, RecordsError
from trilith.ingest.events_service.connection import FINAL, failure_reason, retry_delay_s
from trilith.ingest.events_service.payload import dicts_to_batch

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.clock import Clock

    Item = dict[str, Any] | pa.RecordBatch
    # Sends a request with a timeout in seconds. Raises grpc.RpcError.
    Send = Callable[[pb.AppendRequest, float], pb.AppendResponse]

logger = logging.getLogger(__name__)

# Each of the service's warnings is logged once, up to this many.
_MOST_WARNINGS = 100

# gRPC's error for an oversized message contains this text. A retry of that message cannot succeed.
_TOO_LARGE = "larger than max"
# The timeout of one attempt. A slower server is presumed gone, and a new connection may work.
_ATTEMPT_S = 10.0
_FIRST_PAUSE_S = 0.02
_LONGEST_PAUSE_S = 1.0
# The maximum size of a request, unless it holds a single record.
_MOST_BYTES = 4 << 20
# A request costs milliseconds of CPU time on both sides, however few records it has. After sending single
# records, the sender therefore gathers more for this long per record sent, up to a limit (docs/design/joiner.md#throughput).
_GATHER_PER_RECORD_S = 0.02
_LONGEST_GATHER_S = 0.1


@dataclass(frozen=True, slots=True)
class SenderSettings:
    """The queue limits and retry timeout of an events client.

    max_waiting: The number of unacknowledged records at which append() blocks.
    max_batch: The maximum number of records per request.
    timeout_s: How long a request is retried, excluding pauses of this process. It exceeds typical pauses.
    is_screened: Whether the service leaves out records that the job cannot use. The job's own records, such as
        impressions, are not screened; the joiner counts the unusable ones.
    """

    max_waiting: int = 100_000
    max_batch: int = 8_192
    timeout_s: float = 180.0
    is_screened: bool = True


class _Failure(NamedTuple):
    """The reason why a request was abandoned. If `is_rejection`, none of its records were stored."""

    reason: str
    is_rejection: bool = False


class Sender:
    """A queue whose thread sends records to one stream. Thread-safe.

    Each request has the producer's next sequence number, and keeps it on retries. An abandoned request may or
    may not have been stored, so the next request uses a new producer.

    `_changed` guards the queue, the counts and `_failure_reason`. Only the sender's thread uses `_producer`,
    `_sequence` and `_warnings`. An item of the queue is a single record, as a dict, or a record batch.
    """

    def __init__(
        self,
        stream: str,
        send: Send,
        settings: SenderSettings,
        clock: Clock,
        new_id: Callable[[], str],
    ) -> None:
        """Start the sender thread. `new_id` returns a unique producer name on each call."""
        self._stream = stream
        self._send = send
        self._settings = settings
        self._clock = clock
        self._new_id = new_id
        self._producer = new_id()
        self._sequence = 0

        self._changed = threading.Condition()
        self._queue: deque[Item] = deque()
        # The total records queued, the total sent or abandoned, and the lost ones that no error has reported yet.
        self._queued_count = self._done_count = self._lost_count = 0
        self._failure_reason = ""
        # The warnings already logged. The empty string, which means no warning, is listed so that it is never logged.
        self._warnings = {""}
        self._stopped = threading.Event()
        # Set if the queued records must be sent without gathering more.
        self._is_urgent = threading.Event()

        self._thread = threading.Thread(target=self._run, name=f"append {stream}", daemon=True)
        self._thread.start()

    def put(self, items: Sequence[Item]) -> None:
        """Queue records or record batches.

        Raises AppendError if earlier records were lost or the queue stays full until the timeout.
        """
        count = sum(map(_record_count, items))
        with self._changed:
            has_room = self._has_capacity() or self._changed.wait_for(
                lambda: self._lost_count or self._has_capacity(), self._settings.timeout_s
            )
            self._raise_if_records_lost()
            if not has_room:
                raise AppendError(
                    self._stream,
                    count,
                    "the send queue stayed full until the timeout; check that the events service is "
                    "keeping up",
                )

            self._queue.extend(items)
            self._queued_count += count
            if len(self._queue) >= self._settings.max_batch or not self._has_capacity():
                self._is_urgent.set()
            self._changed.notify_all()

    def _has_capacity(self) -> bool:
        return self._queued_count - self._done_count < self._settings.max_waiting

    def flush(self, end_s: float) -> None:
        """Wait until all queued records are durable. Raises AppendError at the monotonic time `end_s`."""
        with self._changed:
            target = self._queued_count
            self._is_urgent.set()
            is_done = self._changed.wait_for(
                lambda: self._done_count >= target, max(0.0, end_s - self._clock.monotonic_s())
            )
            self._raise_if_records_lost()
            if not is_done:
                raise AppendError(
                    self._stream,
                    target - self._done_count,
                    "flush timed out while the records are still being sent; flush again to keep "
                    "waiting",
                )

    def close(self) -> None:
        """Stop sending. Unsent records are lost."""
        self._stopped.set()
        with self._changed:
            self._is_urgent.set()
            self._changed.notify_all()

    def _raise_if_records_lost(self) -> None:
        if self._lost_count:
            error = AppendError(self._stream, self._lost_count, self._failure_reason)
            self._lost_count = 0
            raise error

    def _run(self) -> None:
        while not self._stopped.is_set():
            with self._changed:
                self._changed.wait_for(lambda: self._queue or self._stopped.is_set())
                items = self._dequeue_batch()
                is_drained = not self._queue
                if is_drained and not self._stopped.is_set():
                    self._is_urgent.clear()

            try:
                lost, why = self._send_items(items)
            except Exception as error:
                logger.exception("records for stream %s were lost", self._stream)
                lost = sum(map(_record_count, items))
                why = f"{type(error).__name__}: {error}"

            with self._changed:
                self._done_count += sum(map(_record_count, items))
                self._lost_count += lost
                self._failure_reason = why or self._failure_reason
                self._changed.notify_all()

            # After single records, let more of them gather, unless a flush or a full queue cuts the wait short.
            if is_drained and items and isinstance(items[0], dict):
                self._is_urgent.wait(min(len(items) * _GATHER_PER_RECORD_S, _LONGEST_GATHER_S))

    def _dequeue_batch(self) -> list[Item]:
        """Dequeue as many compatible items as fit in one request, since each request takes milliseconds."""
        items = [self._queue.popleft()] if self._queue else []
        count = sum(map(_record_count, items))
        size_bytes = sum(map(_item_bytes, items))
        while self._queue and _can_batch_together(items[0], self._queue[0]):
            count += _record_count(self._queue[0])
            size_bytes += _item_bytes(self._queue[0])
            if count > self._settings.max_batch or size_bytes > _MOST_BYTES // 2:
                break
            items.append(self._queue.popleft())
        return items

    def _send_items(self, items: Sequence[Item]) -> tuple[int, str]:
        """Send the items, which are all dicts or all batches. Return how many records were lost, and why."""
        if not items:
            return 0, ""
        batches = [item for item in items if isinstance(item, pa.RecordBatch)]
        try:
            records = (
                concat_batches(batches)
                if batches
                else dicts_to_batch([item for item in items if isinstance(item, dict)])
            )
        except RecordsError as error:
            return len(items), str(error)

        lost = 0
        why = ""
        for part in split_batch(records, _MOST_BYTES):
            outcome = self._send_append_request(part)
            if isinstance(outcome, pb.AppendResponse):
                if outcome.skipped:  # the service has dropped these records as unusable
                    lost += outcome.skipped
                    why = outcome.warning
                elif outcome.warning not in self._warnings and len(self._warnings) < _MOST_WARNINGS:
                    self._warnings.add(outcome.warning)
                    logger.warning("stream %s: %s", self._stream, outcome.warning)
                continue

            self._producer = self._new_id()
            self._sequence = 0
            is_only_part = part.num_rows == records.num_rows
            if outcome.is_rejection and is_only_part and len(batches) > 1:
                # None of the records were stored, and each batch may be accepted on its own.
                results = [self._send_items([batch]) for batch in batches]
                # max() picks a non-empty reason, if there is one.
                return sum(count for count, _ in results), max(reason for _, reason in results)
            lost += part.num_rows
            why = outcome.reason
        return lost, why

    def _send_append_request(self, records: pa.RecordBatch) -> pb.AppendResponse | _Failure:
        """Send one request, and retry it with the same sequence number until it succeeds or is abandoned."""
        # A request mixes the records of many calls, so an unusable one must not fail the others.
        is_screened = self._settings.is_screened
        on_unusable = pb.AppendRequest.SKIP if is_screened else pb.AppendRequest.APPEND
        self._sequence += 1
        request = pb.AppendRequest(
            stream=self._stream,
            producer=self._producer,
            sequence=self._sequence,
            arrow=serialize(records),
            on_unusable=on_unusable,
        )

        # A gap between two readings counts as at most `longest_s`, so a pause of this process causes no timeout.
        stopwatch = Stopwatch(self._clock, longest_s=_ATTEMPT_S + _LONGEST_PAUSE_S)
        backoff_s = _FIRST_PAUSE_S
        last_reason = None
        is_first = True
        while not self._stopped.is_set():
            left_s = self._settings.timeout_s - stopwatch.elapsed_s()
            try:
                return self._send(request, min(max(left_s, 0.0), _ATTEMPT_S))
            except grpc.RpcError as error:
                left_s = self._settings.timeout_s - stopwatch.elapsed_s()
                call: Any = error
                reason = failure_reason(call)
                if last_reason is not None and call.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                    # Keep the earlier reason, because this attempt may have been too short to find the cause.
                    reason = last_reason
                last_reason = reason
                if call.code() in FINAL or _TOO_LARGE in reason:
                    # If this was a retry, an earlier attempt may have stored the records.
                    return _Failure(reason, is_rejection=is_first)

                is_first = False
                pause_s = max(retry_delay_s(call), random.SystemRandom().uniform(0, backoff_s))
                if pause_s >= left_s:
                    return _Failure(f"{reason}; retried for {self._settings.timeout_s:g} s")
                backoff_s = min(2 * backoff_s, _LONGEST_PAUSE_S)
                self._stopped.wait(pause_s)
            except ValueError:  # the channel was closed
                break
        return _Failure("the client was closed")


def _record_count(item: Item) -> int:
    return item.num_rows if isinstance(item, pa.RecordBatch) else 1


def _item_bytes(item: Item) -> int:
    return item.nbytes if isinstance(item, pa.RecordBatch) else 0


def _can_batch_together(first: Item, other: Item) -> bool:
    if isinstance(first, pa.RecordBatch) and isinstance(other, pa.RecordBatch):
        return first.schema.equals(other.schema, check_metadata=True)
    return isinstance(first, dict) and isinstance(other, dict)
