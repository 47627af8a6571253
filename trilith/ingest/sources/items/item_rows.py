"""Turn the rows of a catalog export into one valid row for each item.

A product may have variants, such as sizes, each in a row of its own. An item is one row of the result, and merges
the rows that get the same ID. A variant gets its parent row's ID unless `keep_variants` is set. Masks have one
element per row of the export, and `np.isin(products, products[mask])` selects all rows of the products that have a
row in `mask`.

A ShopExport describes the format of one shop system with lists of *rules*, such as `hidden` and `sold_out`. A rule maps
columns to regular expressions, as in {"Handle|URL handle": "gift-.*"}, where "A|B" gives two names of one column. A row
matches a list if it matches every column of any one rule. An export of an unknown format has no name and no rules.
"""

from __future__ import annotations

import logging
import re
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.base.formatting import format_count
from trilith.ingest.sources.items.shop_exports import (
    ShopExport,
    find_name,
    match_rows,
    with_decimal_points,
)
from trilith.model.columns.arrow import is_list, null_mask, take_rows, to_simplest_type
from trilith.model.columns.list_parsing import parse_bracketed_list
from trilith.model.columns.values import SHOWN_CHARS, as_strings, to_identifiers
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

    from trilith.base.arrays import I64, U64, Bool
    from trilith.model.columns.arrow import Column
    from trilith.model.columns.missing import MissingStrings
    from trilith.model.features import Feature

logger = logging.getLogger(__name__)
# In a `published` column, these values hide an item, as the usual words do.
DRAFT_VALUES = ("-1", "'-1", "unlisted")
# The attribute that the rules fill in for a file without a stock column.
LISTED = "is_listed"
_TOTALS = ("Total", "TOTAL", "Totals", "Grand Total", "Grand total")


class _StockMasks(NamedTuple):
    """The state of each row of an export. A row without any stock value is in none of the masks."""

    is_offered: Bool
    is_hidden: Bool
    is_sold_out: Bool


@dataclass(frozen=True)
class ItemRows:
    """The rules of `stages.catalog_rows`. `item` is the job's name for the file's column `id`.

    has_variants: Whether rows with one ID are variants. If not, a later row corrects an earlier one.
    counts: The numbers of rows of each kind, and of items, in all merged records.

    The methods take `products`, the first row of each row's product, and `is_child`, a mask of the variants' rows.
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
        # `parents` has the row that the export links each row to as its parent, or the row itself without such a link.
        # `products` has the first row with that parent's product ID, so it also groups rows that only share this ID.
        # `is_extra` marks the rows that only add an image or a translation. arrange() clears their cells.
        parents, products, is_extra = self.export.arrange(columns, self.id)
        all_rows = np.arange(len(parents))
        ids = take_rows(columns[self.id], all_rows if self.keep_variants else parents)
        fids = column_fids(np.uint64(0), to_identifiers(ids)[0], self.missing)
        is_child = (parents != all_rows) | match_rows(self.export.variant, columns)
        stock = self._correct_stock(columns, products, is_child)
        self._complete_attributes(columns, products, is_child)
        rows = self._rows_of_items(ids, ~is_anonymous(fids), is_extra)

        items, last_rows = _number_items(fids[rows], rows)

        # An item's stock comes from a row that is offered, and its other values from the product's own row.
        stock_columns = self.availability.feature.columns if self.availability else ()
        for name, column in columns.items():
            is_preferred = stock.is_offered if name in stock_columns else ~is_child
            columns[name] = self._merge_column(name, column, rows, items, is_preferred)
        columns[self.item] = take_rows(ids, last_rows)
        self._clear_invalid_values(columns)

        self.counts.update(
            rows=len(ids),
            skipped=len(ids) - len(rows),
            variants=int((products != all_rows)[rows].sum()),
            hidden=int(stock.is_hidden[rows].sum()),
            sold_out=int(stock.is_sold_out[rows].sum()),
            items=len(last_rows),
        )
        return pa.RecordBatch.from_pydict(columns), last_rows

    def _rows_of_items(self, ids: Column, has_id: Bool, is_extra: Bool) -> I64:
        """Return the indices of the rows that describe an item, and warn about the others."""
        rows = np.flatnonzero(has_id)
        without_id = len(ids) - len(rows) - is_extra.sum()
        if without_id:
            self.warn(f"{without_id:,} rows have no {self.id}, and are skipped")

        if self.has_variants and len(rows) > 1:
            last_id = ids[int(rows[-1])]
            if str(last_id).rstrip(":") in _TOTALS:
                self.warn(f"the last row, {last_id}, is taken for a sum, and is skipped")
                return rows[:-1]
        return rows

    def _merge_column(
        self, name: str, column: Column, rows: I64, items: I64, is_preferred: Bool
    ) -> Column:
        """Return one value for each item: that of its first preferred variant, or without variants its last.

        `rows[i]` belongs to the item `items[i]`. A cell without a value is chosen only if the item has no other.
        """
        size = len(column)
        item_count = items.max(initial=-1) + 1
        has_value = self._has_value(column)[rows]

        # Each item takes the row with the lowest (rank, row), which is packed as rank * size + row. A preferred
        # variant has the rank 0, and another variant 1. Without variants, later rows have lower ranks, from `size` down
        # to 1. An empty cell ranks after all of these.
        ranks_with_value = ~is_preferred[rows] if self.has_variants else size - rows
        ranks = np.where(has_value, ranks_with_value, size + 1)
        best = np.full(item_count, np.iinfo(np.int64).max)
        np.minimum.at(best, items, ranks * size + rows)
        merged = take_rows(column, best % size)

        # A list instead collects the values of all variants.
        separators = {
            feature.column: feature.separator
            for feature in self.attributes
            if isinstance(feature, MultiValued)
        }
        if self.has_variants and name in separators and item_count < len(rows):
            cells = take_rows(column, rows[has_value])
            return _unite(merged, cells, items[has_value], separators[name])
        return merged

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
    ) -> _StockMasks:
        """Set the stock to 0 or 1 if the rules overrule it, and return the state of each row.

        The first case that applies to a row decides its cell:

        1. It is hidden (`is_hidden`). The cell becomes 0.
        2. It is sold out (`is_out`). The cell becomes 0, or stays as it is if it already reads as unavailable.
        3. It can be bought although its cell may not read so (`is_forced_in_stock`). The cell becomes 1. The row has a
           word such as InStock in a numeric column, allows backorders, or shares the stock of its product.
        4. Otherwise, the cell keeps its value.
        """
        export = self.export
        stock = self.availability.feature.columns[0] if self.availability else ""
        rules = [*export.hidden, *export.unlisted, *export.sold_out]
        has_rule_column = any(find_name(names, columns) for rule in rules for names in rule)
        if stock == LISTED and has_rule_column:
            columns.setdefault(stock, pa.array(["1"] * len(products)))
        if self.availability is None or stock not in columns:
            no_rows = np.zeros_like(is_child)
            return _StockMasks(is_offered=~no_rows, is_hidden=no_rows, is_sold_out=no_rows)
        if rules and not has_rule_column:
            # The warning names one column of the first rule, by the first of its names.
            column_names = min(rules[0])
            first_name = column_names.partition("|")[0]
            self.warn(f"the file has no {first_name}, so it hides no item")

        # Read each row's visibility and its own stock cell.
        is_hidden = self._hidden_rows(columns, products, is_child)
        has_value, is_unavailable = self.availability.read(self._input_rows(columns))
        # A numeric stock column may also hold words, such as InStock.
        is_word = ~has_value & self._has_value(columns[stock])
        has_available_word, has_unavailable_word = (
            is_word & match_rows([{stock: "|".join(words)}], columns)
            for words in (AVAILABLE_WORDS, UNAVAILABLE_WORDS)
        )

        # A row that allows backorders counts as in stock, unless a rule marks it as sold out.
        is_backordered = (is_unavailable | is_word) & match_rows(export.backorders, columns)
        is_forced_in_stock = has_available_word | is_backordered
        lacks_stock = (has_unavailable_word | is_unavailable) & ~is_forced_in_stock
        is_out = lacks_stock | match_rows(export.sold_out, columns)

        # Only a known format tells the variants from their product's own row.
        is_known_format = export.name is not None
        if is_known_format:
            # Variants that share their product's stock are sold out exactly if the product is.
            is_shared = match_rows(export.shared_stock, columns) & ~is_child
            shares_stock = is_child & np.isin(products, products[is_shared])
            is_out[shares_stock] = np.isin(products[shares_stock], products[is_shared & is_out])
            is_forced_in_stock |= shares_stock & is_unavailable
            # A product with variants is sold out if none of them can be bought.
            is_parent = ~is_child & np.isin(products, products[is_child])
            is_buyable_variant = is_child & ~is_out & ~is_hidden
            is_out |= is_parent & ~np.isin(products, products[is_buyable_variant])

        # Write 0 for hidden rows, and for sold-out rows whose cell would not otherwise read as unavailable.
        # The zeros are written last, so they win if a row is in both masks.
        would_seem_available = is_forced_in_stock | ~is_unavailable
        is_forced_to_zero = is_hidden | (is_out & would_seem_available)
        if is_forced_to_zero.any() or is_forced_in_stock.any():
            values = np.array(as_strings(columns[stock])[0].to_pylist(), object)
            values[is_forced_in_stock] = "1"
            values[is_forced_to_zero] = "0"
            columns[stock] = pa.array(values, pa.string())

        is_offered = (has_value | is_forced_in_stock) & ~is_out & ~is_hidden
        return _StockMasks(is_offered, is_hidden, is_sold_out=is_out & ~is_hidden)

    def _hidden_rows(self, columns: dict[str, Column], products: I64, is_child: Bool) -> Bool:
        """Return a mask of the rows that the export's rules or a `published` column hide."""
        rows = self._input_rows(columns)
        unpublished = [*unavailable_values("auto"), *DRAFT_VALUES]
        is_hidden = match_rows(self.export.hidden, columns)
        is_unlisted = match_rows(self.export.unlisted, columns) & ~is_child
        is_hidden |= np.isin(products, products[is_unlisted])

        rule_columns = [find_name(names, columns) for rule in self.export.hidden for names in rule]
        for name in [*rule_columns, *self.published]:
            if name not in rows:
                continue
            if name in self.published:
                _, is_unpublished = Availability(Categorical(name, name, 1), unpublished).read(rows)
                is_hidden |= is_unpublished
            # Variants often leave the product's columns empty. If a product's own row has a value in this column
            # and is hidden, its variants and its rows without a value are hidden too.
            is_stated = self._has_value(columns[name]) & ~is_child
            is_hidden |= ~is_stated & np.isin(products, products[is_hidden & is_stated])
        return is_hidden

    def _complete_attributes(
        self, columns: dict[str, Column], products: I64, is_child: Bool
    ) -> None:
        """Normalize mixed decimals, and give the variants that stay apart the values of their product."""
        # Variants also stay apart if the job identifies items by another column than the export's product ID.
        product_column = find_name(self.export.id, columns)
        are_apart = self.keep_variants or product_column not in ("", self.id)
        for feature in self.attributes:
            is_stock = self.availability is not None and feature == self.availability.feature
            for name in columns.keys() & feature.columns:
                if self.export.mixes_decimals and feature.reads == "number":
                    columns[name] = with_decimal_points(columns[name])
                may_inherit = are_apart and not is_stock
                if may_inherit and not re.fullmatch(self.export.not_inherited, name, re.IGNORECASE):
                    columns[name] = self._inherit_values(columns[name], products, is_child)

    def _inherit_values(self, column: Column, products: I64, is_child: Bool) -> Column:
        """Fill each empty cell from the last row of its product that has a value and is no variant."""
        rows = np.arange(len(products))
        has_value = self._has_value(column)
        source_rows = np.full_like(rows, -1)  # row -1 gives null
        np.maximum.at(source_rows, products, np.where(has_value & ~is_child, rows, -1))
        return take_rows(column, np.where(has_value, rows, source_rows[products]))

    def _clear_invalid_values(self, columns: dict[str, Column]) -> None:
        """Replace the values that a feature rejects with null, in place, so that their items are still loaded."""
        # One bad row, such as a second header, can affect many features. They then share a warning.
        invalid_by_first_row: dict[int, list[_InvalidValues]] = {}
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
                value = str(columns[rejection.column][first])[:SHOWN_CHARS]
                example = f"{value!r} of {columns[self.item][first]} {rejection.problem}"
                invalid = _InvalidValues(feature.name, len(rows.rejections), example)
                invalid_by_first_row.setdefault(first, []).append(invalid)

                kept = np.arange(rows.size)
                kept[[*rows.rejections]] = -1  # row -1 gives null
                columns[rejection.column] = take_rows(columns[rejection.column], kept)

        for group in invalid_by_first_row.values():
            self.warn(_invalid_values_warning(*group))


class _InvalidValues(NamedTuple):
    """The number of items whose values a feature rejects, and a description of the first such value."""

    feature: str
    item_count: int
    example: str


def _invalid_values_warning(first: _InvalidValues, *others: _InvalidValues) -> str:
    items = format_count(first.item_count, "item")
    warning = (
        f"{first.feature} is left out for {items}; correct their values, or the feature's settings. "
        f"For example, {first.example}"
    )
    if not others:
        return warning

    counts = ", ".join(
        f"{other.feature} ({format_count(other.item_count, 'item')})" for other in others
    )
    return f"{warning}. That item also has invalid values of these features: {counts}"


def _number_items(fids: U64, rows: I64) -> tuple[I64, I64]:
    """Number the items in the order of their last rows. `fids[i]` is the hashed ID in row `rows[i]`.

    Returns the item of each of `rows`, and the last row of each item.
    """
    # Encoding the reversed IDs numbers them from the end. The IDs a, b, a get the codes 0, 1, 0 and the items 1, 0, 1.
    codes = np.asarray(pa.array(fids[::-1]).dictionary_encode().indices)[::-1]
    items = codes.max(initial=0) - codes.astype(np.int64)
    last_rows = np.zeros(items.max(initial=-1) + 1, np.int64)
    np.maximum.at(last_rows, items, rows)
    return items, last_rows


def _unite(first: Column, cells: Column, items: I64, separator: str | None) -> Column:
    """Return the distinct values of all cells of each item, or `first` if its cells cannot be joined.

    `first` has one value per item, and `cells[i]` belongs to the item `items[i]`. The cells are either Arrow lists
    of scalars (`is_typed`), or strings whose values are split at `separator`.
    """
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
