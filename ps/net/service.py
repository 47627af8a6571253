"""The handlers of the shard data service, which decode requests and encode responses or errors."""

from __future__ import annotations

import hmac
from contextlib import closing
from typing import TYPE_CHECKING

import grpc

from trilith.base.errors import PsError
from trilith.base.rpc.metadata import bearer_token
from trilith.ps.net import connection, messages
from trilith.ps.net.channel import Channel
from trilith.ps.net.frame_service import report_error
from trilith.ps.net.selection import SelectionCache, apply_selection

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.rpc.tls import Tls
    from trilith.ps.block.block import Block
    from trilith.ps.net.data import Call, ShardData
    from trilith.ps.net.frame_server import FrameServer
    from trilith.ps.net.messages import TargetShard
    from trilith.ps.net.selection import Selection
    from trilith.ps.net.stream_port import StreamPort

# Large enough to amortize per-message overhead, and small enough to overlap sending with encoding.
_PIECE_BYTES = 2 << 20

# The longest single wait on the shard, and so the longest time that a disconnected client occupies a thread.
_LONGEST_WAIT_S = 1.0
# A read repeats such waits for at most this long, while its client stays connected.
_LONGEST_READ_S = 20.0


class DataService:
    """A thread-safe gRPC service that forwards calls to a ShardData."""

    def __init__(
        self, data: ShardData, token: str, tls: Tls | None, port: StreamPort, frames: FrameServer
    ) -> None:
        self._frames = frames
        self._data = data
        self._tls = tls
        self._port = port
        self._token = token.encode()
        self._selections = SelectionCache()

    def handlers(self) -> grpc.GenericRpcHandler:
        """Return the handler to register with a gRPC server. Meet counts as "align" in role checks and messages."""
        unary = self._unary_handler
        streamed = self._streaming_handler
        return grpc.method_handlers_generic_handler(
            connection.SERVICE,
            {
                connection.OPEN: streamed(self.open),
                connection.FENCE: unary("fence", self.fence),
                connection.POSITIONS: unary("positions", self.positions),
                connection.MEET: unary("align", self.meet),
                connection.READ: streamed(self.read),
                connection.BASE: streamed(self.base),
            },
        )

    def _unary_handler(
        self, call: Call, respond: Callable[[bytes], bytes]
    ) -> grpc.RpcMethodHandler[bytes, bytes]:
        """Wrap a unary handler as a streaming one, so that the token is checked before the body is read."""

        def authorized_handler(requests: Iterator[bytes], context: grpc.ServicerContext) -> bytes:
            self._check_token(context)
            request = next(requests, b"")
            try:
                return respond(request)
            except Exception as error:  # noqa: BLE001  # each is logged, and raised at the other end
                return _error_response(call, error)

        return grpc.stream_unary_rpc_method_handler(authorized_handler)

    def _streaming_handler(
        self, respond: Callable[[bytes, grpc.ServicerContext], Iterator[bytes]]
    ) -> grpc.RpcMethodHandler[bytes, bytes]:
        """Wrap a handler that streams responses, so that the token is checked before the request is read."""

        def authorized_handler(
            requests: Iterator[bytes], context: grpc.ServicerContext
        ) -> Iterator[bytes]:
            self._check_token(context)
            yield from respond(next(requests, b""), context)

        return grpc.stream_stream_rpc_method_handler(authorized_handler)

    def open(self, request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        """Issue a ticket for a connection, and serve the connection for as long as this call lasts."""
        try:
            requested = messages.decode_open_request(request)
        except PsError as error:
            yield messages.encode_error_response(error)
            return

        with self._port.expect_connection() as (ticket, arrivals):
            yield messages.encode_open_response(self._port.port, ticket)
            # The client connects to the port with the ticket. If the call ends first, None ends the wait.
            # add_callback() returns False if it has already ended.
            is_active = context.add_callback(lambda: arrivals.put(None))
            connected = arrivals.get() if is_active else None
        if connected is None:
            return

        try:
            with closing(Channel(connected, self._token, self._tls)) as channel:
                if context.add_callback(channel.interrupt):
                    self._frames.serve(channel, requested)
        except OSError as error:
            context.abort(grpc.StatusCode.UNAVAILABLE, f"the training connection failed ({error})")

    def fence(self, request: bytes) -> bytes:
        """Reject future gradient pushes from workers that no longer own the given stream partitions."""
        requested, owners = messages.decode_fence_request(request)
        self._check_target_shard(requested, "fence")
        self._data.fence(owners)
        return messages.encode_fence_response()

    def positions(self, request: bytes) -> bytes:
        self._check_target_shard(messages.decode_positions_request(request), "positions")
        return messages.encode_positions_response(self._data.positions())

    def meet(self, request: bytes) -> bytes:
        requested, arrival, wait_ms = messages.decode_meet_request(request)
        self._check_target_shard(requested, "align")
        wait_s = min(wait_ms / 1_000, _LONGEST_WAIT_S)
        return messages.encode_meet_response(self._data.meet(arrival, wait_s))

    def read(self, request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        """Stream the model updates after the requested version, waiting up to a timeout for the first."""
        try:
            requested, after, wait_ms, selection = messages.decode_read_request(request)
            self._check_target_shard(requested, "read")

            left_s = min(wait_ms / 1_000, _LONGEST_READ_S)
            blocks = self._data.read(after, min(left_s, _LONGEST_WAIT_S))
            while not blocks and left_s > _LONGEST_WAIT_S and context.is_active():
                left_s -= _LONGEST_WAIT_S
                blocks = self._data.read(after, min(left_s, _LONGEST_WAIT_S))
        except Exception as error:  # noqa: BLE001  # each is logged, and raised at the other end
            yield _error_response("read", error)
            return

        for block in blocks:
            yield from self._iter_pieces("read", block, selection)

    def base(self, request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        """Stream the selected part of a full snapshot, as a series of blocks."""
        del context
        try:
            requested, selection = messages.decode_base_request(request)
            self._check_target_shard(requested, "base")
            for piece in self._data.base():
                # Select here, because a piece has only one reader and must not be cached.
                yield from self._iter_pieces(
                    "base", apply_selection(piece, selection), selection=None
                )
        except Exception as error:  # noqa: BLE001  # each is logged, and raised at the other end
            yield _error_response("base", error)

    def _iter_pieces(
        self, call: Call, block: Block, selection: Selection | None
    ) -> Iterator[bytes]:
        """Yield the requested part of a model update: first its size, then its bytes in pieces."""
        try:
            parts = self._selections.encode_selection(block, selection)
        except PsError as error:
            yield _error_response(call, error)
            return
        yield messages.encode_block_response(sum(map(len, parts)))
        yield from _rechunk_bytes(parts)

    def _check_target_shard(self, requested: TargetShard, call: Call) -> None:
        self._data.check_can_serve(requested.shard, requested.shards, call, requested.generation)

    def _check_token(self, context: grpc.ServicerContext) -> None:
        """Abort a call that lacks the right token. The comparison takes constant time."""
        token = bearer_token(context.invocation_metadata())
        if not hmac.compare_digest(token, self._token):
            context.abort(grpc.StatusCode.UNAUTHENTICATED, "the token is wrong or missing")


def _rechunk_bytes(parts: list[bytes | memoryview]) -> Iterator[bytes]:
    """Yield the bytes in pieces of about _PIECE_BYTES, so that they are never in memory twice."""
    buffered: list[bytes | memoryview] = []
    buffered_bytes = 0
    for part in parts:
        for offset in range(0, len(part), _PIECE_BYTES):
            buffered.append(part[offset : offset + _PIECE_BYTES])
            buffered_bytes += len(buffered[-1])
            if buffered_bytes >= _PIECE_BYTES:
                yield b"".join(buffered)
                buffered = []
                buffered_bytes = 0
    if buffered:
        yield b"".join(buffered)


def _error_response(call: Call, error: Exception) -> bytes:
    return messages.encode_error_response(report_error(call, error))
