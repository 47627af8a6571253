"""Recognize a shop's product export, and find the product of each row (docs/design/sources.md#catalogs)."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import yaml

from trilith.model.columns.arrow import take_rows, to_string_list
from trilith.model.columns.values import as_strings

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from trilith.base.arrays import I64, Bool
    from trilith.model.columns.arrow import Column

    # A row matches if, for any one mapping, each column matches its regular expression in any letter case.
    Rules = Sequence[Mapping[str, str]]


@dataclass(frozen=True)
class ShopExport:
    """The layout of an export. `A|B` gives two names of one column. A rule for an absent column is ignored."""

    name: str | None = None
    id: str = ""  # the product's ID
    signature: Sequence[str] = ()  # the other columns by which the export is recognized
    stock: str = ""
    parent: str = ""  # names a variant's product, by its ID or its `parent_key`
    parent_key: str = ""
    children: Sequence[str] = ("", "")  # the column that lists variants, and the pattern of an ID
    continuation: Rules = ()  # rows that belong to the product above them
    variant: Rules = ()  # variants that share their ID with a row for the whole product
    extra: Rules = ()  # images and translations, which are skipped if the product has other rows
    not_inherited: str = ""  # a pattern of the columns that a variant never takes from its product
    settings: str = ""  # a pattern of the columns that configure the shop, and describe no product
    hidden: Rules = ()
    unlisted: Rules = ()  # like `hidden`, but ignored in a variant's row
    sold_out: Rules = ()
    backorders: Rules = ()  # rows that are sold without stock
    shared_stock: Rules = ()  # products whose stock applies to all their variants
    mixes_decimals: bool = False  # whether decimal commas and points may occur in one file

    def column_names(self) -> set[str]:
        """Return every name of the columns that the rules read."""
        rules = [*self.continuation, *self.variant, *self.extra, *self.hidden, *self.unlisted]
        rules += [*self.sold_out, *self.backorders, *self.shared_stock]
        columns = {self.id, self.parent, self.parent_key, self.children[0]}.union(*rules)
        return columns.union(*(names.split("|") for names in columns)) - {""}

    def arrange(self, columns: dict[str, Column], item: str) -> tuple[I64, I64, Bool]:
        """Fill in the IDs of continuation rows and clear the extra rows, in place. `item` is the item's column.

        Returns each row's parent row (itself if it has none), its product's first row, and a mask of the extra rows.
        """
        rows = np.arange(len(columns[item]))
        key = find_name(self.id, columns) or item
        # starts[r] is the last row at or before r that is not a continuation.
        starts = np.maximum.accumulate(np.where(match_rows(self.continuation, columns), 0, rows))
        columns[key] = take_rows(columns[key], starts)

        # Find the first row of each ID that is not an extra row. A row without one stays with its continuations.
        ids = cells_of(key, columns)
        is_extra = match_rows(self.extra, columns)
        row_of_id: dict[str, int] = {}
        for row in rows[~is_extra].tolist():
            if ids[row]:
                row_of_id.setdefault(ids[row], row)
        first_rows = np.array(
            [row_of_id.get(cell, starts[row]) for row, cell in enumerate(ids)], np.int64
        )

        is_extra &= first_rows != rows
        if is_extra.any():
            kept = np.where(is_extra, -1, rows)  # row -1 gives null
            columns |= {name: take_rows(column, kept) for name, column in columns.items()}

        parents = self._parent_rows(columns, row_of_id, len(rows))
        return parents, first_rows[parents], is_extra

    def _parent_rows(
        self, columns: Mapping[str, Column], row_of_id: dict[str, int], size: int
    ) -> I64:
        """Return each row's parent row, or the row itself if it has none."""
        # A cell may refer to a product as "12", as "id:12", or by its `parent_key`.
        row_of = row_of_id | {f"id:{product}": row for product, row in row_of_id.items()}
        row_of |= {key: row for row, key in enumerate(cells_of(self.parent_key, columns)) if key}

        parents = np.arange(size)
        for row, cell in enumerate(cells_of(self.parent, columns)):
            parents[row] = row_of.get(cell, row)

        children_column, id_pattern = self.children
        for row, cell in enumerate(cells_of(children_column, columns)):
            for child in row_of.keys() & re.findall(id_pattern, cell):
                parents[row_of[child]] = row
        return parents


@cache
def shop_exports() -> dict[str, ShopExport]:
    """Return the known exports by name."""
    table = yaml.safe_load((files(__package__) / "assets/shop_exports.yaml").read_bytes())
    return {name: ShopExport(name, **keys) for name, keys in table.items()}


def recognize_export(columns: Collection[str], name: str | None = None) -> ShopExport:
    """Return the export with this name, or by default with these columns. An unknown one has no rules."""
    if name is not None:
        return shop_exports().get(name, ShopExport())
    for export in shop_exports().values():
        if all(find_name(names, columns) for names in (export.id, *export.signature)):
            return export
    return ShopExport()


def find_name(names: str, columns: Collection[str]) -> str:
    """Return the name that a file uses for the column `A|B`, or an empty string."""
    return next((name for name in (names, *names.split("|")) if name in columns), "")


def cells_of(names: str, columns: Mapping[str, Column]) -> list[str]:
    """Return the cells of a column as strings, or none if the file lacks it."""
    name = find_name(names, columns)
    return [cell or "" for cell in to_string_list(as_strings(columns[name])[0])] if name else []


def match_rows(rules: Rules, columns: Mapping[str, Column]) -> Bool:
    """Return a mask of the rows that match any of the rules."""
    matches = np.zeros(len(next(iter(columns.values()))), np.bool_)
    for rule in rules:
        is_match = np.ones_like(matches)
        for names, pattern in rule.items():
            cells = cells_of(names, columns)
            if not cells:  # the file lacks the column
                is_match[:] = False
                continue
            matching = {
                cell for cell in set(cells) if re.fullmatch(pattern, cell.strip(), re.IGNORECASE)
            }
            is_match &= [cell in matching for cell in cells]
        matches |= is_match
    return matches


def with_decimal_points(column: Column) -> Column:
    """Rewrite cells such as 12,50 as 12.50."""
    is_text = pa.types.is_string(column.type)
    return pc.replace_substring_regex(column, r"^(\d+),(\d+)$", r"\1.\2") if is_text else column
