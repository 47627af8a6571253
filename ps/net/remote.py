"""The client for a shard in another process.

Most calls use gRPC. Pushes, pulls and window reports use plain TCP connections: the gRPC call Open returns a port and a
single-use ticket, which the client sends first on that port. The call stays open as long as the connection, to detect a
dead peer.
"""

from __future__ import annotations

import socket
import threading
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any

import grpc
import numpy as np

from trilith.base.allocator import keep_freed_memory
from trilith.base.errors import (
    CorruptMessageError,
    PsError,
    ShapeError,
    ShardUnavailableError,
    TokenRefusedError,
)
from trilith.base.rpc.addresses import host_of
from trilith.base.rpc.grpc_tls import open_channel
from trilith.base.rpc.listening import raise_open_file_limit
from trilith.base.rpc.metadata import bearer_metadata
from trilith.ps.block.codec import decode_block
from trilith.ps.exchange.frames import write_frame
from trilith.ps.exchange.messages import decode_window, encode_report
from trilith.ps.exchange.rounds import LinkedShard
from trilith.ps.net import connection, messages
from trilith.ps.net.channel import Channel
from trilith.ps.net.link import Link
from trilith.ps.net.messages import TargetShard

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from trilith.base.clock import Clock
    from trilith.base.rpc.tls import Tls
    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.exchange.frames import Frame, Pieces
    from trilith.ps.messages import Arrival, Rotation
    from trilith.ps.net.selection import Selection
    from trilith.ps.shard.alignment import Report, Window
    from trilith.ps.shard.handle import PendingCall
    from trilith.ps.stream import Positions

# The transfer of a snapshot fails after this long without progress. That time includes the reader's work on a piece,
# such as rebuilding a large index.
_BASE_STALL_S = 120.0


class RemoteShard(LinkedShard):
    """A thread-safe ShardHandle and block source for a remote shard, with its own connections.

    Calls raise the shard's errors, TokenRefusedError if the shard belongs to another job, and
    CorruptMessageError for an invalid response. They raise ShardUnavailableError on a timeout or a lost
    connection, in which case the request may still have taken effect.
    """

    def __init__(
        self,
        address: str,
        shard: int,
        shards: int,
        *,
        token: str,
        tls: Tls | None = None,
        clock: Clock,
        deadline_s: float = 10.0,
        generation: int | None = None,
    ) -> None:
        """Connect to the process at `address`, which must hold shard number `shard` out of `shards`.

        generation: The fencing token that the shard's leader must have, or None to accept any leader.
        Creating a client also makes glibc keep freed memory for reuse (base.allocator).
        """
        keep_freed_memory()
        raise_open_file_limit()  # a worker has up to three connections to each shard

        self.address = address
        self.shard = shard
        self._display_name = f"shard {shard} at {address}"
        self._target_shard = TargetShard(shard, shards, generation)
        self._clock = clock
        self._deadline_s = deadline_s
        # Whether a call has failed to reach the shard, with no successful call since.
        self.is_unavailable = False

        self._token = token.encode()
        self._tls = tls
        self._metadata = bearer_metadata(token)
        self._channel = open_channel(address, tls, connection.CLIENT_OPTIONS)

        unary = self._channel.unary_unary
        streamed = self._channel.unary_stream
        self._open: Any = streamed(connection.grpc_method_path(connection.OPEN))
        self._fence: Any = unary(connection.grpc_method_path(connection.FENCE))
        self._positions: Any = unary(connection.grpc_method_path(connection.POSITIONS))
        self._meet: Any = unary(connection.grpc_method_path(connection.MEET))
        self._read: Any = streamed(connection.grpc_method_path(connection.READ))
        self._base: Any = streamed(connection.grpc_method_path(connection.BASE))

        self._lock = threading.Lock()  # held to change `_links`, `_training` or `_closed`
        self._links: list[Link] = []
        self._training: Link | None = None
        # A report may wait at the shard, so it has a link to itself. These links carry none at the moment.
        self._idle_report_links: list[Link] = []
        self._closed = False

    def send_frame(self, frame: Pieces) -> PendingCall[Frame]:
        """Send pushes and pulls without waiting for the response. The caller must limit the frames in flight."""
        link = self._training
        if link is None or link.has_ended:
            with self._lock:
                link = self._training = self._usable_link(self._training)
        return link.send(frame)

    def align(self, report: Report, wait_s: float) -> Window | None:
        frame = write_frame([encode_report(report, wait_s)])
        with self._lock:
            idle = self._idle_report_links
            link = self._usable_link(idle.pop() if idle else None)
        response = link.send(frame).result()
        idle.append(link)
        return decode_window(response.messages()[0])

    def _usable_link(self, link: Link | None) -> Link:
        """Return `link`, or a new one if it is missing or has ended. The caller holds the lock."""
        if self._closed:
            raise self._mark_down("the client's connection to the shard was closed")
        if link is not None and not link.has_ended:
            return link

        call = self._open(messages.encode_open_request(self._target_shard), metadata=self._metadata)
        link = Link(
            call,
            connect=self._connect,
            error_of=self._to_ps_error,
            on_response=self._mark_up,
            clock=self._clock,
            deadline_s=self._deadline_s,
        )
        self._links = [*(other for other in self._links if not other.has_ended), link]
        return link

    def _connect(self, opened: bytes) -> Channel:
        """Open the TCP connection that the shard has offered in `opened`, its response to the call Open."""
        port, ticket = messages.decode_open_response(opened)
        host = host_of(self.address)
        try:
            with socket.create_connection((host, port), connection.CONNECT_MS / 1_000) as connected:
                connected.sendall(ticket)
                # The channel gets a duplicate, because the `with` statement closes this socket.
                return Channel(connected.dup(), self._token, self._tls, host)
        except OSError as error:
            raise self._mark_down(
                f"cannot connect to its port {port} for training: {error}"
            ) from error

    def fence(self, owners: Mapping[str, int]) -> None:
        request = messages.encode_fence_request(self._target_shard, owners)
        messages.decode_fence_response(self._call_unary(self._fence, request))

    def positions(self) -> Positions:
        request = messages.encode_positions_request(self._target_shard)
        return messages.decode_positions_response(self._call_unary(self._positions, request))

    def meet(self, arrival: Arrival, wait_s: float) -> Rotation | None:
        request = messages.encode_meet_request(self._target_shard, arrival, int(wait_s * 1_000))
        return messages.decode_meet_response(self._call_unary(self._meet, request))

    def read(self, after: Cursor, wait_s: float, selection: Selection | None = None) -> list[Block]:
        """Return the shard's model updates after version `after`, waiting up to `wait_s` for the first.

        Raises CorruptBlockError. After BlockGapError or ForeignBlockError, reload a snapshot with base().
        """
        request = messages.encode_read_request(
            self._target_shard, after, int(wait_s * 1_000), selection
        )
        return list(self._stream_blocks(self._read, request, wait_s + self._deadline_s))

    def base(self, selection: Selection | None = None) -> Iterator[Block]:
        """Yield a full snapshot of the shard, or its selected part, in pieces. Raises CorruptBlockError."""
        request = messages.encode_base_request(self._target_shard, selection)
        return self._stream_blocks(self._base, request, _BASE_STALL_S)

    def close(self) -> None:
        """Close the connection, which fails in-flight calls. Safe to call twice."""
        with self._lock:
            self._closed = True
        for link in self._links:
            link.close(self._mark_down("the client's connection to the shard was closed"))
        self._channel.close()

    def _call_unary(self, method: Any, request: bytes) -> bytes:
        try:
            call = method.future(request, timeout=self._deadline_s, metadata=self._metadata)
            response: bytes = call.result()
        except grpc.RpcError as error:
            raise self._to_ps_error(error) from error
        except (ValueError, grpc.FutureCancelledError) as error:  # the channel is closed
            raise self._mark_down("the client's connection to the shard was closed") from error
        self._mark_up()
        return response

    def _stream_blocks(self, method: Any, request: bytes, stall_s: float) -> Iterator[Block]:
        """Yield the blocks of a streaming call, which may take any time unless it stalls for `stall_s`."""
        try:
            call = method(request, metadata=self._metadata)
        except ValueError as error:  # as in _call_unary
            raise self._mark_down("the client's connection to the shard was closed") from error

        # The queue gets True for each frame, and False when the call has ended.
        progress: SimpleQueue[bool] = SimpleQueue()
        stalled = threading.Event()

        def cancel_if_stalled() -> None:
            try:
                while progress.get(timeout=stall_s):
                    pass
            except Empty:
                stalled.set()
                call.cancel()

        def record_frame(frame: bytes) -> bytes:
            progress.put(item=True)
            return frame

        try:
            threading.Thread(target=cancel_if_stalled, name="stream-deadline", daemon=True).start()
            # A frame announces a block's size, and _assemble_block() consumes the frames with its bytes.
            frames = map(record_frame, call)
            for announcement in frames:
                yield self._assemble_block(messages.decode_block_response(announcement), frames)
        except grpc.RpcError as error:
            raise self._to_ps_error(None if stalled.is_set() else error, stall_s) from error
        finally:
            progress.put(item=False)
            call.cancel()
        self._mark_up()

    def _assemble_block(self, n_bytes: int, frames: Iterator[bytes]) -> Block:
        """Read the frames that hold the next `n_bytes` bytes, and decode them as a block."""
        try:
            data = np.empty(n_bytes, dtype=np.uint8).data
        except (MemoryError, ValueError) as error:
            raise CorruptMessageError(
                f"{self._display_name} announced a block of {n_bytes:,} bytes, which does not fit in memory"
            ) from error

        offset = 0
        while offset < n_bytes:
            piece = next(frames, b"")
            if not 0 < len(piece) <= n_bytes - offset:
                raise CorruptMessageError(
                    f"{self._display_name} sent an unexpected piece of {len(piece)} bytes at offset {offset} of a "
                    f"block of {n_bytes} bytes"
                )
            data[offset : offset + len(piece)] = piece
            offset += len(piece)
        return decode_block(data)

    def _to_ps_error(
        self, error: grpc.RpcError | OSError | None, deadline_s: float | None = None
    ) -> PsError:
        """Convert a gRPC or socket error, or None for a timeout, to a PsError."""
        deadline_s = self._deadline_s if deadline_s is None else deadline_s
        if error is None:
            return self._mark_down(f"no response within {deadline_s:g} s")
        if isinstance(error, OSError):
            return self._mark_down(str(error))

        # Every RpcError from a call is also a grpc.Call, which its type does not express.
        call: Any = error
        code: grpc.StatusCode = call.code()
        if code is grpc.StatusCode.UNAUTHENTICATED:
            return TokenRefusedError(self._display_name)
        if code is grpc.StatusCode.RESOURCE_EXHAUSTED:
            return ShapeError(
                f"the message is too large for {self._display_name} ({call.details()}); use smaller batches"
            )
        if code is grpc.StatusCode.DEADLINE_EXCEEDED:
            return self._mark_down(f"no response within {deadline_s:g} s")
        return self._mark_down(f"{code.name.lower()}: {call.details()}")

    def _mark_up(self) -> None:
        self.is_unavailable = False

    def _mark_down(self, why: str) -> ShardUnavailableError:
        """Set `is_unavailable`, and return the error for the caller to raise."""
        self.is_unavailable = True
        return ShardUnavailableError(self._display_name, why)
