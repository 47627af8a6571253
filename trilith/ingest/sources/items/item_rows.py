"""Turn the rows of a catalog export into one valid row for each item."""

from __future__ import annotations

import logging
import re
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.ingest.sources.items.shop_exports import (
    ShopExport,
    find_name,
    match_rows,
    with_decimal_points,
)
from trilith.model.columns.arrow import is_list, null_mask, take_rows, to_simplest_type
from trilith.model.columns.list_parsing import parse_bracketed_list
from trilith.model.columns.values import as_strings, to_identifiers
from trilith.model.features import Categorical, MultiValued
from trilith.model.features.availability import (
    AVAILABLE_WORDS,
    UNAVAILABLE_WORDS,
    Availability,
    unavailable_values,
)
from trilith.model.features.feature import DenseFeature, FidFeature
from trilith.model.features.rows import InputRows
from trilith.model.fids import MISSING_IDENTITY, column_fids, is_anonymous

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import I64, Bool
    from trilith.model.columns.arrow import Column
    from trilith.model.columns.missing import MissingStrings
    from trilith.model.features import Feature

logger = logging.getLogger(__name__)
# In a `published` column, these values hide an item, as the usual words do.
DRAFT_VALUES = ("-1", "'-1", "unlisted")
# The attribute that the rules fill in for a file without a stock column.
LISTED = "is_listed"
_TOTALS = ("Total", "TOTAL", "Totals", "Grand Total", "Grand total")


@dataclass(frozen=True)
class ItemRows:
    """The rules of `stages.catalog_rows`. `item` is the job's name for the file's column `id`.

    has_variants: Whether rows with one ID are variants. If not, a later row corrects an earlier one.
    counts: The numbers of rows of each kind, and of items, in all merged records.
    """

    item: str
    attributes: Sequence[Feature]
    availability: Availability | None
    missing: MissingStrings
    has_variants: bool
    id: str
    export: ShopExport
    published: Sequence[str] = ()
    keep_variants: bool = False
    counts: Counter[str] = field(default_factory=Counter)
    _warnings: set[str] = field(default_factory=set)

    def merge(self, records: pa.RecordBatch) -> tuple[pa.RecordBatch, I64]:
        """Return one row for each item, and the ascending indices of the items' last records."""
        columns = {name: to_simplest_type(records[name]) for name in records.schema.names}
        parents, products, is_extra = self.export.arrange(columns, self.id)
        own = np.arange(len(parents))
        ids = take_rows(columns[self.id], own if self.keep_variants else parents)
        fids = column_fids(np.uint64(0), to_identifiers(ids)[0], self.missing)
        is_child = (parents != own) | match_rows(self.export.variant, columns)
        is_offered, is_hidden, is_sold_out = self._correct_stock(columns, products, is_child)
        self._complete_attributes(columns, products, is_child)
        rows = np.flatnonzero(~is_anonymous(fids))
        if absent := len(ids) - len(rows) - is_extra.sum():
            self.warn(f"{absent:,} rows have no {self.id}, and are skipped")
        if self.has_variants and len(rows) > 1 and str(ids[int(rows[-1])]).rstrip(":") in _TOTALS:
            self.warn(f"the last row, {ids[int(rows[-1])]}, is taken for a sum, and is skipped")
            rows = rows[:-1]
        # Number the items in the order of their last records.
        codes = np.asarray(pa.array(fids[rows][::-1]).dictionary_encode().indices)[::-1]
        items = codes.max(initial=0) - codes.astype(np.int64)
        last = np.zeros(items.max(initial=-1) + 1, np.int64)
        np.maximum.at(last, items, rows)
        size = len(ids)
        stock = self.availability.feature.columns if self.availability else ()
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
        self.counts.update(
            rows=size,
            skipped=size - len(rows),
            variants=int((products != own)[rows].sum()),
            hidden=int(is_hidden[rows].sum()),
            sold_out=int(is_sold_out[rows].sum()),
            items=len(last),
        )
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

    def _correct_stock(
        self, columns: dict[str, Column], products: I64, is_child: Bool
    ) -> tuple[Bool, Bool, Bool]:
        """Set the stock to 0 or 1 if the rules overrule it. Return masks of the rows in stock, hidden and sold out."""
        export = self.export
        stock = self.availability.feature.columns[0] if self.availability else ""
        rules = [*export.hidden, *export.unlisted, *export.sold_out]
        has_status = any(find_name(names, columns) for rule in rules for names in rule)
        if stock == LISTED and has_status:
            columns.setdefault(stock, pa.array(["1"] * len(products)))
        if self.availability is None or stock not in columns:
            return np.ones_like(is_child), np.zeros_like(is_child), np.zeros_like(is_child)
        if rules and not has_status:
            self.warn(f"the file has no {min(rules[0]).partition('|')[0]}, so it hides no item")
        is_hidden = self._hidden_rows(columns, products, is_child)
        has_value, is_unavailable = self.availability.read(self._input_rows(columns))
        # A numeric stock column may also hold words, such as InStock.
        is_word = ~has_value & self._has_value(columns[stock])
        is_in, is_out = (
            is_word & match_rows([{stock: "|".join(words)}], columns)
            for words in (AVAILABLE_WORDS, UNAVAILABLE_WORDS)
        )
        is_in |= (is_unavailable | is_word) & match_rows(export.backorders, columns)
        is_out = ((is_out | is_unavailable) & ~is_in) | match_rows(export.sold_out, columns)
        if export.name is not None:
            is_shared = match_rows(export.shared_stock, columns) & ~is_child
            follows = is_child & np.isin(products, products[is_shared])
            is_out[follows] = np.isin(products[follows], products[is_shared & is_out])
            is_in |= follows & is_unavailable
            # A product with variants is sold out if none of them can be bought.
            is_parent = ~is_child & np.isin(products, products[is_child])
            is_out |= is_parent & ~np.isin(products, products[is_child & ~is_out & ~is_hidden])
        is_zero = is_hidden | (is_out & (is_in | ~is_unavailable))
        if is_zero.any() or is_in.any():
            values = np.array(as_strings(columns[stock])[0].to_pylist(), object)
            values[is_in], values[is_zero] = "1", "0"
            columns[stock] = pa.array(values, pa.string())
        return (has_value | is_in) & ~is_out & ~is_hidden, is_hidden, is_out & ~is_hidden

    def _hidden_rows(self, columns: dict[str, Column], products: I64, is_child: Bool) -> Bool:
        rows = self._input_rows(columns)
        unpublished = [*unavailable_values("auto"), *DRAFT_VALUES]
        is_hidden = match_rows(self.export.hidden, columns)
        is_hidden |= np.isin(
            products, products[match_rows(self.export.unlisted, columns) & ~is_child]
        )
        names = [find_name(names, columns) for rule in self.export.hidden for names in rule]
        for name in filter(rows.__contains__, [*names, *self.published]):
            if name in self.published:
                is_hidden |= Availability(Categorical(name, name, 1), unpublished).read(rows)[1]
            # Variants often leave the product's columns empty.
            is_stated = self._has_value(columns[name]) & ~is_child
            is_hidden |= ~is_stated & np.isin(products, products[is_hidden & is_stated])
        return is_hidden

    def _complete_attributes(
        self, columns: dict[str, Column], products: I64, is_child: Bool
    ) -> None:
        """Normalize mixed decimals, and give the variants that stay apart the values of their product."""
        are_apart = self.keep_variants or find_name(self.export.id, columns) not in ("", self.id)
        own = np.arange(len(products))
        for feature in self.attributes:
            is_stock = self.availability is not None and feature == self.availability.feature
            for name in columns.keys() & feature.columns:
                if self.export.mixes_decimals and feature.reads == "number":
                    columns[name] = with_decimal_points(columns[name])
                if are_apart and not (
                    is_stock or re.fullmatch(self.export.not_inherited, name, re.IGNORECASE)
                ):
                    has_value = self._has_value(columns[name])
                    sources = np.full_like(own, -1)
                    np.maximum.at(sources, products, np.where(has_value & ~is_child, own, -1))
                    columns[name] = take_rows(
                        columns[name], np.where(has_value, own, sources[products])
                    )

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
