"""Read single facts from a checkpoint's worker state, which is otherwise opaque to the store."""

from __future__ import annotations

import zlib
from typing import Any

import msgpack

# The state is a header of this size, and then compressed msgpack up to this size (worker.accounting.state).
_HEADER_BYTES = 9
_MOST_STATE_BYTES = 64 << 20


def read_worker_fields(worker: bytes) -> dict[str, Any]:
    """Return the members of a serialized worker state, or none if it is unreadable."""
    try:
        state = zlib.decompressobj().decompress(worker[_HEADER_BYTES:], _MOST_STATE_BYTES)
        return dict(msgpack.unpackb(state))
    except zlib.error, ValueError, TypeError:
        return {}
