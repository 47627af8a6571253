"""Report to a server, in background batches, which of its responses the client used (see serving.receipts)."""

from __future__ import annotations

import threading
import uuid
from collections import deque
from itertools import count
from typing import TYPE_CHECKING, Any

import grpc

from trilith.serving import predict_pb2 as pb
from trilith.serving import predict_pb2_grpc as pb_grpc
from trilith.serving.receipts import RECEIPT_PAUSE_S

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.base.rpc.tokens import ClientToken

# The timeout of one report.
_CALL_S = 1.0
# A server that was paused for this long still learns which of the requests in its queue were abandoned.
_RETRY_S = 180.0
# The most receipts that are queued, beyond which the oldest are dropped, and the most in one report.
_MOST_WAITING = 100_000
_BATCH = 5_000


class ReceiptSender:
    """A thread-safe background sender of receipts, which tell one server whether its responses were used.

    If the server logs no impressions, it needs no receipts and none are sent.
    """

    def __init__(self, channel: grpc.Channel, token: ClientToken, clock: Clock) -> None:
        stub: Any = pb_grpc.ReceiptsStub(channel)
        self._report = stub.Report
        self._token = token
        self._clock = clock
        self._pause_s = RECEIPT_PAUSE_S
        self._prefix = uuid.uuid4().hex
        self._numbers = count()
        # There are two signs that the server logs impressions: its responses have request IDs, and its replies to reports
        # say so. Both are assumed until the server shows otherwise. Any thread may set them, and the last write wins.
        self._has_request_ids = True
        self._accepts_receipts = True
        # Each entry is a receipt, and whether its response was used. Only the sending thread pops entries.
        self._queue: deque[tuple[str, bool]] = deque(maxlen=_MOST_WAITING)
        self._added = threading.Event()
        self._closed = threading.Event()
        self._start_lock = threading.Lock()
        self._thread: threading.Thread | None = None

    def new_receipt(self) -> str | None:
        """Return a new ID for reporting whether a response was used, or None if the server needs no reports."""
        if self._has_request_ids and self._accepts_receipts:
            return f"{self._prefix}{next(self._numbers):x}"
        return None

    def record_response(self, request_id: str) -> None:
        """Note whether the server logs impressions, which it does only if its responses carry a request ID."""
        self._has_request_ids = bool(request_id)

    def record_reconnect(self) -> None:
        """Forget what is known about the server: it may have restarted with other settings."""
        self._has_request_ids = self._accepts_receipts = True

    def send(self, receipt: str, *, used: bool) -> None:
        """Queue a report of whether a response was used. Does not block."""
        if not self._has_request_ids:
            return
        self._queue.append((receipt, used))
        if not self._added.is_set():  # set() takes a lock, which most calls can avoid
            self._added.set()

        if self._thread is None:
            with self._start_lock:
                if self._thread is None:
                    thread = threading.Thread(target=self._send_loop, name="receipts", daemon=True)
                    thread.start()
                    self._thread = thread

    def close(self) -> None:
        """Send the queued receipts, waiting a second at most, and stop."""
        self._closed.set()
        self._added.set()
        if self._thread is not None:
            self._thread.join(_CALL_S)

    def _send_loop(self) -> None:
        while self._queue or not self._closed.is_set():
            self._added.wait()
            self._added.clear()
            while self._queue:
                size = min(len(self._queue), _BATCH)
                self._send_batch([self._queue.popleft() for _ in range(size)])
                # Pause to let receipts accumulate, unless a full batch suggests a backlog.
                if size < _BATCH:
                    self._closed.wait(self._pause_s)

    def _send_batch(self, batch: list[tuple[str, bool]]) -> None:
        """Send one report, and retry for up to _RETRY_S. After that, the batch is dropped."""
        request = pb.ReportRequest(
            used=[receipt for receipt, used in batch if used],
            unused=[receipt for receipt, used in batch if not used],
        )

        until_s = self._clock.monotonic_s() + _RETRY_S
        while self._clock.monotonic_s() < until_s:
            # After close(), a batch gets one more attempt.
            is_last = self._closed.is_set()
            try:
                response = self._report(request, timeout=_CALL_S, metadata=self._token.metadata)
            except ValueError:  # gRPC raises this for a closed channel
                return
            except grpc.RpcError as error:
                call: Any = error
                if call.code() is grpc.StatusCode.UNIMPLEMENTED:
                    self._accepts_receipts = False
                    return
            else:
                self._accepts_receipts = response.writes_impressions
                self._pause_s = min(max(response.pause_ms / 1e3, RECEIPT_PAUSE_S), _CALL_S)
                return

            if is_last:
                return
            self._closed.wait(RECEIPT_PAUSE_S)
