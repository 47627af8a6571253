"""Categorical features: one id per example, or several."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pyarrow.types as pt

from trilith.base.section import Name, key, section
from trilith.model.arrow import is_list, lists_of
from trilith.model.batch import FidColumn
from trilith.model.errors import FeatureError
from trilith.model.features.feature import (
    DEFAULT_TABLE,
    Pooling,
    ValueFeature,
    attribute_key,
    pooling_key,
)
from trilith.model.features.rows import NOT_TEXT
from trilith.model.fids import column_fids, missing_fid, slot_prefix
from trilith.model.listed_texts import NO_LIST, parts_of
from trilith.model.values import identifiers

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import I64, U64, Bool
    from trilith.model.arrow import Column
    from trilith.model.features.rows import Rows


@section
class Categorical(ValueFeature):
    """One id for each example, from an integer, a text or a boolean."""

    kind = "categorical"
    reads = "id"

    name: str
    column: str
    slot: int
    table: str = DEFAULT_TABLE
    attribute_of: Name | None = attribute_key()

    def __post_init__(self) -> None:
        slot_prefix(self.name, self.slot)

    def extract(self, rows: Rows, done: Mapping[str, FidColumn]) -> FidColumn:
        """The fids, with the identities of model.fids: the text "12", a typed 12 and 12.0 are the same id; null and the
        empty text are the missing id. Raises FeatureError for a missing column.
        """
        del done
        return FidColumn(self.identified(rows)[0])

    def identified(self, rows: Rows) -> tuple[U64, Column]:
        column = rows.identifiers(self.name, self.column)
        return column_fids(slot_prefix(self.name, self.slot), column, rows.missing), column


@section
class MultiValued(ValueFeature):
    """Any number of ids for each example, from a list, or from a text split at a separator."""

    kind = "multi_valued"
    reads = "values"
    has_many = True

    name: str
    column: str
    slot: int
    separator: str | None = key(
        "What separates the values of a text. null: the column has lists.",
        "|",
        min_length=1,
        default=None,
    )
    pooling: Pooling = pooling_key()
    table: str = DEFAULT_TABLE

    def __post_init__(self) -> None:
        slot_prefix(self.name, self.slot)
        if self.separator == "":
            raise FeatureError(self.name, "separator is empty; omit it for list columns")

    def meaning(self) -> dict[str, str]:
        settings = {"column": self.column, "pooling": self.pooling}
        if self.separator is not None:
            # Without one it takes lists alone: it may become one that splits texts, and back.
            settings["separator"] = repr(self.separator)
        return settings

    def extract(self, rows: Rows, done: Mapping[str, FidColumn]) -> FidColumn:
        """The fids, of values as Categorical has them. Raises FeatureError for a missing column.

        Texts are split at the separator, in a list as well. Blanks around what is split are no part of it, and a text
        that is a list of Python or JSON is that list (model.listed_texts). A scalar is a list of one. Missing and empty
        values are dropped; an example may have no value. A repeated value counts each time.
        """
        del done
        fids, _, offsets = self._values(rows)
        present = fids != missing_fid(slot_prefix(self.name, self.slot))
        if present.all():
            return FidColumn(fids, offsets)
        kept = np.zeros(len(fids) + 1, np.int64)
        np.cumsum(present, out=kept[1:])
        return FidColumn(fids[present], kept[offsets])

    def identified(self, rows: Rows) -> tuple[U64, Column]:
        return self._values(rows)[:2]

    def _values(self, rows: Rows) -> tuple[U64, Column, I64]:
        """The fids of all values, the values, and where each row's begin: int64[n + 1]."""
        column = rows.column(self.name, self.column)
        lists = lists_of(column)
        values, failed = identifiers(lists.values)
        if failed is not None:
            self._reject(rows, lists.offsets, failed, NOT_TEXT)
        offsets = lists.offsets
        if pt.is_string(values.type):
            parts = parts_of(values, self.separator, in_lists=is_list(column.type))
            if parts is not None:
                if parts.broken is not None:
                    self._reject(rows, offsets, parts.broken, NO_LIST)
                offsets, values = parts.lists.offsets[offsets], parts.lists.values
        fids = column_fids(slot_prefix(self.name, self.slot), values, rows.missing)
        return fids, values, offsets

    def _reject(self, rows: Rows, offsets: I64, bad: Bool, problem: str) -> None:
        """Reject the rows of some values, of which row i has those from offsets[i] on."""
        at = np.searchsorted(offsets, np.flatnonzero(bad), side="right") - 1
        rows.reject(np.isin(np.arange(rows.size), at), self.name, self.column, problem)
