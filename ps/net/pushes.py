"""Send pushes to one shard in order, over a single bidirectional gRPC stream.

Separate calls could run in any order on the server's threads, and a push that overtook another would leave a
gap in the offsets.
"""

from __future__ import annotations

import threading
from collections import deque
from concurrent.futures import Future
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

import grpc

from trilith.base.errors import CorruptMessageError, PsError
from trilith.ps.net.messages import read_receipt_response

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.clock import Clock
    from trilith.ps.messages import PushReceipt


class PendingPush:
    """An in-flight push."""

    def __init__(self, stream: PushStream, receipt: Future[PushReceipt], deadline_s: float) -> None:
        self._stream = stream
        self._receipt = receipt
        self._deadline_s = deadline_s

    def result(self) -> PushReceipt:
        """Wait for the shard to acknowledge the push. Raises the shard's error, or ShardUnavailableError."""
        return self._stream.wait_for(self._receipt, self._deadline_s)


class PushStream:
    """A thread-safe stream of gradient pushes. A rejection or a broken connection fails all pending pushes.

    open_stream: Starts the gRPC call.
    named: Converts a gRPC error, or None for a timeout, to a PsError.
    heard: Called after every response from the shard.
    """

    def __init__(
        self,
        open_stream: Callable[[Iterator[bytes]], Any],
        named: Callable[[grpc.RpcError | None], PsError],
        heard: Callable[[], None],
        clock: Clock,
    ) -> None:
        self._named = named
        self._heard = heard
        self._clock = clock
        self._changing = threading.Lock()
        self._in_flight: deque[Future[PushReceipt]] = deque()
        self._requests: SimpleQueue[bytes | None] = SimpleQueue()
        self._over = False
        self._call = open_stream(iter(self._requests.get, None))
        threading.Thread(target=self._collect, name="receipts", daemon=True).start()

    def begin(self, request: bytes, deadline_s: float) -> PendingPush | None:
        """Send a push with a deadline on the monotonic clock. Return None if the stream has ended."""
        receipt: Future[PushReceipt] = Future()
        with self._changing:
            if self._over:
                return None
            self._in_flight.append(receipt)
            self._requests.put(request)
        return PendingPush(self, receipt, deadline_s)

    def wait_for(self, receipt: Future[PushReceipt], deadline_s: float) -> PushReceipt:
        """Wait for the shard to acknowledge a gradient push. A timeout ends the whole stream."""
        try:
            return receipt.result(max(0.0, deadline_s - self._clock.monotonic_s()))
        except TimeoutError:
            self.end(self._named(None))
        return receipt.result()

    def end(self, error: PsError) -> None:
        """End the stream and fail its pending pushes, which may have been applied anyway. Idempotent."""
        with self._changing:
            if self._over:
                return
            self._over = True
            left = list(self._in_flight)
            self._in_flight.clear()
        for receipt in left:
            receipt.set_exception(error)
        self._requests.put(None)
        self._call.cancel()

    def _collect(self) -> None:
        """Receive the shard's push acknowledgments in a background thread until the stream ends."""
        try:
            for response in self._call:
                self._heard()
                self._settle(response)
        except grpc.RpcError as error:
            self.end(self._named(error))
        except PsError as error:
            self.end(error)
        else:
            self.end(
                CorruptMessageError("the shard closed the push stream without reporting an error")
            )

    def _settle(self, response: bytes) -> None:
        receipt = read_receipt_response(response)
        with self._changing:
            if not self._in_flight:
                if self._over:
                    return
                raise CorruptMessageError(
                    "the shard acknowledged a gradient push although no push was pending"
                )
            oldest = self._in_flight.popleft()
        oldest.set_result(receipt)
