"""Score the candidate items of one request, computing shared features such as the user ID only once.

A field is an ID feature. Its number is its index in the layout, and its position is its index in `order`. An entry
holds one field's ID, or list of IDs, for one candidate or for all. With a shared user and three candidates, the entries
are [user, item 0, item 1, item 2, brand 0, brand 1, brand 2]. A shared field's entry is thus at its position, and the n
entries of any other field begin at shared + (position - shared) * n.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.model.batch import Batch, FidColumn, Inputs, Lookup, PackedIndices
from trilith.model.fid_columns import PackedColumns
from trilith.model.kernels.candidates import pool_entries

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from trilith.base.arrays import F32, I64, U64
    from trilith.model.features import FeatureLayout


class FieldIds(NamedTuple):
    """The feature IDs of n candidates, as one entry for each shared field and then n for each other field.

    order: Field indices. The first `shared` fields are the same for all candidates.
    entries: The IDs of the entries. It has offsets if the layout has a multi-valued field, and weights if it has
        a weighted one. The weights of other fields mean nothing.
    """

    layout: FeatureLayout
    size: int
    order: I64
    shared: int
    entries: FidColumn

    def columns(self, fields: Iterable[int], *, repeat: bool = False) -> dict[str, FidColumn]:
        """Return some fields' IDs by name. A shared field has a single example, unless `repeat` is set."""
        layout, size, order, shared, entries = self
        fids = entries.fids
        offsets = entries.offsets

        columns = {}
        positions = dict(zip(order.tolist(), range(len(order)), strict=True))
        for number in fields:
            field = layout.fields[number]
            position = positions[number]
            if position < shared:
                begin = position
                count = 1
            else:
                begin = shared + (position - shared) * size
                count = size

            if field.pooling:
                column = entries.slice(slice(begin, begin + count))
                if column.weights is not None and not field.weighted:
                    column = FidColumn(column.fids, column.offsets)
            else:
                # Each entry of a single-valued field has exactly one ID, so its IDs are adjacent.
                first_id = begin if offsets is None else offsets.item(begin)
                column = FidColumn(fids[first_id : first_id + count])
            columns[field.name] = column.repeat(size) if repeat and count < size else column
        return columns

    def of_field(self, number: int) -> U64:
        """Return a single-valued field's ID for each candidate, or one ID if the candidates share it."""
        [column] = self.columns([number]).values()
        return column.fids

    def without(self, fields: list[int]) -> FieldIds:
        """Return the IDs of all other fields."""
        layout, size, order, shared, entries = self
        # `is_kept` has a flag for each position in `order`, and `mask` has one for each entry.
        is_kept = np.bincount(fields, minlength=len(layout.fields))[order] == 0
        mask = np.concatenate([is_kept[:shared], is_kept[shared:].repeat(size)])

        if entries.offsets is None:
            entries = FidColumn(entries.fids[mask])
        else:
            lengths = entries.lengths
            offsets = np.append(0, lengths[mask].cumsum())
            entries = entries.select_ids(mask.repeat(lengths), offsets)
        return FieldIds(layout, size, order[is_kept], int(is_kept[:shared].sum()), entries)

    def with_fields(self, columns: Mapping[int, FidColumn]) -> FieldIds:
        """Return the IDs with further fields, by index. A column with a single example is shared.

        The new shared fields go first and the other new fields last, so all shared fields still come first.
        """
        shared = {index: column for index, column in columns.items() if has_one_example(column)}
        per_candidate = {index: column for index, column in columns.items() if index not in shared}
        order = np.array([*shared, *self.order.tolist(), *per_candidate], np.int64)
        parts = [*shared.values(), self.entries, *per_candidate.values()]
        if any(part.weights is not None for part in parts):
            parts = [_with_unit_weights(part) if part.weights is None else part for part in parts]
        entries = FidColumn.concatenate(parts)
        return FieldIds(self.layout, self.size, order, self.shared + len(shared), entries)


def _with_unit_weights(column: FidColumn) -> FidColumn:
    return replace(column, weights=np.ones(len(column.fids), np.float32))


def has_one_example(column: FidColumn) -> bool:
    return len(column.fids) == 1 if column.offsets is None else len(column.offsets) == 2


class Lists(NamedTuple):
    """The embeddings of candidates before pooling. Entry e of FieldIds has rows[places[offsets[e]:offsets[e + 1]]].

    poolings: Each field's pooling, as in model.kernels.pooling.
    weights, factors: If a list is weighted, the weight and the FidField.id_factors() of each place.
    """

    places: I64
    offsets: I64
    rows: F32
    poolings: I64
    weights: F32 | None = None
    factors: F32 | None = None


class Candidates(NamedTuple):
    """The model inputs for the n candidate items of a request, with shared features stored only once.

    order: Field indices (int64[fields]). The first `shared` fields are the same for all candidates.
    places: Indices into `fids` and `rows`: one per shared field, then n for each other field.
    rows: The embeddings (float32[u, width]) of the unique feature IDs in `fids` (uint64[u]).
    numbers: The numeric inputs, float32[n, dense_width].
    lists: Set if a field is multi-valued. `rows` is then pooled, and only lists.places indexes `fids`.
    widths: Each table's row width, if there are several tables. `rows` has the rows of all, padded to the widest.
    """

    layout: FeatureLayout
    size: int
    order: I64
    shared: int
    places: I64
    fids: U64
    rows: F32
    numbers: F32
    dense: Mapping[str, F32]
    lists: Lists | None = None
    widths: Mapping[str, int] | None = None

    @property
    def has_labels(self) -> bool:
        return False

    def fids_of(self, feature: str) -> U64:
        """Return a feature's ID for each candidate, or a single ID if the candidates share it."""
        position = self.order.tolist().index(self.layout.field_names.index(feature))
        if position < self.shared:
            begin = position
            count = 1
        else:
            begin = self.shared + (position - self.shared) * self.size
            count = self.size

        places = self.places
        if self.lists is not None:
            places = self.lists.places
            begin = self.lists.offsets[begin]
        return self.fids[places[begin : begin + count]]

    def row_indices(self, fields: Iterable[int], *, repeat: bool = False) -> dict[str, FidColumn]:
        """Return FieldIds.columns(), with an index into `fids` and the unpooled rows in place of each ID."""
        entries = FidColumn(self.places.view(np.uint64))
        if (lists := self.lists) is not None:
            entries = FidColumn(lists.places.view(np.uint64), lists.offsets, lists.weights)
        ids = FieldIds(self.layout, self.size, self.order, self.shared, entries)
        return ids.columns(fields, repeat=repeat)

    def place_matrix(self) -> I64:
        """Return the index into `rows` of each field and candidate, int64[fields, n]."""
        places = np.empty((len(self.order), self.size), np.int64)
        shared = self.shared
        places[self.order[:shared]] = self.places[:shared, None]
        places[self.order[shared:]] = self.places[shared:].reshape(-1, self.size)
        return places

    def pooled(self, offsets: I64, poolings: I64, weights: F32 | None = None) -> Candidates:
        """Return the candidates with one temporary row for each list of `places`; see Lists."""
        places = self.places
        unpooled = as_kernel_input(self.rows)
        factors = None if weights is None else self._id_factors(offsets, weights)
        lists = Lists(places, offsets, unpooled, poolings, weights, factors)

        if factors is not None:  # weighted IDs refer to scaled copies of their rows
            scaled = np.flatnonzero(factors != 1)
            places = places.copy()
            copies = unpooled.take(places[scaled], axis=0) * factors[scaled, None]
            places[scaled] = np.arange(len(unpooled), len(unpooled) + len(scaled))
            unpooled = np.concatenate([unpooled, copies])

        rows = np.empty((len(offsets) - 1, unpooled.shape[1]), np.float32)
        pool_entries(
            places,
            offsets,
            unpooled.reshape(-1),
            poolings,
            self.order,
            self.shared,
            self.size,
            rows.reshape(-1),
        )
        return self._replace(places=np.arange(len(rows)), rows=rows, lists=lists)

    def _id_factors(self, offsets: I64, weights: F32) -> F32:
        """Return the factor by which each place's row is scaled before pooling. It is 1 in unweighted fields."""
        entries = FidColumn(self.places.view(np.uint64), offsets, weights)
        factors = np.ones(len(weights), np.float32)
        end = 0
        for position, number in enumerate(self.order.tolist()):
            begin = end
            end = end + (1 if position < self.shared else self.size)
            field = self.layout.fields[number]
            if field.weighted:
                column = entries.slice(slice(begin, end))
                factors[offsets[begin] : offsets[end]] = field.id_factors(column)
        return factors

    def with_numbers(self, numbers: F32) -> Candidates:
        return self if numbers is self.numbers else self._replace(numbers=numbers)

    def to_inputs(self, *, pooled: bool = False) -> Inputs:
        """Expand the candidates into regular inputs for a model's forward(), repeating the shared fields.

        pooled: Give each list as its one pooled row. The inputs may then have no valid feature IDs.
        """
        layout = self.layout
        n = self.size
        lists = self.lists

        # `entries` is one long column of row indices, with the n candidates of each field in turn.
        matrix = self.place_matrix()
        entries = FidColumn(matrix.reshape(-1).view(np.uint64))
        fids = self.fids
        rows = self.rows
        if lists is not None and pooled:
            fids = np.zeros(len(rows), np.uint64)
        elif lists is not None:
            entries = FidColumn(lists.places.view(np.uint64), lists.offsets)
            # This is entries.take(), through the kernel of packed columns.
            entries = PackedColumns.from_long_column(entries, ("",)).take(matrix.reshape(-1))[""]
            rows = lists.rows

        indices = PackedColumns.from_long_column(entries, layout.field_names)
        if entries.offsets is not None:
            # Mark the single-valued fields as having no lists. In PackedColumns, example i of column c begins at
            # starts[c] + offsets[lines[c], i], and the line 0 stands for one ID per example.
            singles = np.flatnonzero([not field.pooling for field in layout.fields])
            indices.starts[singles] = entries.offsets[singles * n]
            indices.lines[singles] = 0

        # All tables share one Lookup, because `rows` has the rows of all of them.
        places = entries.fids.view(np.int64)
        table = layout.fields[0].table
        counts = np.bincount(places, minlength=len(fids)).astype(np.uint32)
        lookup = Lookup(fids, counts, PackedIndices(indices), places)
        columns = indices.with_fids(fids[places])

        if lists is not None and lists.weights is not None:
            columns = self._with_list_weights(columns, pooled=pooled)

        tables = {table: rows}
        if self.widths:
            tables = {name: as_kernel_input(rows[:, :width]) for name, width in self.widths.items()}
        batch = Batch(n, columns, self.numbers, np.zeros(n, np.int64))
        return Inputs(batch, dict.fromkeys(tables, lookup), tables, self.dense)

    def _with_list_weights(self, columns: PackedColumns, *, pooled: bool) -> PackedColumns:
        """Add the weights of the weighted lists. A pooled row already includes them, and gets the weight 1."""
        fields = {
            index: field.name for index, field in enumerate(self.layout.fields) if field.weighted
        }
        if pooled:
            weighted = {name: _with_unit_weights(columns[name]) for name in fields.values()}
        else:
            lists = self.row_indices(fields, repeat=True)
            weighted = {
                name: replace(column, fids=columns[name].fids) for name, column in lists.items()
            }
        return PackedColumns(columns.names, *columns.arrays, weighted, is_compact=True)
