"""Categorical features, with one or several IDs per example."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow.types as pt

from trilith.base.section import Name, key, section
from trilith.model.batch import FidColumn
from trilith.model.columns.arrow import as_lists, is_list
from trilith.model.columns.list_parsing import NO_LIST, split_values
from trilith.model.columns.values import to_identifiers
from trilith.model.errors import FeatureError
from trilith.model.features.feature import (
    DEFAULT_TABLE,
    Pooling,
    ValueFeature,
    attribute_of_field,
    pooling_field,
)
from trilith.model.features.rows import NOT_TEXT
from trilith.model.fids import column_fids, missing_fid, slot_prefix

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import I64, U64, Bool
    from trilith.model.columns.arrow import Column
    from trilith.model.features.rows import InputRows


@section
class Categorical(ValueFeature):
    """A categorical feature with one ID per example, read from an integer, string or boolean column."""

    kind = "categorical"
    reads = "id"
    is_elementwise = True

    name: str
    column: str
    slot: int
    table: str = DEFAULT_TABLE
    attribute_of: Name | None = attribute_of_field()

    def __post_init__(self) -> None:
        slot_prefix(self.name, self.slot)

    def extract(self, rows: InputRows, done: Mapping[str, FidColumn]) -> FidColumn:
        """Return the feature IDs. "12", 12 and 12.0 are the same ID, and null and "" are missing.

        Raises FeatureError if the column is missing.
        """
        del done
        return FidColumn(self.fids_and_values(rows)[0])

    def fids_and_values(self, rows: InputRows) -> tuple[U64, Column]:
        column = rows.id_column(self.name, self.column)
        return column_fids(slot_prefix(self.name, self.slot), column, rows.missing), column


@section
class MultiValued(ValueFeature):
    """A categorical feature with any number of IDs per example, read from a list or a delimited string."""

    kind = "multi_valued"
    reads = "values"
    has_many = True
    is_elementwise = True

    name: str
    column: str
    slot: int
    separator: str | None = key(
        "Delimiter between the values in a string. If null, the column must hold lists.",
        "|",
        min_length=1,
        default=None,
    )
    pooling: Pooling = pooling_field()
    table: str = DEFAULT_TABLE
    attribute_of: Name | None = attribute_of_field()
    max_values: int = key(
        "With `attribute_of`, the number of values that can be stored per ID, at 8 bytes each. Records "
        "with more values are quarantined, unless `truncate` is set.",
        100,
        ge=1,
        le=1_000,
        default=32,
    )
    truncate: bool = key(
        "With `attribute_of`, whether to keep the first `max_values` values of a longer list or text, and "
        "to treat a malformed list as missing, instead of quarantining the record.",
        True,
        default=False,
    )

    def __post_init__(self) -> None:
        slot_prefix(self.name, self.slot)
        if self.separator == "":
            raise FeatureError(self.name, "separator is empty; omit it for list columns")

    def identity_settings(self) -> dict[str, Any]:
        settings = ValueFeature.identity_settings(self)
        del settings["max_values"], settings["truncate"]
        return settings

    def checkpointed_settings(self) -> dict[str, str]:
        settings = {"column": self.column, "pooling": self.pooling}
        if self.separator is not None:
            # Omit an unset separator, so that a feature can gain or lose one without a reset.
            settings["separator"] = repr(self.separator)
        return settings

    def extract(self, rows: InputRows, done: Mapping[str, FidColumn]) -> FidColumn:
        """Return the feature IDs of each example's values. Raises FeatureError if the column is missing.

        Strings are split at the separator and stripped, also inside lists. Python and JSON list literals are
        parsed (model.columns.list_parsing), and a scalar is a list of one. Missing and empty values are dropped, so
        an example may have none. Repeated values count each time.
        """
        del done
        fids, _, offsets = self._extract_values(rows.isolated_view() if self.truncate else rows)
        present = fids != missing_fid(slot_prefix(self.name, self.slot))
        found = FidColumn(fids, offsets).filter_ids(present)
        if self.attribute_of is not None:
            if self.truncate:
                return found.take(np.arange(rows.size), self.max_values)
            problem = f"has more than {self.max_values} values; raise the feature's max_values"
            rows.reject(found.lengths > self.max_values, self.name, self.column, problem)
        return found

    def fids_and_values(self, rows: InputRows) -> tuple[U64, Column]:
        return self._extract_values(rows.isolated_view() if self.truncate else rows)[:2]

    def _extract_values(self, rows: InputRows) -> tuple[U64, Column, I64]:
        """Return the feature IDs of all values, the values, and the row offsets (int64[n + 1])."""
        column = rows.column(self.name, self.column)
        lists = as_lists(column)
        values, failed = to_identifiers(lists.values)
        if failed is not None:
            self._reject_rows(rows, lists.offsets, failed, NOT_TEXT)
        offsets = lists.offsets
        if pt.is_string(values.type):
            parts = split_values(values, self.separator, in_lists=is_list(column.type))
            if parts is not None:
                if parts.broken is not None:
                    self._reject_rows(rows, offsets, parts.broken, NO_LIST)
                offsets, values = parts.lists.offsets[offsets], parts.lists.values
        fids = column_fids(slot_prefix(self.name, self.slot), values, rows.missing)
        return fids, values, offsets

    def _reject_rows(self, rows: InputRows, offsets: I64, bad: Bool, problem: str) -> None:
        """Reject the rows that contain a bad value. Row i's values start at offsets[i]."""
        at = np.searchsorted(offsets, np.flatnonzero(bad), side="right") - 1
        rows.reject(np.isin(np.arange(rows.size), at), self.name, self.column, problem)
