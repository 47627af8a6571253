"""A gRPC load generator that needs one tenth of the CPU of gRPC's own client.

gRPC's Python client saturates at 5,000 calls per second, and then measures its own delays. This client sends pre-encoded
HTTP/2 frames and parses only enough to count responses. Like PredictClient, it does not resend rejected requests.
"""

from __future__ import annotations

import select
import socket
import struct
import time
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _GOAWAY, _WINDOW = 0, 1, 3, 4, 6, 7, 8
_END_STREAM, _ACK, _END_HEADERS = 1, 1, 4
_FRAME_BYTES = 16_384
_REJECTED_STREAM, _CANCEL = 7, 8
_REJECTED_BY_HTTP2 = "refused by HTTP/2"
_INITIAL_WINDOW = 65_535
_LARGEST_WINDOW = (1 << 31) - 1
_RECEIVED_BYTES = 1 << 20
# How long the last calls are waited for beyond their deadline.
_OVERTIME_S = 0.5


@dataclass(slots=True)
class Outcome:
    """What became of calls. within: answered before their deadline, counted from when each was due."""

    within: int = 0
    ends: Counter[str] = field(default_factory=Counter)
    rejected_s: list[float] = field(default_factory=list)


class _Call(NamedTuple):
    """When it was due, and sent. is_second: whether it had been refused."""

    due_s: float
    sent_s: float
    is_second: bool = False


class Connection:
    """One connection to a server, for one method. For one thread."""

    def __init__(
        self,
        port: int,
        path: str,
        requests: Sequence[bytes],
        deadline_s: float,
        *,
        sends_again: bool = False,
        never_sleeps: bool = False,
    ) -> None:
        """sends_again: once, what HTTP/2 refused: gRPC's defaults. PredictClient asks another server instead.
        never_sleeps: be as busy with few calls as with many. Two cores of a virtual machine may be one that takes
        turns, and then the server beside a client that sleeps is up to 1.8 times as fast as beside a busy one.
        """
        self._socket = socket.create_connection(("127.0.0.1", port))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.setblocking(False)
        self._requests = requests
        self._deadline_s = deadline_s
        self._sends_again = sends_again
        self._longest_wait_s = 0.0 if never_sleeps else 0.001
        self._headers = _headers(path, f"{round(deadline_s * 1e3)}m")
        self._stream = 1
        self._window = _INITIAL_WINDOW  # bytes of requests that the server takes now
        settings = struct.pack("!HIHI", 2, 0, 4, _LARGEST_WINDOW)  # no push; answers of any size
        self._out = bytearray(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self._out += _frame(_SETTINGS, 0, 0, settings)
        self._out += _frame(_WINDOW, 0, 0, struct.pack("!I", _LARGEST_WINDOW - _INITIAL_WINDOW))
        self._in = b""
        # By stream, the oldest first.
        self._in_flight: dict[int, _Call] = {}
        self._again: deque[_Call] = deque()
        self._responded: set[int] = set()

    def close(self) -> None:
        """End it."""
        self._socket.close()

    def closed_loop(self, callers: int, seconds: float) -> float:
        """Answers a second to callers that each ask again as soon as answered."""
        outcome = Outcome()
        began_s = time.perf_counter()
        while (now_s := time.perf_counter()) < began_s + seconds:
            while len(self._in_flight) < callers and self._send(_Call(now_s, now_s)):
                pass
            self._exchange(self._longest_wait_s, outcome)
        responded = outcome.within / (time.perf_counter() - began_s)
        self._finish(outcome)
        return responded

    def open_loop(self, due_s: Iterator[float], seconds: float) -> tuple[Outcome, float]:
        """What became of calls that are due at these times, and how many were sent a second."""
        outcome, sent = Outcome(), 0
        waiting: deque[float] = deque()
        began_s = time.perf_counter()
        next_s = began_s + next(due_s)
        while (now_s := time.perf_counter()) < began_s + seconds:
            while next_s <= now_s:
                waiting.append(next_s)
                next_s = began_s + next(due_s, float("inf"))
            while self._again and self._send(self._again[0]):
                self._again.popleft()
            while waiting and self._send(_Call(waiting[0], now_s)):
                waiting.popleft()
                sent += 1
            wait_s = min(self._longest_wait_s, max(0.0, next_s - time.perf_counter()))
            self._exchange(wait_s, outcome)
        outcome.ends["not sent"] = len(waiting)
        self._finish(outcome)
        return outcome, sent / seconds

    def _finish(self, outcome: Outcome) -> None:
        until_s = time.perf_counter() + self._deadline_s + _OVERTIME_S
        while self._in_flight and time.perf_counter() < until_s:
            self._exchange(0.001, outcome)

    def _send(self, call: _Call) -> bool:
        """Begin a call; False where the server takes no more bytes now."""
        stream = self._stream
        body = self._requests[stream // 2 % len(self._requests)]
        size = len(body) + 5
        if size > self._window:
            return False
        self._window -= size
        self._stream += 2
        self._out += _frame(_HEADERS, _END_HEADERS, stream, self._headers)
        message = struct.pack("!BI", 0, len(body)) + body
        for begin in range(0, size, _FRAME_BYTES):
            part = message[begin : begin + _FRAME_BYTES]
            is_last = begin + _FRAME_BYTES >= size
            self._out += _frame(_DATA, _END_STREAM if is_last else 0, stream, part)
        self._in_flight[stream] = call
        return True

    def _exchange(self, wait_s: float, outcome: Outcome) -> None:
        """Write what there is to write, read what has come, and give up calls whose time is over."""
        writes = [self._socket] if self._out else []
        readable, writable, _ = select.select([self._socket], writes, [], wait_s)
        if writable:
            del self._out[: self._socket.send(self._out)]
        if readable:
            received = self._socket.recv(_RECEIVED_BYTES)
            if not received:
                raise ConnectionError("the server has closed the connection")
            self._read(self._in + received, outcome)
        now_s = time.perf_counter()
        while self._in_flight:
            stream, call = next(iter(self._in_flight.items()))
            if now_s - call.sent_s < self._deadline_s:
                break
            self._out += _frame(_RESET, 0, stream, struct.pack("!I", _CANCEL))
            self._end(stream, "late", outcome)

    def _read(self, data: bytes, outcome: Outcome) -> None:
        at = 0
        while len(data) - at >= 9:  # the head of a frame
            high, low, kind, flags, stream = struct.unpack_from("!BHBBI", data, at)
            end = at + 9 + (high << 16 | low)
            if end > len(data):
                break
            if kind == _DATA:
                self._responded.add(stream)
            elif kind == _HEADERS and flags & _END_STREAM:
                # A refusal has no message, and a status that need not be read to know.
                self._end(stream, "answered" if stream in self._responded else "refused", outcome)
            elif kind == _RESET:
                code = int.from_bytes(data[at + 9 : end])
                self._end(
                    stream, _REJECTED_BY_HTTP2 if code == _REJECTED_STREAM else "reset", outcome
                )
            elif kind == _WINDOW and not stream:
                self._window += int.from_bytes(data[at + 9 : end])
            elif kind in (_SETTINGS, _PING) and not flags & _ACK:
                self._out += _frame(kind, _ACK, 0, data[at + 9 : end] if kind == _PING else b"")
            elif kind == _GOAWAY:
                raise ConnectionError(f"the server ends the connection: {data[at + 17 : end]!r}")
            at = end
        self._in = data[at:]

    def _end(self, stream: int, how: str, outcome: Outcome) -> None:
        self._responded.discard(stream)
        call = self._in_flight.pop(stream, None)
        if call is None:
            return  # it was given up, and the answer was on its way
        if self._sends_again and how == _REJECTED_BY_HTTP2 and not call.is_second:
            self._again.append(call._replace(is_second=True))
            return
        now_s = time.perf_counter()
        outcome.ends[how] += 1
        if how == "answered":
            outcome.within += now_s - call.due_s <= self._deadline_s
        elif how in ("refused", _REJECTED_BY_HTTP2):
            outcome.rejected_s.append(now_s - call.sent_s)


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    size = len(payload)
    return struct.pack("!BHBBI", size >> 16, size & 0xFFFF, kind, flags, stream) + payload


def _headers(path: str, timeout: str) -> bytes:
    """The headers of a call in HPACK, with nothing that later calls would refer to."""
    post, http = b"\x83", b"\x86"  # whole lines of its static table
    # Names of the table, and values of our own.
    authority_name, path_name, type_name = b"\x01", b"\x04", b"\x0f\x10"
    return b"".join(
        (
            post,
            http,
            authority_name + _text("localhost"),
            path_name + _text(path),
            type_name + _text("application/grpc"),
            b"\x00" + _text("te") + _text("trailers"),
            b"\x00" + _text("grpc-timeout") + _text(timeout),
        )
    )


def _text(value: str) -> bytes:
    return bytes([len(value)]) + value.encode()
