"""Turn the rows of a catalog export into one valid row for each item."""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.model.columns.arrow import is_list, null_mask, take_rows, to_simplest_type
from trilith.model.columns.list_parsing import parse_bracketed_list
from trilith.model.columns.values import as_strings, to_identifiers
from trilith.model.features import Categorical, MultiValued
from trilith.model.features.availability import Availability, unavailable_values
from trilith.model.features.feature import DenseFeature, FidFeature
from trilith.model.features.rows import InputRows
from trilith.model.fids import MISSING_IDENTITY, column_fids, is_anonymous

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import I64, U64, Bool
    from trilith.model.columns.arrow import Column
    from trilith.model.columns.missing import MissingStrings
    from trilith.model.features import Feature

logger = logging.getLogger(__name__)
# The values by which WooCommerce and Shopify mark a product that is not listed.
DRAFT_VALUES = ("-1", "'-1", "unlisted")
_TOTALS = ("Total", "TOTAL", "Totals", "Grand Total", "Grand total")


@dataclass(frozen=True)
class ItemRows:
    """The rules of `stages.catalog_rows`. `item` is the job's name for the file's column `id`.

    has_variants: Whether rows with one ID are variants. If not, a later row corrects an earlier one.
    """

    item: str
    attributes: Sequence[Feature]
    availability: Availability | None
    missing: MissingStrings
    has_variants: bool
    id: str
    parent: str | None = None
    parent_key: str | None = None
    published: Sequence[str] = ()
    backorders: Mapping[str, str] | None = None
    _warnings: set[str] = field(default_factory=set)

    def merge(self, records: pa.RecordBatch) -> tuple[pa.RecordBatch, I64]:
        """Return one row for each item, and the ascending indices of the items' last records."""
        columns = {name: to_simplest_type(records[name]) for name in records.schema.names}
        parents = self._parent_rows(columns)
        ids = take_rows(columns[self.id], parents)
        fids = column_fids(np.uint64(0), to_identifiers(ids)[0], self.missing)
        is_child = parents != np.arange(len(ids))
        is_offered = self._correct_stock(columns, fids, is_child)
        rows = np.flatnonzero(~is_anonymous(fids))
        if len(rows) < len(ids):
            self.warn(f"{len(ids) - len(rows):,} rows have no {self.id}, and are skipped")
        if self.has_variants and len(rows) > 1 and str(ids[int(rows[-1])]).rstrip(":") in _TOTALS:
            self.warn(f"the last row, {ids[int(rows[-1])]}, is taken for a sum, and is skipped")
            rows = rows[:-1]
        # Number the items in the order of their last records.
        codes = np.asarray(pa.array(fids[rows][::-1]).dictionary_encode().indices)[::-1]
        items = codes.max(initial=0) - codes.astype(np.int64)
        last = np.zeros(items.max(initial=-1) + 1, np.int64)
        np.maximum.at(last, items, rows)
        size, stock = len(ids), self.availability.feature.columns if self.availability else ()
        lists = {f.column: f.separator for f in self.attributes if isinstance(f, MultiValued)}
        for name, column in columns.items():
            # Each item takes the value of the row with the lowest rank.
            has_value = self._has_value(column)[rows]
            ranks = ~is_offered[rows] if name in stock else is_child[rows]
            ranks = np.where(has_value, ranks if self.has_variants else size - rows, size + 1)
            best = np.full(len(last), np.iinfo(np.int64).max)
            np.minimum.at(best, items, ranks * size + rows)
            columns[name] = take_rows(column, best % size)
            if self.has_variants and name in lists and len(last) < len(rows):
                cells = take_rows(column, rows[has_value])
                columns[name] = _unite(columns[name], cells, items[has_value], lists[name])
        columns[self.item] = take_rows(ids, last)
        self._clear_invalid_values(columns)
        return pa.RecordBatch.from_pydict(columns), last

    def warn(self, message: str) -> None:
        """Log a warning about the catalog, once."""
        if message not in self._warnings:
            self._warnings.add(message)
            logger.warning("catalog: %s", message)

    def _has_value(self, column: Column) -> Bool:
        if pa.types.is_nested(column.type):
            return ~null_mask(column)
        fids = column_fids(np.uint64(0), to_identifiers(column)[0], self.missing)
        return np.asarray(fids != MISSING_IDENTITY)

    def _input_rows(self, columns: dict[str, Column]) -> InputRows:
        records = pa.RecordBatch.from_pydict(columns)
        return InputRows(records, np.zeros(len(records), np.int64), self.missing)

    def _correct_stock(self, columns: dict[str, Column], fids: U64, is_child: Bool) -> Bool:
        """Set the stock of unpublished items to 0, and of backorders to 1. Return a mask of the rows that are in stock."""
        rows = self._input_rows(columns)
        if self.availability is None or (stock := self.availability.feature.columns[0]) not in rows:
            return np.ones(rows.size, np.bool_)
        is_hidden = np.zeros(rows.size, np.bool_)
        unpublished = [*unavailable_values("auto"), *DRAFT_VALUES]
        for name in filter(rows.__contains__, self.published):
            is_hidden |= Availability(Categorical(name, name, 1), unpublished).read(rows)[1]
            # Variants often leave the product's columns empty.
            is_stated = self._has_value(columns[name]) & ~is_child
            is_hidden |= ~is_stated & np.isin(fids, fids[is_hidden & is_stated])
        has_value, is_unavailable = self.availability.read(rows)
        is_backorder = np.zeros(rows.size, np.bool_)
        for name, value in (self.backorders or {}).items():
            if name in columns:
                cells = as_strings(columns[name])[0].to_pylist()
                is_backorder |= is_unavailable & np.array(
                    [(c or "") == value for c in cells], np.bool_
                )
        if is_hidden.any() or is_backorder.any():
            values = np.array(as_strings(columns[stock])[0].to_pylist(), object)
            values[is_backorder], values[is_hidden] = "1", "0"
            columns[stock] = pa.array(values, pa.string())
        return has_value & (is_backorder | ~is_unavailable) & ~is_hidden

    def _parent_rows(self, columns: dict[str, Column]) -> I64:
        """Return the row of each row's parent, or its own if the file has no such parent."""
        if self.parent not in columns:
            return np.arange(len(columns[self.id]))
        places = {
            f"{prefix}{key}": at
            for prefix, name in (("", self.id), ("id:", self.id), ("", self.parent_key))
            if name in columns
            for at, key in enumerate(as_strings(columns[name])[0].to_pylist())
            if key
        }
        parents = as_strings(columns[self.parent])[0].to_pylist()
        return np.array([places.get(key or "", at) for at, key in enumerate(parents)], np.int64)

    def _clear_invalid_values(self, columns: dict[str, Column]) -> None:
        for feature in self.attributes:
            if feature.kind == "text" or not columns.keys() >= {*feature.columns}:
                continue
            rows = self._input_rows(columns)
            if isinstance(feature, FidFeature):
                feature.extract(rows, {})
            elif isinstance(feature, DenseFeature):
                feature.extract(rows)
            if rows.rejections:
                first, rejection = min(rows.rejections.items())
                self.warn(
                    f"{len(rows.rejections):,} items, such as {columns[self.item][first]}, are "
                    f"loaded without their {feature.name}, which {rejection.problem}"
                )
                kept = np.arange(rows.size)
                kept[[*rows.rejections]] = -1
                columns[rejection.column] = take_rows(columns[rejection.column], kept)


def _unite(first: Column, cells: Column, items: I64, separator: str | None) -> Column:
    """Return the distinct values of all cells of each item, or `first` if its cells cannot be joined."""
    is_typed = is_list(cells.type) and not pa.types.is_nested(cells.type.value_type)
    if not is_typed and (separator is None or pa.types.is_nested(cells.type)):
        return first
    united: list[dict[Any, None]] = [{} for _ in range(len(first))]
    values: list[Any] = (cells if is_typed else as_strings(cells)[0]).to_pylist()
    for item, cell in zip(items.tolist(), values, strict=True):
        parts = cell
        if not is_typed:
            texts = filter(None, parse_bracketed_list(cell, separator) or ())
            parts = (part.strip() for text in texts for part in text.split(separator))
        united[item] |= dict.fromkeys(parts)
    joined = [[*parts] if is_typed else (separator or "").join(parts) for parts in united]
    column: Column = pa.array(joined, cells.type if is_typed else pa.string())
    return column
