"""A client's connection to one shard, which sends frames in order and enforces their deadlines.

One frame is in flight at a time. The thread that waits for a response reads it, so a round trip needs no thread switch.
"""

from __future__ import annotations

import threading
from collections import deque
from typing import TYPE_CHECKING, Any

import grpc

from trilith.base.errors import PsError
from trilith.ps.exchange.messages import open_response

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.ps.exchange.frames import Frame, Pieces
    from trilith.ps.net.channel import Channel


class _DeadlineError(Exception):
    """The shard has not taken a frame, or has not responded, in time."""


class PendingFrame:
    """A frame that is queued, or sent if `unsent` is None. `outcome` is None until it gets a response or an error."""

    __slots__ = ("link", "outcome", "unsent")

    def __init__(self, link: Link, frame: Pieces) -> None:
        self.link = link
        self.unsent: Pieces | None = frame
        self.outcome: Frame | PsError | None = None

    def result(self) -> Frame:
        """Wait for the response. Raises the shard's error, or ShardUnavailableError."""
        while self.outcome is None:
            self.link.receive(self)
        if isinstance(self.outcome, PsError):
            raise self.outcome
        return self.outcome


class Link:
    """A thread-safe connection. A rejection, a timeout or a lost connection ends it, and fails all its pending frames.

    call: The gRPC call that lasts as long as the connection. Its keepalive pings detect a dead peer.
    connect: Opens the connection, given the call's response.
    error_of: Converts an error of the call or the connection, or None for a timeout, to a PsError.
    on_response: Called after every response from the shard.
    deadline_s: The timeout for connecting, and for each round trip.

    `_pending` has the unanswered frames in order, of which only the first can be sent. Any thread may append to it. All
    other work needs `_lock`, whose holder blocks for at most the deadline, or until close() interrupts it. A sender
    does not wait for that lock. It sets `_has_new_frame`, which the holder checks after it has released the lock.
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

        self._lock = threading.RLock()
        self._pending: deque[PendingFrame] = deque()
        self._has_new_frame = False
        self._channel: Channel | None = None
        self._due_s = clock.monotonic_s() + deadline_s
        self._error: PsError | None = None
        self.has_ended = False

        # Another thread connects, so that a worker connects to all its shards at once.
        self._has_connected_or_ended = threading.Event()
        threading.Thread(target=self._connect, args=(connect,), name="connect", daemon=True).start()

    def send(self, frame: Pieces) -> PendingFrame:
        """Send a frame, or queue it if the link is busy. The thread that reads the previous response then sends it."""
        pending = PendingFrame(self, frame)
        self._pending.append(pending)
        self._has_new_frame = True
        self._send_unless_busy()
        return pending

    def _send_unless_busy(self) -> None:
        while self._has_new_frame and self._lock.acquire(blocking=False):
            try:
                self._has_new_frame = False
                self._advance(receive=False)
            finally:
                self._lock.release()

    def receive(self, awaited: PendingFrame) -> None:
        """Read the oldest response, unless another thread has given `awaited` its outcome meanwhile."""
        if self._channel is None:
            left_s = self._due_s - self._clock.monotonic_s()
            if not self._has_connected_or_ended.wait(left_s):
                self._fail(cause=None)
        with self._lock:
            if awaited.outcome is None:
                self._advance(receive=True)
        if self._has_new_frame:
            self._send_unless_busy()

    def close(self, error: PsError) -> None:
        """End the link and fail its pending frames, which may have taken effect anyway. Idempotent."""
        self._error = self._error or error
        self.has_ended = True
        if self._channel is not None:
            self._channel.interrupt()

        with self._lock:
            while self._pending:
                self._pending.popleft().outcome = self._error
            if self._channel is not None:
                self._channel.close()
        self._has_connected_or_ended.set()
        self._call.cancel()

    def _fail(self, cause: grpc.RpcError | OSError | None) -> None:
        """End the link after a failure of the call or the connection, or after a timeout if `cause` is None."""
        # Converting the cause marks the shard as unavailable, so this is skipped if the link has already ended. For
        # example, a rejection ends the call and the connection, although the shard is available.
        self.close(self._error or self._make_error(cause))

    def _advance(self, *, receive: bool) -> None:
        """Send the oldest frame if it is unsent. With `receive`, read its response too, and send the next frame."""
        channel = self._channel
        if self._error is not None:
            self.close(self._error)
            return
        if channel is None:
            return

        try:
            self._send_oldest(channel)
            if receive:
                self._receive_oldest(channel)
                self._send_oldest(channel)
        except PsError as error:
            self.close(error)
        except OSError as error:
            self._fail(error)
        except _DeadlineError:
            self._fail(cause=None)
        except BaseException:
            self._fail(InterruptedError("the call was interrupted"))
            raise

    def _send_oldest(self, channel: Channel) -> None:
        if not self._pending or (frame := self._pending[0].unsent) is None:
            return
        self._pending[0].unsent = None
        self._due_s = self._clock.monotonic_s() + self._deadline_s
        is_sent = channel.send(frame)
        while not is_sent:
            self._wait(channel, to_send=True)
            is_sent = channel.send_rest()

    def _receive_oldest(self, channel: Channel) -> None:
        data = channel.receive()
        if data is None and channel.is_receiving:
            # A large response cannot arrive before it is read, so a late reader gets more time. A silent
            # shard gets none, or the timeouts of several shards would add up.
            self._due_s = max(self._due_s, self._clock.monotonic_s() + self._deadline_s / 2)
        while data is None:
            self._wait(channel, to_send=False)
            data = channel.receive()

        self._on_response()
        response = open_response(data)
        self._pending.popleft().outcome = response

    def _wait(self, channel: Channel, *, to_send: bool) -> None:
        left_s = self._due_s - self._clock.monotonic_s()
        if left_s <= 0 or not channel.wait(left_s, to_send=to_send):
            raise _DeadlineError

    def _connect(self, connect: Callable[[bytes], Channel]) -> None:
        """Connect, and send the first frame. Runs in a thread of its own."""
        try:
            channel = connect(next(self._call, b""))  # connect() rejects an empty response
        except PsError as error:
            self.close(error)
            return
        except grpc.RpcError as error:
            self._fail(error)
            return

        self._call.add_done_callback(self._fail)
        with self._lock:
            self._channel = channel
            self._has_connected_or_ended.set()
            self._advance(receive=False)  # this closes the channel if the link has ended
        self._send_unless_busy()
