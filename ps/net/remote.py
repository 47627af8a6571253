"""The gRPC client for a shard in another process."""

from __future__ import annotations

import threading
from dataclasses import dataclass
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
from trilith.base.rpc.metadata import credentials
from trilith.base.rpc.tls import open_channel
from trilith.ps.block.codec import decode_block
from trilith.ps.gradients import check_push
from trilith.ps.handle import ShardHandle
from trilith.ps.messages import Pulled
from trilith.ps.net import connection, messages
from trilith.ps.net.messages import TargetShard
from trilith.ps.net.pushes import PushStream
from trilith.ps.table.arrays import for_kernel

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from trilith.base.arrays import U64
    from trilith.base.clock import Clock
    from trilith.base.rpc.tls import Tls
    from trilith.ps.alignment import Report, Window
    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.messages import Push
    from trilith.ps.net.pushes import PendingPush
    from trilith.ps.net.selection import Selection
    from trilith.ps.stream import Positions

# A base block is as large as the shard. This allows for 100 GB over a slow network.
_BASE_DEADLINE_S = 1_800.0


class RemoteShard(ShardHandle):
    """A thread-safe ShardHandle and block source for a remote shard, with its own connection.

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
        self.address = address
        self.shard = shard
        self._where = f"shard {shard} at {address}"
        self._requested = TargetShard(shard, shards, generation)
        self._clock = clock
        self._deadline_s = deadline_s
        self._unavailable = False
        self._metadata = credentials(token)
        self._channel = open_channel(address, tls, connection.CLIENT_OPTIONS)
        unary, streamed = self._channel.unary_unary, self._channel.unary_stream
        self._pull: Any = unary(connection.path(connection.PULL))
        self._push: Any = self._channel.stream_stream(connection.path(connection.PUSH))
        self._fence: Any = unary(connection.path(connection.FENCE))
        self._positions: Any = unary(connection.path(connection.POSITIONS))
        self._align: Any = unary(connection.path(connection.ALIGN))
        self._read: Any = streamed(connection.path(connection.READ))
        self._base: Any = streamed(connection.path(connection.BASE))
        self._changing = threading.Lock()
        self._pushes: PushStream | None = None
        self._closed = False

    @property
    def is_unavailable(self) -> bool:
        """Whether a call has failed to reach the shard, with no successful call since."""
        return self._unavailable

    def begin_pull(self, fids: Mapping[str, U64], *, dense: bool) -> _PendingPull:
        """Start fetching embeddings without waiting for them. Any number of fetches may be in flight."""
        request = messages.pull_request(self._requested, fids, dense=dense)
        return _PendingPull(self, self._begin(self._pull, request))

    def begin_push(self, push: Push) -> PendingPush:
        """Send gradients to the shard without waiting. The caller must limit the requests in flight.

        The arrays may be reused once this returns. Invalid gradients are rejected before they are sent.
        """
        check_push(push.rows, push.dense)
        request = messages.push_request(self._requested, push)
        deadline_s = self._clock.monotonic_s() + self._deadline_s
        with self._changing:
            in_flight = None if self._pushes is None else self._pushes.begin(request, deadline_s)
            while in_flight is None:
                if self._closed:
                    raise self._gone("the client's connection to the shard was closed")
                self._pushes = PushStream(
                    self._open_pushes, self._named, self._responded, self._clock
                )
                in_flight = self._pushes.begin(request, deadline_s)
        return in_flight

    def fence(self, owners: Mapping[str, int]) -> None:
        request = messages.fence_request(self._requested, owners)
        messages.read_fenced_response(self.collect(self._begin(self._fence, request)))

    def positions(self) -> Positions:
        request = messages.positions_request(self._requested)
        return messages.read_positions_response(self.collect(self._begin(self._positions, request)))

    def align(self, report: Report, wait_s: float) -> Window | None:
        request = messages.align_request(self._requested, report, int(wait_s * 1_000))
        return messages.read_window_response(self.collect(self._begin(self._align, request)))

    def read(self, after: Cursor, wait_s: float, selection: Selection | None = None) -> list[Block]:
        """Return the shard's model updates after version `after`, waiting up to `wait_s` for the first.

        Raises CorruptBlockError. After BlockGapError or ForeignBlockError, reload a snapshot with base().
        """
        request = messages.read_request(self._requested, after, int(wait_s * 1_000), selection)
        return list(self._blocks(self._read, request, wait_s + self._deadline_s))

    def base(self, selection: Selection | None = None) -> Block:
        """Return a full snapshot of the shard, or the selected part of it. Raises CorruptBlockError."""
        request = messages.base_request(self._requested, selection)
        blocks = list(self._blocks(self._base, request, _BASE_DEADLINE_S))
        if len(blocks) != 1:
            raise CorruptMessageError(
                f"{self._where} sent {len(blocks)} payloads instead of exactly one shard snapshot"
            )
        return blocks[0]

    def close(self) -> None:
        """Close the connection, which fails in-flight calls. Safe to call twice."""
        with self._changing:
            self._closed = True
            pushes = self._pushes
        if pushes is not None:
            pushes.end(self._gone("the client's connection to the shard was closed"))
        self._channel.close()

    def collect(self, call: Any) -> bytes:
        """Wait for an in-flight call and return its response bytes."""
        try:
            response: bytes = call.result()
        except grpc.RpcError as error:
            raise self._named(error) from error
        except grpc.FutureCancelledError as error:
            raise self._gone("the client's connection to the shard was closed") from error
        self._responded()
        return response

    def _begin(self, method: Any, request: bytes) -> Any:
        try:
            return method.future(request, timeout=self._deadline_s, metadata=self._metadata)
        except ValueError as error:  # gRPC raises this for a closed channel
            raise self._gone("the client's connection to the shard was closed") from error

    def _open_pushes(self, requests: Iterator[bytes]) -> Any:
        try:
            return self._push(requests, metadata=self._metadata)
        except ValueError as error:
            raise self._gone("the client's connection to the shard was closed") from error

    def _blocks(self, method: Any, request: bytes, deadline_s: float) -> Iterator[Block]:
        try:
            frames = method(request, timeout=deadline_s, metadata=self._metadata)
        except ValueError as error:  # as in _begin
            raise self._gone("the client's connection to the shard was closed") from error
        try:
            for announced in frames:
                yield self._block(messages.read_block_response(announced), frames)
        except grpc.RpcError as error:
            raise self._named(error, deadline_s) from error
        finally:
            frames.cancel()
        self._responded()

    def _block(self, n_bytes: int, frames: Iterator[bytes]) -> Block:
        try:
            data = np.empty(n_bytes, dtype=np.uint8).data
        except (MemoryError, ValueError) as error:
            raise CorruptMessageError(
                f"{self._where} announced a block of {n_bytes:,} bytes, which does not fit in memory"
            ) from error
        at = 0
        while at < n_bytes:
            piece = next(frames, b"")
            if not 0 < len(piece) <= n_bytes - at:
                raise CorruptMessageError(
                    f"{self._where} sent an unexpected piece of {len(piece)} bytes at offset {at} of a "
                    f"block of {n_bytes} bytes"
                )
            data[at : at + len(piece)] = piece
            at += len(piece)
        return decode_block(data)

    def _named(self, error: grpc.RpcError | None, deadline_s: float | None = None) -> PsError:
        """Convert a gRPC error, or None for a timeout, to a PsError."""
        deadline_s = self._deadline_s if deadline_s is None else deadline_s
        if error is None:
            return self._gone(f"no response within {deadline_s:g} s")
        # Every RpcError from a call is also a grpc.Call, which its type does not express.
        call: Any = error
        code: grpc.StatusCode = call.code()
        if code is grpc.StatusCode.UNAUTHENTICATED:
            return TokenRefusedError(self._where)
        if code is grpc.StatusCode.RESOURCE_EXHAUSTED:
            return ShapeError(
                f"the message is too large for {self._where} ({call.details()}); use smaller batches"
            )
        if code is grpc.StatusCode.DEADLINE_EXCEEDED:
            return self._gone(f"no response within {deadline_s:g} s")
        return self._gone(f"{code.name.lower()}: {call.details()}")

    def _responded(self) -> None:
        self._unavailable = False

    def _gone(self, why: str) -> ShardUnavailableError:
        self._unavailable = True
        return ShardUnavailableError(self._where, why)


@dataclass(frozen=True, slots=True)
class _PendingPull:
    remote: RemoteShard
    call: Any

    def result(self) -> Pulled:
        """Wait for the rows. The caller owns the arrays and may modify them."""
        pulled = messages.read_pulled_response(self.remote.collect(self.call))
        return Pulled(
            {table: for_kernel(rows) for table, rows in pulled.rows.items()},
            {name: for_kernel(value) for name, value in pulled.dense.items()},
            pulled.versions,
        )
