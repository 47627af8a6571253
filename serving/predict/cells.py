"""Requests as tables of cells, which kernels parse from their bytes, and their conversion to Arrow columns."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.model.columns.canonical import as_string
from trilith.serving import predict_pb2 as pb
from trilith.serving.kernels import wire

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import I64, U8, U64
    from trilith.model.columns.arrow import Column

_LOW_HALF = 0xFFFFFFFF


class WireRequest(NamedTuple):
    """A valid PredictRequest parsed into arrays. serving.kernels describes the fields after `columns`."""

    body: bytes
    size: int
    model: str
    request_id: str
    event_ts_us: int | None
    places: int
    will_report: bool
    dry_run: bool
    explore: pb.Explore | None
    columns: tuple[str, ...]
    kinds: U8
    words: I64
    origins: U8
    order: I64
    shared: int
    fids: U64

    def to_protobuf(self) -> pb.PredictRequest:
        """Decode the request into a regular protobuf message."""
        return pb.PredictRequest.FromString(self.body)

    def sizes(self) -> tuple[int, int]:
        """Return the approximate number of bytes in the context, and in all candidates."""
        firsts = slice(None, None, self.size)
        cells = zip(
            self.origins.tolist(),
            self.kinds[firsts].tolist(),
            self.words[firsts].tolist(),
            strict=True,
        )
        context = sum(
            (word & _LOW_HALF) - (word >> 32) if kind == wire.TEXT else self.words.itemsize
            for origin, kind, word in cells
            if origin == wire.CONTEXT
        )
        return context, max(0, len(self.body) - context) + self.words.nbytes + self.fids.nbytes


def cells_to_columns(
    requests: Sequence[WireRequest], of: I64, candidates: I64
) -> dict[str, Column]:
    """Return the columns that have a value in some row. Row i is candidates[i] of requests[of[i]].

    The requests must have the same `columns`.
    """
    kinds = np.concatenate([request.kinds for request in requests])
    words = np.concatenate([request.words for request in requests])
    origins = np.array([request.origins for request in requests])
    sizes = np.array([request.size for request in requests])
    firsts = (np.cumsum(sizes) - sizes) * origins.shape[1]
    lengths = np.array([len(request.body) for request in requests])
    body_starts = (np.cumsum(lengths) - lengths)[of]
    bodies = np.frombuffer(b"".join([request.body for request in requests]), np.uint8)
    found = {}
    for at, name in enumerate(requests[0].columns):
        if origins[:, at].any():
            is_own = origins[:, at] == wire.CANDIDATES
            cells = (firsts + at * sizes)[of] + candidates * is_own[of]
            column = _cells_to_column(kinds[cells], words[cells], bodies, body_starts)
            if column is not None:
                found[name] = column
    return found


def _cells_to_column(kinds: U8, words: I64, bodies: U8, body_starts: I64) -> Column | None:
    """Convert cells to a typed column, or to None if all are empty. Mixed types become strings."""
    counts = np.bincount(kinds, minlength=wire.TEXT + 1).tolist()
    used = [kind for kind in (wire.INTEGER, wire.NUMBER, wire.TEXT) if counts[kind]]
    typed = []
    for kind in used:
        is_empty = None if counts[kind] == len(kinds) else kinds != kind
        if kind == wire.TEXT:
            typed.append(
                _cells_to_strings(np.where(kinds == kind, words, 0), is_empty, bodies, body_starts)
            )
        else:
            values: Any = words if kind == wire.INTEGER else words.view(np.float64)
            typed.append(pa.array(values, mask=is_empty))
    if len(typed) <= 1:
        return typed[0] if typed else None
    rows = zip(*(array.to_pylist() for array in typed), strict=True)
    given = (next((value for value in row if value is not None), None) for row in rows)
    return pa.array([as_string(value) for value in given], pa.string())


def _cells_to_strings(words: I64, is_empty: Any, bodies: U8, body_starts: I64) -> Column:
    begins = words >> 32
    lengths = (words & _LOW_HALF) - begins
    offsets = np.append(0, np.cumsum(lengths))
    data = bodies[np.repeat(body_starts + begins - offsets[:-1], lengths) + np.arange(offsets[-1])]
    is_valid = None if is_empty is None else pa.array(~is_empty).buffers()[1]
    buffers: Any = [is_valid, pa.py_buffer(offsets.astype(np.int32).data), pa.py_buffer(data.data)]
    return pa.Array.from_buffers(pa.string(), len(words), buffers)
