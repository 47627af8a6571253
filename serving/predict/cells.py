"""Requests as tables of cells, which kernels parse from their bytes, and their conversion to Arrow columns.

A cell has a kind, which is a bit flag, and a 64-bit word. The word is an integer, the bits of a float64, or
begin << 32 | end, which is a range of bytes for a string and of cells for a list. The cell of column c for
candidate i is firsts[c] + i * varies[c], so all candidates share the cell of a context column.

A missing value has the kind NOTHING, which is 0. A list has the flag LIST and the flag of its values. Ranges are
relative to the cell's own request.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.model.columns.arrow import ListColumn, take_rows
from trilith.model.columns.canonical import as_string
from trilith.serving import predict_pb2 as pb
from trilith.serving.kernels import wire

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import I64, U8, Bool
    from trilith.model.columns.arrow import Column

# Columns are converted together up to this many cells, which bounds the temporary arrays.
_CELLS_AT_ONCE = 1 << 15


class WireRequest(NamedTuple):
    """A valid PredictRequest parsed into arrays. The fields from `model` to `explore` are those of the message.

    body: The serialized request. size: The number of candidates.
    columns: The names of all columns that the server reads or logs, whether or not the request has them.
    kinds, words: One element for each cell. Cell 0 is a missing value, which all absent columns point to.
    firsts, varies: One element for each column.
    context_bytes: The approximate size of the context.
    removed: The removed inputs that the request has. They are not among `columns`.
    """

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
    data: U8  # a view of `body`
    kinds: U8
    words: I64
    firsts: I64
    varies: Bool
    context_bytes: int
    removed: Sequence[str] = ()

    def to_protobuf(self) -> pb.PredictRequest:
        """Decode the request into a regular protobuf message."""
        return pb.PredictRequest.FromString(self.body)

    def for_log(self, now_us: int) -> WireRequest:
        """Return the request with its time, and without the unused capacity of its cells."""
        time_us = now_us if self.event_ts_us is None else self.event_ts_us
        return self._replace(event_ts_us=time_us, kinds=self.kinds.copy(), words=self.words.copy())

    def sizes(self) -> tuple[int, int]:
        """Return the approximate number of bytes in the context, and in all candidates."""
        return self.context_bytes, len(self.body) + self.words.nbytes + self.kinds.nbytes

    def column(self, number: int, size: int) -> Column:
        """Return a column's values for the first `size` candidates."""
        cells = self.firsts[number] + np.arange(size) * self.varies[number]
        return _Cells([self]).to_column(cells, np.zeros(size, np.int64))


def cells_to_columns(
    requests: Sequence[WireRequest], owners: I64, candidates: I64
) -> dict[str, Column]:
    """Return the columns that have a value in some row. Row i is candidates[i] of requests[owners[i]].

    The requests must have the same `columns`.
    """
    table = _Cells(requests)
    names = requests[0].columns
    # Both are [columns, requests]. Adding `cell_starts` turns a request's cell indices into those of `table`.
    firsts = np.array([request.firsts for request in requests]).T + table.cell_starts
    varies = np.array([request.varies for request in requests]).T

    columns = {}
    size = len(owners)
    columns_at_once = max(1, _CELLS_AT_ONCE // max(size, 1))
    for begin in range(0, len(names), columns_at_once):
        part = slice(begin, begin + columns_at_once)
        # The index of each value's cell, as int64[columns, rows].
        cells = firsts[part].take(owners, axis=1) + candidates * varies[part].take(owners, axis=1)
        # A column's kind has the flags of all its cells. A bare LIST means that all lists are empty.
        column_kinds = np.bitwise_or.reduce(table.kinds[cells], axis=1)
        kinds_with_values = {*column_kinds.tolist()} - {wire.NOTHING, wire.LIST}

        # Columns of one kind are converted as one long column.
        for kind in kinds_with_values:
            members = np.flatnonzero(column_kinds == kind)
            # `members` are indices into this part's columns. `values` has `size` rows for each member in turn.
            values = _convert_runs(table, cells[members].reshape(-1), np.tile(owners, len(members)))

            for position, member in enumerate(members.tolist()):
                # A slice that is not copied would count the other columns' buffers in its size.
                columns[names[begin + member]] = pa.concat_arrays(
                    [values.slice(position * size, size)]
                )
    return {name: columns[name] for name in names if name in columns}


def _convert_runs(table: _Cells, cells: I64, owners: I64) -> Column:
    """Return table.to_column(cells, owners), but convert each run of one cell, such as a context's, only once."""
    # For the cells [7, 7, 9, 9], this converts [7, 9], and then takes the rows [0, 0, 1, 1].
    starts_run = np.append(True, cells[1:] != cells[:-1])
    values = table.to_column(cells[starts_run], owners[starts_run])
    if len(values) < len(cells):
        values = take_rows(values, np.cumsum(starts_run) - 1)
    return values


class _Cells:
    """The concatenated cells and bytes of some requests.

    The ranges in the words stay relative to their own request. Request r's cells begin at cell_starts[r], and its
    bytes at _body_starts[r].
    """

    def __init__(self, requests: Sequence[WireRequest]) -> None:
        self.kinds = requests[0].kinds
        self._words = requests[0].words
        if len(requests) > 1:
            self.kinds = np.concatenate([request.kinds for request in requests])
            self._words = np.concatenate([request.words for request in requests])
        self._bodies = np.frombuffer(b"".join([request.body for request in requests]), np.uint8)
        lengths = np.array([(len(request.kinds), len(request.body)) for request in requests])
        starts = lengths.cumsum(axis=0) - lengths  # int64[requests, 2]
        self.cell_starts, self._body_starts = starts.T

    def to_column(self, cells: I64, owners: I64) -> Column:
        """Convert cells to a typed column. `owners` has each cell's request. Mixed types become strings."""
        kinds = self.kinds[cells]
        words = self._words[cells]
        types = int(np.bitwise_or.reduce(kinds))
        if types & wire.LIST:
            # A single value becomes a list that holds its own cell, and a missing value an empty list.
            is_list = kinds >= wire.LIST  # LIST is the highest flag
            lengths = np.where(is_list, _range_lengths(words), kinds != wire.NOTHING)
            begins = np.where(is_list, self.cell_starts[owners] + (words >> 32), cells)
            offsets, value_cells = _expand_ranges(begins, lengths)
            return ListColumn(offsets, self.to_column(value_cells, owners.repeat(lengths))).column

        typed = [
            self._typed_column(kind, words, kinds != kind, owners)
            for kind in (wire.TEXT, wire.INTEGER, wire.NUMBER, wire.BOOLEAN)
            if types & kind
        ]
        if len(typed) <= 1:
            return typed[0] if typed else pa.nulls(len(cells))

        # Each row has a value in at most one of the typed columns.
        rows = zip(*(array.to_pylist() for array in typed), strict=True)
        merged = (next((value for value in row if value is not None), None) for row in rows)
        return pa.array([as_string(value) for value in merged], pa.string())

    def _typed_column(self, kind: int, words: I64, is_empty: Bool, owners: I64) -> Column:
        """Return the cells of one kind as a column, with nulls where `is_empty`."""
        mask: Any = is_empty if is_empty.any() else None
        if kind != wire.TEXT:
            values: Any = words.view(np.float64) if kind == wire.NUMBER else words
            column: Column = pa.array(values != 0 if kind == wire.BOOLEAN else values, mask=mask)
            return column

        begins = self._body_starts[owners] + (words >> 32)
        offsets, places = _expand_ranges(begins, _range_lengths(words) * ~is_empty)
        # Arrow stores strings as a validity bitmap, offsets and bytes.
        buffers: Any = [
            None if mask is None else pa.array(~mask).buffers()[1],
            pa.py_buffer(offsets.astype(np.int32).data),
            pa.py_buffer(self._bodies[places].data),
        ]
        return pa.Array.from_buffers(pa.string(), len(words), buffers)


def _range_lengths(words: I64) -> I64:
    return (words & wire.LOW_HALF) - (words >> 32)


def _expand_ranges(begins: I64, lengths: I64) -> tuple[I64, I64]:
    """Return the offsets of some ranges in their concatenation, and all their indices.

    For example, begins [5, 20] and lengths [2, 1] give the offsets [0, 2, 3] and the indices [5, 6, 20].
    """
    offsets = np.append(0, lengths.cumsum())
    return offsets, (begins - offsets[:-1]).repeat(lengths) + np.arange(offsets[-1])
