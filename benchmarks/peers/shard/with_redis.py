"""Redis as an embedding table, with the cheapest settings that were found.

Redis only stores the rows, so AdaGrad runs in the client and counts there. With several workers, this would lose
updates, which the other two systems do not.

| Choice | Kept | Also tried |
|---|---|---|
| Commands | HSET and HMGET of one hash, in one round trip | MSET and MGET; pipelines of SET and GET |
| Values | A row's weights with its accumulators | Separate values, which make a read about 20% cheaper, and a step 50% more expensive |
| Client | Requests and responses as NumPy arrays | redis-py with hiredis, which costs the client several times as much |
| Memory | Transparent huge pages, as the shard has | Normal pages |

Keys are the 8 bytes of an ID, and persistence is off. Redis has no I/O threads, because they help only with many clients.
"""

from __future__ import annotations

import socket
import tempfile
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np

from benchmarks.peers.shard import table

if TYPE_CHECKING:
    from collections.abc import Iterator
    from io import BufferedReader

    from trilith.base.arrays import F32, I64, U64

HOST = "127.0.0.1"
_FILL_ROWS = 4_096

# Keys and values have fixed sizes, so a list of RESP bulk strings is an array of records.
_KEY = np.dtype([("header", "S4"), ("data", np.uint64), ("end", "S2")])
_VALUE = np.dtype([("header", "S6"), ("data", np.float32, (2, table.DIM)), ("end", "S2")])
_ENTRY = np.dtype([("key", _KEY), ("value", _VALUE)])


def _encode(strings: np.ndarray, data: np.ndarray) -> None:
    """Fill an array of _KEY or _VALUE with one bulk string for each element of `data`."""
    strings["header"] = b"$%d\r\n" % strings.dtype["data"].itemsize
    strings["data"] = data
    strings["end"] = b"\r\n"


def _command(name: bytes, arguments: int) -> bytes:
    """Return the start of a command on the hash, which `arguments` more strings must follow."""
    return b"*%d\r\n$%d\r\n%s\r\n$4\r\nrows\r\n" % (2 + arguments, len(name), name)


def _hset(keys: U64, values: F32) -> list[bytes | memoryview]:
    entries = np.empty(len(keys), _ENTRY)
    _encode(entries["key"], keys)
    _encode(entries["value"], values)
    return [_command(b"HSET", 2 * len(keys)), entries.view(np.uint8).data]


def _hmget(keys: U64) -> list[bytes | memoryview]:
    strings = np.empty(len(keys), _KEY)
    _encode(strings, keys)
    return [_command(b"HMGET", len(keys)), strings.view(np.uint8).data]


class RedisTable:
    """A RemoteTable in which a row is float32[2, DIM]: its weights, and then its accumulators."""

    def __init__(
        self, pid: int, connection: socket.socket, responses: BufferedReader, ids: U64
    ) -> None:
        self.pid = pid
        self._connection = connection
        self._responses = responses
        self._ids = ids
        self._keys = ids[:0]
        self._values: F32 = np.empty((0, 2, table.DIM), np.float32)

    def keys(self, rows: I64) -> U64:
        return self._ids[rows]

    def read(self, keys: U64) -> F32:
        self._send(_hmget(keys))
        return self._receive_rows(keys)

    def step(self, gradients: F32, next_keys: U64) -> F32:
        weights = self._values[:, 0]
        accumulators = self._values[:, 1]
        accumulators += gradients * gradients
        weights -= table.LEARNING_RATE * gradients / (np.sqrt(accumulators) + table.EPSILON)

        self._send(_hset(self._keys, self._values) + _hmget(next_keys))
        self._expect(b":0\r\n")  # the number of new rows
        return self._receive_rows(next_keys)

    def fill(self) -> None:
        """Create every row."""
        initial = np.zeros((2, table.DIM), np.float32)
        initial[1] = table.INITIAL_ACCUMULATOR
        for start in range(0, len(self._ids), _FILL_ROWS):
            keys = self._ids[start : start + _FILL_ROWS]
            self._send(_hset(keys, initial))
            self._expect(b":%d\r\n" % len(keys))

    def _send(self, parts: list[bytes | memoryview]) -> None:
        self._connection.sendall(b"".join(parts))

    def _expect(self, expected: bytes) -> None:
        if (line := self._responses.readline()) != expected:
            raise table.BenchmarkError(f"Redis responded with {line!r} instead of {expected!r}")

    def _receive_rows(self, keys: U64) -> F32:
        self._expect(b"*%d\r\n" % len(keys))
        strings = np.empty(len(keys), _VALUE)
        if self._responses.readinto(strings.view(np.uint8).data) != strings.nbytes:
            raise table.BenchmarkError("Redis closed the connection during a response")

        self._keys = keys
        self._values = strings["data"]
        return self._values[:, 0]


def _free_port() -> int:
    with socket.create_server((HOST, 0)) as listener:
        return int(listener.getsockname()[1])


@contextmanager
def redis_server() -> Iterator[tuple[int, int]]:
    """Run an empty redis-server without persistence, and yield its process ID and port."""
    port = _free_port()
    with tempfile.TemporaryDirectory(prefix="trilith-") as folder:
        command = ["redis-server", "--bind", HOST, "--port", str(port), "--dir", folder]
        command += ["--save", "", "--appendonly", "no", "--disable-thp", "no"]
        with table.server_process(command, {"MALLOC_CONF": "thp:always"}) as server:
            # Only the log shows that the port belongs to this server, and not to another program.
            while "Ready to accept connections" not in table.next_line(server, "redis-server"):
                pass
            yield server.pid, port


@contextmanager
def open_table(ids: U64) -> Iterator[RedisTable]:
    """Start redis-server with a row for each ID."""
    with (
        redis_server() as (pid, port),
        socket.create_connection((HOST, port), table.TIMEOUT_S) as connection,
        connection.makefile("rb") as responses,
    ):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        remote = RedisTable(pid, connection, responses, ids)
        remote.fill()
        yield remote
