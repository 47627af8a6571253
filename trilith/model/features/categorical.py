"""Categorical features, with one or several IDs per example."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, Self

import numpy as np
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.base.section import Name, Text, bounded, key, section
from trilith.model.batch import FidColumn
from trilith.model.columns.arrow import as_lists, is_list
from trilith.model.columns.list_parsing import NO_LIST, WEIGHTED_ID, expand_maps, split_values
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.values import to_identifiers
from trilith.model.errors import FeatureError
from trilith.model.features.feature import (
    DEFAULT_TABLE,
    AnyPooling,
    Feature,
    Pooling,
    ValueFeature,
    attribute_of_field,
    pooling_field,
)
from trilith.model.features.rows import NOT_TEXT
from trilith.model.fids import column_fids, missing_fid, slot_prefix, text_identities

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.model.columns.arrow import Column
    from trilith.model.features.rows import InputRows

# As for numeric inputs, the squares of weights must fit into float32.
_LARGEST_WEIGHT = 1e12
_NESTED = "is a list of lists; flatten it, or give each inner position a column of its own"
_RawId = Annotated[int, bounded(ge=-(1 << 63), lt=1 << 64)] | str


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
    weights: Text | None = key(
        "Column with one number per ID, which multiplies its embedding. `mean` then divides by the sum of "
        "the absolute weights, and `sqrtn` by the root of the sum of their squares. If null, all are 1. "
        "If it is the feature's own column, the entries are written as `sports:0.7`, or the column holds maps.",
        "tag_scores",
        default=None,
    )

    @property
    def columns(self) -> tuple[str, ...]:
        return (self.column, self.weights) if self.weights else (self.column,)

    def __post_init__(self) -> None:
        slot_prefix(self.name, self.slot)
        if self.weights and (self.attribute_of or self.truncate):
            raise FeatureError(self.name, "attributes store no weights; send the list in requests")
        if self.separator == "":
            raise FeatureError(self.name, "separator is empty; omit it for list columns")

    def identity_settings(self) -> dict[str, Any]:
        settings = ValueFeature.identity_settings(self)
        del settings["max_values"], settings["truncate"], settings["weights"]
        return settings | ({"weights": self.weights} if self.weights else {})

    def checkpointed_settings(self) -> dict[str, str]:
        settings = {"column": ", ".join(self.columns), "pooling": self.pooling}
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
        weights = self._read_weights(rows, offsets, present)
        column = FidColumn(fids, offsets, weights).filter_ids(present)

        if self.attribute_of is not None:
            if self.truncate:
                return column.take(np.arange(rows.size), self.max_values)
            problem = f"has more than {self.max_values} values; raise the feature's max_values"
            rows.reject(column.lengths > self.max_values, self.name, self.column, problem)
        return column

    def fids_and_values(self, rows: InputRows) -> tuple[U64, Column]:
        return self._extract_values(rows.isolated_view() if self.truncate else rows)[:2]

    def _extract_values(self, rows: InputRows) -> tuple[U64, Column, I64]:
        """Return the feature IDs of all values, the values, and the row offsets (int64[n + 1])."""
        column = rows.column(self.name, self.column)
        lists = as_lists(expand_maps(column) if self.weights == self.column else column)
        values, failed = to_identifiers(lists.values)
        if failed is not None:
            problem = _NESTED if is_list(lists.values.type) else NOT_TEXT
            self._reject_rows(rows, self.column, lists.offsets, failed, problem)

        values, offsets = self._split(rows, self.column, column, values, lists.offsets)
        if self.weights == self.column and pt.is_string(values.type):
            # Keep the ID of each entry, such as "sports" of "sports:0.7".
            values = pc.replace_substring_regex(values, WEIGHTED_ID, r"\1")
        return column_fids(slot_prefix(self.name, self.slot), values, rows.missing), values, offsets

    def _split(
        self, rows: InputRows, name: str, column: Column, values: Column, offsets: I64
    ) -> tuple[Column, I64]:
        """Split the strings among a column's values, and return the new values and row offsets.

        name, column: The raw column and its name. values, offsets: Its flat values, and where each row starts.
        """
        if pt.is_string(values.type):
            parts = split_values(values, self.separator, in_lists=is_list(column.type), gaps=True)
            if parts is not None:
                if parts.broken is not None:
                    self._reject_rows(rows, name, offsets, parts.broken, NO_LIST)
                # A row now starts at the first part of its first value.
                offsets = parts.lists.offsets[offsets]
                values = parts.lists.values
        return values, offsets

    def _read_weights(self, rows: InputRows, offsets: I64, needed: Bool) -> F32 | None:
        """Return a weight for each value of the lists at `offsets`. Only `needed` ones must be valid."""
        name = self.weights
        if name is None:
            return None

        column = rows.column(self.name, name)
        lists = as_lists(expand_maps(column) if name == self.column else column)
        values, weight_offsets = self._split(rows, name, column, lists.values, lists.offsets)
        if name == self.column and pt.is_string(values.type):
            # Keep the weight of each entry, such as "0.7" of "sports:0.7".
            values = pc.replace_substring_regex(values, WEIGHTED_ID, r"\2")

        # The job's markers of missing values, such as 0 or -1, are valid weights.
        # fmin() turns NaN into infinity, which marks a missing weight because _align() can compare it for equality.
        weights = np.fmin(parse_numbers(values).values, np.inf)
        weights = self._align(rows, name, weights, weight_offsets, offsets, gap=np.inf)
        is_valid = np.abs(weights) <= _LARGEST_WEIGHT
        problem = f"must have a number from -1e12 to 1e12 for each ID of {self.column!r}"
        self._reject_rows(rows, name, offsets, needed & ~is_valid, problem)
        return np.where(is_valid, weights, 0).astype(np.float32)

    def _align(
        self, rows: InputRows, name: str, values: Any, offsets: I64, target_offsets: I64, gap: Any
    ) -> Any:
        """Move the values of the parallel column `name` from their `offsets` to `target_offsets`.

        A row whose length differs from its target's is filled with the missing value `gap`. It is also rejected,
        unless it is empty or all its values are missing.
        """
        has_target_length = np.diff(offsets) == np.diff(target_offsets)
        is_kept = has_target_length.repeat(np.diff(offsets))
        aligned = np.full(target_offsets[-1], gap)
        problem = "must have as many values as the list that it describes"
        self._reject_rows(rows, name, offsets, ~is_kept & (values != gap), problem)
        aligned[has_target_length.repeat(np.diff(target_offsets))] = values[is_kept]
        return aligned

    def _reject_rows(self, rows: InputRows, name: str, offsets: I64, bad: Bool, why: str) -> None:
        """Reject the rows that contain a bad value. Row i's values start at offsets[i]."""
        owners = np.searchsorted(offsets, np.flatnonzero(bad), side="right") - 1
        rows.reject(np.bincount(owners, minlength=rows.size) > 0, self.name, name, why)


@section
class IdSequence(MultiValued):
    """An ordered list of IDs from the record or request, such as the videos that a user watched.

    Built-in models pool it. A PyTorch module gets it unpooled and latest first, with its weights apart.
    """

    kind = "sequence"

    of: Name | None = key("Categorical feature whose embeddings it shares.", "video", default=None)
    last: int = key("Number of most recent entries to keep.", 1_000, ge=1, le=65_536, default=100)
    oldest_first: bool = key("Whether the lists end with their latest entry.", True, default=False)
    padding: _RawId | None = key("A value that is removed from the lists.", 0, default=None)
    aligned_with: Name | None = key(
        "Sequence whose entries this one describes. Both lists must be equally long, and that "
        "sequence's `last`, `oldest_first` and `padding` select the entries of both.",
        "watched",
        default=None,
    )
    pooling: AnyPooling = key(  # type: ignore[assignment]
        "How built-in models pool it. `attention` needs `of`.", "mean", default="sqrtn"
    )
    # The remaining fields are not job file keys.
    attribute_of: None = None
    max_values: int = 0
    truncate: bool = False
    keeps_gaps: bool = False  # whether missing values keep their positions, as a module needs
    leader: MultiValued | None = None  # reads the list of `aligned_with`

    @property
    def columns(self) -> tuple[str, ...]:
        names = self.column, self.weights, self.leader.column if self.leader else None
        return tuple(name for name in names if name is not None)

    @property
    def target(self) -> str | None:
        return self.of

    @property
    def max_ids(self) -> int:
        return self.last

    def resolve(self, others: Mapping[str, Feature]) -> Self:
        if self.pooling == "attention" and (self.weights or not self.of):
            raise FeatureError(self.name, "attention needs `of` and no weights; use mean or sqrtn")

        slot = self.slot
        table = self.table
        changes: dict[str, Any] = {}
        if self.of:
            item = others.get(self.of)
            if not isinstance(item, Categorical):
                raise FeatureError(self.name, f"of is {self.of!r}; name a categorical feature")
            slot = item.slot
            table = item.table

        if self.aligned_with:
            other = others.get(self.aligned_with)
            if not isinstance(other, IdSequence) or other.aligned_with:
                raise FeatureError(self.name, "aligned_with must name a sequence without that key")
            changes = {
                "last": other.last,
                "oldest_first": other.oldest_first,
                "padding": other.padding,
                # The leader uses this feature's slot, so that extract() can compare its IDs with `gap` and the padding.
                "leader": MultiValued(other.name, other.column, slot, other.separator),
            }
        return replace(self, slot=slot, table=table, **changes)

    def extract(self, rows: InputRows, done: Mapping[str, FidColumn]) -> FidColumn:
        """Return each example's latest entries, latest first. Missing values count toward `last`."""
        del done
        fids, _, offsets = self._extract_values(rows)
        # `leading` has the IDs that decide which entries stay: those of `aligned_with`, or else this feature's own.
        leading = fids
        gap = missing_fid(slot_prefix(self.name, self.slot))
        if self.leader:
            leading, _, leader_offsets = self.leader._extract_values(rows)  # noqa: SLF001  # of the base class
            fids = self._align(rows, self.column, fids, offsets, leader_offsets, gap)
            offsets = leader_offsets

        # `is_entry` marks the values that take a position in their sequence, which may be missing values.
        is_entry = np.ones(len(fids), np.bool_)
        lengths = np.diff(offsets)
        # A single missing value, such as an empty string, stands for an empty list.
        singles = offsets[:-1][lengths == 1]
        is_entry[singles] = leading[singles] != gap
        if self.padding is not None:
            [identity] = text_identities([str(self.padding)], rows.missing)
            padding_fid = slot_prefix(self.name, self.slot) | np.uint64(identity)
            is_entry &= leading != padding_fid

        weights = self._read_weights(rows, offsets, is_entry & (fids != gap))
        column = FidColumn(fids, offsets, weights)
        order = np.arange(rows.size)
        if self.oldest_first:
            # Reverse the whole column, so that [a b][c] becomes [c][b a]. take() below restores the order of the rows.
            column = column.select_ids(slice(None, None, -1), offsets[-1] - offsets[::-1])
            is_entry = is_entry[::-1]
            order = order[::-1]

        column = column.filter_ids(is_entry)
        if self.oldest_first or lengths.max(initial=0) > self.last:
            column = column.take(order, self.last)
        return column if self.keeps_gaps else column.filter_ids(column.fids != gap)
