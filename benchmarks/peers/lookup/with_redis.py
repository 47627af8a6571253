"""Redis as a store of embeddings: MGET through redis-py with hiredis.

A key is the 8 bytes of an ID, and a value is the bytes of its floats. Unlike a replica's client, this one does not
handle missing rows.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np
import redis

from benchmarks.peers.lookup.table import Reader, table_weights
from benchmarks.peers.shard.table import DIM, TIMEOUT_S
from benchmarks.peers.shard.with_redis import HOST, redis_server

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import F32, I64

_FILL_ROWS = 4_096


def _keys(ids: I64) -> list[bytes]:
    return [value.to_bytes(8, "little") for value in ids.tolist()]


@contextmanager
def open_readers(ids: I64) -> Iterator[dict[str, Reader]]:
    """Start redis-server with a row for each ID."""
    with redis_server() as (pid, port), redis.Redis(HOST, port, socket_timeout=TIMEOUT_S) as client:
        weights = table_weights(len(ids))
        for start in range(0, len(ids), _FILL_ROWS):
            rows = slice(start, start + _FILL_ROWS)
            client.mset(dict(zip(_keys(ids[rows]), map(bytes, weights[rows]), strict=True)))
        del weights

        def read(keys: list[bytes]) -> F32:
            values: Any = client.mget(keys)
            return np.frombuffer(b"".join(values), np.float32).reshape(-1, DIM)

        yield {"redis": Reader(pid, _keys, read)}
