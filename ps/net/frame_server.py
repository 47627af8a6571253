"""The thread that reads the frames of all of a shard's connections, and sends their responses.

A thread for each connection would spend more time on handing over the shard's lock and the GIL than on a small frame.
"""

from __future__ import annotations

import logging
import selectors
import socket
import threading
from contextlib import closing, suppress
from queue import SimpleQueue
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptMessageError
from trilith.ps.net.frame_service import FrameService, reject

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.ps.exchange.frames import Pieces
    from trilith.ps.net.channel import Channel
    from trilith.ps.net.data import ShardData
    from trilith.ps.net.messages import TargetShard

logger = logging.getLogger(__name__)

_STOPPED = "the shard's server has stopped"


class _Connection:
    """One client's connection. Only the server's thread uses it, except for `ending`, which gets the reason for its end."""

    def __init__(
        self, channel: Channel, target: TargetShard, selector: selectors.BaseSelector
    ) -> None:
        self.channel = channel
        self.target = target
        self.ending = SimpleQueue[OSError]()
        self._selector = selector
        # A client may send its next frame only after the response to its previous one. After a damaged frame, it may
        # send no more, because the size may have been wrong, so that the next bytes do not begin a frame.
        self._may_send = True
        self._is_responding = False
        self._has_ended = False

    def on_ready(self, service: FrameService) -> None:
        """Continue the response, or read the client's frame and serve it once it is complete."""
        if self._has_ended:
            return
        try:
            if self._is_responding:
                self._send_rest()
            elif not self._may_send:
                self.end(ConnectionError("the client has left, or has sent unexpected bytes"))
            elif (frame := self.channel.receive()) is not None:
                self._may_send = False
                if not service.serve(self, frame):
                    self._may_send = False
        except CorruptMessageError as error:
            reject(self, "push", error)
            self._may_send = False
        except OSError as error:
            self.end(error)
        except Exception as error:
            # For example, there is no memory for a frame. The other connections must still be served.
            logger.exception("a training connection failed")
            self.end(ConnectionError(f"{type(error).__name__}: {error}"))

    def respond(self, frame: Pieces) -> None:
        if self._has_ended:
            return
        self._may_send = True
        try:
            if not self.channel.send(frame):
                self._is_responding = True
                self._selector.modify(self.channel, selectors.EVENT_WRITE, self)
        except OSError as error:
            self.end(error)

    def _send_rest(self) -> None:
        if self.channel.send_rest():
            self._is_responding = False
            self._selector.modify(self.channel, selectors.EVENT_READ, self)

    def end(self, reason: OSError) -> None:
        if not self._has_ended:
            self._has_ended = True
            self._selector.unregister(self.channel)
            self.ending.put(reason)


class FrameServer:
    """Serves frames in a thread of its own, from its creation until close(). Its methods are thread-safe."""

    def __init__(self, data: ShardData, clock: Clock) -> None:
        self._service = FrameService(data, clock)
        self._selector = selectors.DefaultSelector()

        # Other threads change the two fields below under `_lock`, and then wake the server's thread through this pair.
        self._waker, self._wakeups = socket.socketpair()
        self._selector.register(self._wakeups, selectors.EVENT_READ)
        self._lock = threading.Lock()
        self._arrived: list[_Connection] = []
        self._is_closed = False
        threading.Thread(target=self._run, name="frames", daemon=True).start()

    def serve(self, channel: Channel, target: TargetShard) -> None:
        """Serve a connection until it ends, and then raise the OSError that ended it. The caller closes the channel."""
        connection = _Connection(channel, target, self._selector)
        with self._lock:
            if self._is_closed:
                raise ConnectionError(_STOPPED)
            self._arrived.append(connection)
            if len(self._arrived) == 1:
                self._waker.send(b"\0")
        raise connection.ending.get()

    def close(self) -> None:
        """End all connections once the current frame is served. Safe to call twice."""
        with self._lock:
            self._is_closed = True
            with suppress(OSError):  # it is already closed
                self._waker.send(b"\0")
            self._waker.close()

    def _run(self) -> None:
        service = self._service
        is_open = True
        with closing(self._selector) as selector, self._wakeups:
            while is_open:
                try:
                    for key, _ in selector.select(service.end_overdue_waits()):
                        if key.data is None:
                            is_open = self._register_arrivals()
                        else:
                            key.data.on_ready(service)
                except Exception as error:
                    # For example, there is no memory for a rejection. Some client may lack a response, so all reconnect.
                    logger.exception("serving the training connections failed")
                    self._end_connections(f"{type(error).__name__}: {error}")
            self._end_connections(_STOPPED)

    def _end_connections(self, reason: str) -> None:
        for key in list(self._selector.get_map().values()):
            if key.data is not None:
                key.data.end(ConnectionError(reason))

    def _register_arrivals(self) -> bool:
        """Start to serve the new connections, and return whether the server is still open."""
        with self._lock:
            self._wakeups.recv(2)  # at most one byte for arrivals, and one for close()
            arrived = self._arrived
            self._arrived = []
            is_open = not self._is_closed

        for connection in arrived:
            try:
                self._selector.register(connection.channel, selectors.EVENT_READ, connection)
            except OSError as error:  # the system's limit of watched sockets is reached
                connection.ending.put(error)
        return is_open
