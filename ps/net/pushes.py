"""Send pushes and pulls to one shard in order, over a single connection (docs/design/rpc.md#frames).

One round trip is in flight at a time, and the next one carries all queued requests. The thread that waits for
a response reads it, so a round trip needs no thread switch.
"""

from __future__ import annotations

import threading
from collections import deque
from contextlib import closing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import grpc

from trilith.base.errors import CorruptMessageError, PsError

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.ps.net.channel import Channel
    from trilith.ps.net.wire import ArrayMessage, Packed


@dataclass(slots=True)
class PendingRequest[T]:
    """A queued or sent request. `outcome` is None until it gets a decoded response or an error."""

    stream: RequestStream
    decode: Callable[[ArrayMessage], T]
    outcome: T | PsError | None = None

    def result(self) -> T:
        """Wait for the response. Raises the shard's error, or ShardUnavailableError."""
        return self.stream.wait_for(self)


class RequestStream:
    """A thread-safe stream of requests. A rejection or a broken connection fails all pending requests.

    call: The gRPC call that lasts as long as the connection. Its keepalive pings detect a dead peer.
    connect: Opens the connection, given the call's response.
    error_of: Converts an error of the call or the connection, or None for a timeout, to a PsError.
    on_response: Called after every response from the shard.
    deadline_s: The timeout for connecting, and for each round trip.

    The stream is in one of three states:
    - Idle: flush() may send the queued requests.
    - Busy (`_is_busy`): one thread uses the connection without the lock, and the others wait. The stream's own thread
      interrupts it at `_due_s`.
    - Awaiting (`_in_flight` > 0, and not busy): the next waiting thread reads the responses for everyone.

    `_pending` holds all unanswered requests in order. The first `_in_flight` were sent, and the rest match `_unsent`.
    The stream has ended once `_error` is set. All these attributes change only under `_lock`.
    """

    def __init__(
        self,
        call: Any,
        connect: Callable[[bytes], Channel],
        error_of: Callable[[grpc.RpcError | OSError | None], PsError],
        on_response: Callable[[], None],
        clock: Clock,
        deadline_s: float,
    ) -> None:
        self._call = call
        self._make_error = error_of
        self._on_response = on_response
        self._clock = clock
        self._deadline_s = deadline_s

        self._lock = threading.Lock()
        self._changed = threading.Condition(self._lock)
        self._pending: deque[PendingRequest[Any]] = deque()
        self._unsent: list[Packed] = []
        self._channel: Channel | None = None

        # The stream starts busy, because its own thread must connect first.
        self._is_busy = True
        self._due_s = clock.monotonic_s() + deadline_s
        self._in_flight = 0

        self._error: PsError | None = None
        self._ended = threading.Event()
        threading.Thread(target=self._run, args=(connect,), name="stream", daemon=True).start()

    @property
    def has_ended(self) -> bool:
        return self._error is not None

    def add[T](self, request: Packed, decode: Callable[[ArrayMessage], T]) -> PendingRequest[T]:
        """Queue a request for the next flush()."""
        pending = PendingRequest(self, decode)
        with self._lock:
            if self._error is None:
                self._pending.append(pending)
                self._unsent.append(request)
            else:
                pending.outcome = self._error
        return pending

    def flush(self) -> None:
        """Send the queued requests if the stream is idle. Otherwise a later flush() or wait_for() sends them."""
        with self._lock:
            if self._is_busy or self._in_flight or not self._unsent:
                return
            requests = self._unsent
            self._unsent = []
            self._in_flight = len(requests)
            self._is_busy = True
            self._due_s = self._clock.monotonic_s() + self._deadline_s
        self._run_exclusively(lambda channel: channel.send(requests))

    def wait_for[T](self, request: PendingRequest[T]) -> T:
        """Send a request if it is still queued, and wait for its response. A timeout ends the whole stream."""
        while request.outcome is None:
            self._wait_or_receive(request)
            self.flush()
        if isinstance(request.outcome, PsError):
            raise request.outcome
        return request.outcome

    def _wait_or_receive[T](self, request: PendingRequest[T]) -> None:
        """Wait for the thread that is using the connection, or else read the responses in flight.

        This returns at once if the stream is idle, and ends the stream if the deadline passes.
        """
        with self._lock:
            is_idle = not self._is_busy and not self._in_flight
            if request.outcome is not None or is_idle:
                return

            now_s = self._clock.monotonic_s()
            channel = None if self._is_busy else self._channel
            # A large response cannot arrive before it is read, so a late reader gets more time. A silent
            # shard gets none, or the timeouts of several shards would add up.
            may_read = channel is not None and (now_s < self._due_s or channel.is_readable())
            if may_read:
                self._is_busy = True
                self._due_s = max(self._due_s, now_s + self._deadline_s / 2)
            else:
                has_changed_in_time = self._changed.wait(self._due_s - now_s)
                if has_changed_in_time:
                    return

        if may_read:
            self._run_exclusively(self._receive_responses)
        else:
            self._fail_stream(cause=None)  # a timeout

    def close(self, error: PsError) -> None:
        """End the stream and fail its pending requests, which may have taken effect anyway. Idempotent."""
        with self._lock:
            self._error = self._error or error
            self._unsent.clear()
            while self._pending:
                self._pending.popleft().outcome = self._error
            self._changed.notify_all()
        self._ended.set()
        if self._channel is not None:
            self._channel.interrupt()
        self._call.cancel()

    def _fail_stream(self, cause: grpc.RpcError | OSError | None) -> None:
        """End the stream after a failure of the call or the connection, or after a timeout if `cause` is None."""
        # Converting the cause marks the shard as unavailable, so this is skipped if the stream has already ended. For
        # example, a rejection ends the call and the connection, although the shard is available.
        self.close(self._error or self._make_error(cause))

    def _run_exclusively(self, operation: Callable[[Channel], None]) -> None:
        """Run an operation of the thread that made the stream busy. Any failure ends the stream."""
        assert self._channel is not None  # noqa: S101  # the stream is busy until it has connected
        try:
            operation(self._channel)
        except PsError as error:
            self.close(error)
        except OSError as error:
            self._fail_stream(error)
        except BaseException:
            self._fail_stream(InterruptedError("the call was interrupted"))
            raise
        finally:
            with self._lock:
                self._is_busy = False
                self._changed.notify_all()

    def _receive_responses(self, channel: Channel) -> None:
        responses = channel.receive()
        self._on_response()
        with self._lock:
            if self._error is not None:
                return
            # A rejection is the last response, and decode() raises it. Its request stays queued, so that close() fails
            # it.
            for response in responses[: self._in_flight]:
                self._pending[0].outcome = self._pending[0].decode(response)
                self._pending.popleft()
            if len(responses) != self._in_flight:
                raise CorruptMessageError(
                    f"the shard sent {len(responses)} responses to {self._in_flight} requests"
                )
            self._in_flight = 0

    def _run(self, connect: Callable[[bytes], Channel]) -> None:
        """Connect, and then enforce deadlines until the stream ends. Runs in the stream's own thread."""
        try:
            open_response = next(self._call, b"")  # connect() rejects an empty one
            channel = connect(open_response)
        except PsError as error:
            self.close(error)
        except grpc.RpcError as error:
            self._fail_stream(error)
        else:
            with closing(channel):
                self._call.add_done_callback(self._fail_stream)
                with self._lock:
                    self._channel = channel
                    self._is_busy = False
                    self._changed.notify_all()

                self.flush()
                self._enforce_deadlines()
                with self._lock:
                    # The socket must not be closed while another thread uses it.
                    self._changed.wait_for(lambda: not self._is_busy)

    def _enforce_deadlines(self) -> None:
        """Fail the stream if a thread is still using the connection at `_due_s`. Return once the stream has ended."""
        # A thread that makes the stream busy gets at least half the timeout, so polling at that interval is in time.
        left_s = self._deadline_s
        while not self._ended.wait(min(left_s, self._deadline_s / 2)):
            with self._lock:
                now_s = self._clock.monotonic_s()
                left_s = self._due_s - now_s if self._is_busy else self._deadline_s
            if left_s <= 0:
                self._fail_stream(cause=None)
