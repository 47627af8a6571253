"""The feature IDs of a batch: one feature's column, and all columns packed into one array."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.kernels.packed import copy_ranges

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.base.arrays import F32, I64, U64, Bool

_NO_FIDS = np.empty(0, np.uint64)


@dataclass(frozen=True, slots=True)
class FidColumn:
    """The feature IDs of one feature for every example of a batch.

    fids: uint64[m], the IDs of all examples.
    offsets: int64[size + 1]; example i has fids[offsets[i]:offsets[i + 1]]. If offsets is
        None, every example has exactly one fid, which is the common and fast case.
    weights: float32[m], the weight of each ID in a weighted list, as it was logged.
    """

    fids: U64
    offsets: I64 | None = None
    weights: F32 | None = None

    def select_ids(self, index: I64 | Bool | slice, offsets: I64) -> FidColumn:
        """Return the indexed IDs and their weights, as lists with new offsets."""
        weights = None if self.weights is None else self.weights[index]
        return FidColumn(self.fids[index], offsets, weights)

    @staticmethod
    def empty(size: int, *, weighted: bool = False) -> FidColumn:
        """Return a column of `size` examples that have no feature IDs."""
        weights = np.empty(0, np.float32) if weighted else None
        return FidColumn(np.empty(0, np.uint64), np.zeros(size + 1, np.int64), weights)

    def slice(self, rows: slice) -> FidColumn:
        """Return a view of a contiguous range of examples."""
        if self.offsets is None:
            return FidColumn(self.fids[rows])
        offsets = self.offsets[rows.start : rows.stop + 1]
        return self.select_ids(slice(offsets[0], offsets[-1]), offsets - offsets[0])

    @property
    def lengths(self) -> I64:
        """The number of feature IDs in each example, int64[size]."""
        return np.ones(len(self.fids), np.int64) if self.offsets is None else np.diff(self.offsets)

    def take(self, rows: I64, most: int | None = None) -> FidColumn:
        """Select examples (int64[k]) in the given order, keeping at most the first `most` IDs of each."""
        if self.offsets is None:
            return FidColumn(self.fids[rows])
        begins = self.offsets[rows]
        lengths = self.offsets[rows + 1] - begins
        lengths = lengths if most is None else np.minimum(lengths, most)
        offsets = np.zeros(len(rows) + 1, np.int64)
        np.cumsum(lengths, out=offsets[1:])
        # An ID's old index is its new index, plus the distance by which the start of its list moves.
        places = np.arange(offsets[-1]) + np.repeat(begins - offsets[:-1], lengths)
        return self.select_ids(places, offsets)

    def repeat(self, size: int) -> FidColumn:
        """Return `size` copies of the column's only example."""
        if self.offsets is None:
            return FidColumn(self.fids.repeat(size))
        weights = None if self.weights is None else np.tile(self.weights, size)
        return FidColumn(np.tile(self.fids, size), np.arange(size + 1) * len(self.fids), weights)

    def filter_ids(self, kept: Bool) -> FidColumn:
        """Return a multi-valued column with only the IDs that the mask `kept` (bool[m]) selects."""
        if kept.all():
            return self
        # before[j] counts the kept IDs before index j, so it maps each old offset to the new one.
        before = np.zeros(len(kept) + 1, np.int64)
        np.cumsum(kept, out=before[1:])
        return self.select_ids(kept, before[self.offsets])

    def with_rows_replaced(self, rows: Bool, other: FidColumn) -> FidColumn:
        """Return the column with the IDs of `other` for the examples that the mask `rows` selects."""
        # In the concatenation, example i of `other` is at len(rows) + i.
        return FidColumn.concatenate([self, other]).take(np.arange(len(rows)) + rows * len(rows))

    @staticmethod
    def concatenate(columns: Sequence[FidColumn]) -> FidColumn:
        fids = np.concatenate([column.fids for column in columns])
        if all(column.offsets is None for column in columns):
            return FidColumn(fids)
        lengths = np.concatenate([column.lengths for column in columns])
        parts = [column.weights for column in columns if column.weights is not None]
        weights = np.concatenate(parts) if parts else None
        return FidColumn(fids, np.append(0, np.cumsum(lengths)), weights)


class PackedColumns(Mapping[str, FidColumn]):
    """The feature IDs of k features in one array, so that one kernel call can process all of them.

    The IDs that example i has in column c begin at fids[starts[c] + offsets[lines[c], i]]. Slices and selections
    share `fids`, and a feature's FidColumn is a view that is made on first use.

    For example, two examples with the users u0 and u1 and the tags [a] and [b, c] are packed as
    fids = [u0, u1, a, b, c], starts = [0, 2], lines = [0, 1] and offsets = [[0, 1, 2], [0, 1, 3]].

    starts: int64[k], the index in `fids` to which each column's offsets are relative.
    lines: int64[k], the row (line) of `offsets` that each column uses.
    offsets: int64[lines, size + 1]. Line 0 rises in steps of 1, and serves all columns with one ID per example.
        A line need not begin at 0, because slice() only drops entries from it.
    is_compact: Whether `fids` has only the IDs of these columns, in their order.
    weighted: The columns that have weights, as FidColumns, because the packed arrays hold no weights.
    """

    __slots__ = (
        "_position_of",
        "_views",
        "fids",
        "is_compact",
        "lines",
        "names",
        "offsets",
        "starts",
        "weighted",
    )

    def __init__(
        self,
        names: tuple[str, ...],
        fids: U64,
        starts: I64,
        lines: I64,
        offsets: I64,
        weighted: Mapping[str, FidColumn] = {},
        *,
        is_compact: bool = False,
    ) -> None:
        self.names = names
        self.fids = fids
        self.starts = starts
        self.lines = lines
        # Kernels assume row-major order, which np.concatenate() does not guarantee.
        self.offsets = np.ascontiguousarray(offsets)
        self.is_compact = is_compact
        self._position_of = _position_by_name(names)
        self._views = {**weighted}
        self.weighted = weighted

    @staticmethod
    def pack(
        columns: Mapping[str, FidColumn], size: int, names: tuple[str, ...] | None = None
    ) -> PackedColumns:
        """Pack the named columns of `size` examples, by default all. Packed columns are not copied again."""
        if isinstance(columns, PackedColumns):
            return columns if names is None else columns.select(names)
        names = tuple(columns) if names is None else names

        fids = [_NO_FIDS]
        starts = [0]
        lines = []
        offsets = [np.arange(size + 1)]
        for name in names:
            column = columns[name]
            if len(column.fids) != (size if column.offsets is None else column.offsets[-1]):
                raise ValueError(f"column {name!r} does not have the IDs of {size} examples")
            fids.append(column.fids)
            starts.append(starts[-1] + len(column.fids))
            if column.offsets is None:
                lines.append(0)
            else:
                lines.append(len(offsets))
                offsets.append(column.offsets)

        # The last entry of `starts` is the end of the last column.
        layout = np.array(starts[:-1], np.int64), np.array(lines, np.int64), np.array(offsets)
        weighted = {name: columns[name] for name in names if columns[name].weights is not None}
        return PackedColumns(names, np.concatenate(fids), *layout, weighted, is_compact=True)

    @staticmethod
    def from_long_column(column: FidColumn, names: tuple[str, ...]) -> PackedColumns:
        """Split a column into consecutive parts with equally many examples, one part for each name."""
        count = len(names)
        size = (len(column.fids) if column.offsets is None else len(column.offsets) - 1) // count
        first_examples = np.arange(count) * size
        line_zero = np.arange(size + 1)[None]
        zeros = np.zeros(count, np.int64)
        if column.offsets is None:
            return PackedColumns(
                names, column.fids, first_examples, zeros, line_zero, is_compact=True
            )

        # Each part gets its own line. Those offsets already point into the whole array, so all starts are 0.
        offsets = np.concatenate([line_zero, column.offsets[first_examples[:, None] + line_zero]])
        lines = np.arange(1, count + 1)
        return PackedColumns(names, column.fids, zeros, lines, offsets, is_compact=True)

    @staticmethod
    def merge(parts: Sequence[PackedColumns], names: tuple[str, ...]) -> PackedColumns:
        """Return the named columns of parts that have the same examples. If a name recurs, its last column is used."""
        parts = [part for part in parts if part.names] or parts
        if len(parts) == 1:
            return parts[0].select(names)

        starts = []
        lines = []
        offsets = [np.arange(parts[0].size + 1)[None]]
        # All parts share the result's line 0. Their IDs and other lines follow those of the earlier parts, which these count.
        fid_count = line_count = 0
        for part in parts:
            is_list = part.lines > 0
            # Line 0 of a slice does not begin at 0, but that of the result does, so the difference moves into `starts`.
            starts.append(part.starts + np.where(is_list, 0, part.offsets[0, 0]) + fid_count)
            lines.append(part.lines + line_count * is_list)
            offsets.append(part.offsets[1:])
            fid_count += len(part.fids)
            line_count += len(part.offsets) - 1

        return PackedColumns(
            tuple(name for part in parts for name in part.names),
            np.concatenate([part.fids for part in parts]),
            np.concatenate(starts),
            np.concatenate(lines),
            np.concatenate(offsets),
            {name: column for part in parts for name, column in part.weighted.items()},
        ).select(names)

    @property
    def size(self) -> int:
        """The number of examples."""
        return int(self.offsets.shape[1]) - 1

    @property
    def arrays(self) -> tuple[U64, I64, I64, I64]:
        """The arrays in the order in which kernels take them."""
        return self.fids, self.starts, self.lines, self.offsets

    def id_counts(self) -> I64:
        """Return the number of IDs in each column, int64[k]."""
        counts: I64 = (self.offsets[:, -1] - self.offsets[:, 0])[self.lines]
        return counts

    def select(self, names: tuple[str, ...]) -> PackedColumns:
        """Return a view of the named columns, in that order."""
        if names == self.names:
            return self
        positions = _positions(self.names, names)
        weighted = self.weighted
        if weighted:
            weighted = {name: column for name, column in weighted.items() if name in names}
        return PackedColumns(
            names, self.fids, self.starts[positions], self.lines[positions], self.offsets, weighted
        )

    def slice(self, rows: slice) -> PackedColumns:
        """Return a view of a contiguous range of examples."""
        offsets = self.offsets[:, rows.start : rows.stop + 1]
        weighted = self.weighted
        if weighted:
            weighted = {name: column.slice(rows) for name, column in weighted.items()}
        return PackedColumns(self.names, self.fids, self.starts, self.lines, offsets, weighted)

    def take(self, rows: I64) -> PackedColumns:
        """Return a copy of some examples (int64[m]), in the given order."""
        # `begins` and `lengths` are int64[lines, m], with one range of IDs for each selected example.
        begins = np.ascontiguousarray(self.offsets[:, :-1][:, rows])
        lengths = np.subtract(self.offsets[:, 1:][:, rows], begins, order="C")
        offsets = np.zeros((len(lengths), lengths.shape[1] + 1), np.int64)
        lengths.cumsum(axis=1, out=offsets[:, 1:])
        weighted = {name: column.take(rows) for name, column in self.weighted.items()}
        copied = self._copy(begins, lengths, offsets)
        return PackedColumns(self.names, *copied, weighted, is_compact=True)

    def compact(self) -> PackedColumns:
        """Return the columns with `fids` as the concatenation of their IDs."""
        if self.is_compact:
            return self
        # Each column is copied as a single range, so `begins` and `lengths` are int64[lines, 1].
        begins = self.offsets[:, :1].copy()
        offsets = self.offsets - begins
        lengths = offsets[:, -1:].copy()
        copied = self._copy(begins, lengths, offsets)
        return PackedColumns(self.names, *copied, self.weighted, is_compact=True)

    def _copy(self, begins: I64, lengths: I64, offsets: I64) -> tuple[U64, I64, I64, I64]:
        """Copy each column's ranges (`begins` and `lengths`, both [lines, ranges]), and return the new `arrays`.

        offsets: The offsets of the copy. Each line begins at 0, so its last entry is its number of IDs.
        """
        fids = np.empty(offsets[:, -1][self.lines].sum(), np.uint64)
        starts = np.empty_like(self.starts)
        copy_ranges(self.fids, self.starts, self.lines, begins, lengths, fids, starts)
        return fids, starts, self.lines, offsets

    def with_fids(self, fids: U64) -> PackedColumns:
        """Return columns of the same shape that have other values, and no weights."""
        return PackedColumns(self.names, fids, *self.arrays[1:], is_compact=self.is_compact)

    def __getitem__(self, name: str) -> FidColumn:
        view = self._views.get(name)
        if view is None:
            position = self._position_of[name]
            start = self.starts.item(position)
            line = self.lines.item(position)
            begin = self.offsets.item(line, 0)
            end = self.offsets.item(line, -1)
            offsets = self.offsets[line] - begin if line else None
            view = self._views[name] = FidColumn(self.fids[start + begin : start + end], offsets)
        return view

    def __iter__(self) -> Iterator[str]:
        return iter(self.names)

    def __len__(self) -> int:
        return len(self.names)

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle only the IDs of these columns, and not the whole array that they share."""
        return PackedColumns, (self.names, *self.compact().arrays, self.weighted)


@lru_cache(maxsize=256)
def _position_by_name(names: tuple[str, ...]) -> dict[str, int]:
    return {name: position for position, name in enumerate(names)}


@lru_cache(maxsize=256)
def _positions(names: tuple[str, ...], wanted: tuple[str, ...]) -> I64:
    position_of = _position_by_name(names)
    return np.array([position_of[name] for name in wanted], np.int64)
