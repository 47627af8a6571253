"""Split libsvm and libffm lines into their entries, and build columns from them."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilith.ingest.arrow import arrow_array, join_strings
from trilith.ingest.sources.formats.sparse.column_names import (
    MOST_DIGITS,
    FieldList,
    NumberColumn,
    SelectedList,
    Selection,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from trilith.base.arrays import F64, I64, Bool
    from trilith.ingest.sources.formats.sparse.column_names import EntryColumn

# As a 32-bit number, 0.7 is 0.699999988. This relative margin keeps it in the bin of 0.7.
_ROUNDING_ERROR = 1e-7
# Up to this many lists each scan all entries. For more lists, it is faster to sort the entries by key once.
_MOST_SCANS = 16


class KeyIndex:
    """An index that finds the entries of a range of keys without scanning the others."""

    def __init__(self, keys: I64) -> None:
        # NumPy sorts 16-bit integers in linear time, and the numbers of fields nearly always fit.
        narrow = keys.astype(np.int16)
        self._order = np.argsort(narrow if np.array_equal(narrow, keys) else keys, kind="stable")
        self._sorted_keys = keys[self._order]

    def find(self, first: int, last: int) -> I64:
        """Return the indices of the entries with keys from `first` to `last`, ordered by key and then by index."""
        begin = self._sorted_keys.searchsorted(first, "left")
        end = self._sorted_keys.searchsorted(last, "right")
        return self._order[begin:end]


class Entries:
    """The entries of valid lines. Every array has one element for each entry.

    size: The number of lines. rows: Each entry's line. values: Each entry's value.
    """

    def __init__(self, lines: Any, *, has_fields: bool) -> None:
        """`lines` are trimmed strings of entries only, without a label or a query ID."""
        self.size = len(lines)
        self.has_fields = has_fields

        tokens: Any = pc.ascii_split_whitespace(lines)
        # An empty line gives one empty token.
        is_entry = np.asarray(pc.binary_length(tokens.flatten())) > 0
        parts: Any = pc.split_pattern(tokens.flatten(), ":")
        texts = parts.flatten()
        ends = parts.offsets.to_numpy()[1:][is_entry]  # the place in `texts` after each entry

        self.rows: I64 = tokens.value_parent_indices().to_numpy()[is_entry]
        self.values: F64 = texts.take(ends - 1).cast(pa.float64()).to_numpy()
        self._spelled_indices = texts.take(ends - 2)
        self._spelled_keys = texts.take(ends - 3) if has_fields else self._spelled_indices

    @cached_property
    def key_texts(self) -> Any:
        """The field in libffm, or the index in libsvm, without leading zeros."""
        return _without_leading_zeros(self._spelled_keys)

    @cached_property
    def keys(self) -> I64:
        """The same as integers, with -1 for an index that is too long."""
        is_too_long = pc.greater(pc.binary_length(self.key_texts), pa.scalar(MOST_DIGITS))
        texts: Any = pc.if_else(is_too_long, "-1", self.key_texts)
        return np.asarray(texts.cast(pa.int64()))

    @cached_property
    def ids(self) -> Any:
        """The string that identifies the feature: 25 for an index, or 9i25 for index 25 of field 9."""
        if not self.has_fields:
            return self.key_texts
        indices = _without_leading_zeros(self._spelled_indices)
        return join_strings(self.key_texts, indices, separator="i")

    @cached_property
    def is_set(self) -> Bool:
        """Whether the value is neither 0 nor NaN."""
        return np.abs(self.values) > 0

    def read_columns(self, columns: Mapping[str, EntryColumn]) -> dict[str, Any]:
        """Return the values of these columns, by name."""
        arrays = {}
        by_key = {}
        by_id = {}
        has_many_lists = sum(map(_is_closed_list, columns.values())) > _MOST_SCANS
        for name, column in columns.items():
            if not isinstance(column, NumberColumn):
                arrays[name] = self._read_list(column, uses_index=has_many_lists)
            elif column.has_field_and_index:
                by_id[name] = column.key
            else:
                by_key[name] = column.key

        if by_key:
            arrays |= self._read_numbers(by_key, self.key_texts)
        if by_id:
            arrays |= self._read_numbers(by_id, self.ids)
        return arrays

    def find_in_columns(self, columns: Collection[EntryColumn]) -> Bool:
        """Return a mask of the entries that any of these columns has."""
        numbers = [column for column in columns if isinstance(column, NumberColumn)]
        keys = [column.key for column in numbers]
        is_found = _is_in(self.key_texts, keys)
        if any(column.has_field_and_index for column in numbers):
            is_found |= _is_in(self.ids, keys)

        # The closed lists are looked up together, so that their number does not multiply the work.
        fields = []
        items = []
        for column in columns:
            if isinstance(column, SelectedList) and not column.is_open:
                items += [*map(str, column.selection.ranges), *column.selection.exact]
            elif isinstance(column, FieldList) and column.field is not None:
                fields.append(column.field)
            elif not isinstance(column, NumberColumn):
                is_found |= self._find_in_list(column)

        if fields:
            is_found |= np.isin(self._fields, fields)
        if items:
            is_found |= self.find_selected(Selection.of_items(items))
        return is_found

    def find_selected(self, selection: Selection) -> Bool:
        """Return a mask of the entries in a selection."""
        # Starts and ends alternate, so a key is inside a range if it has reached an odd number of edges.
        edges = np.array([(keys.first, keys.last + 1) for keys in selection.ranges], np.int64)
        is_selected: Bool = edges.ravel().searchsorted(self.keys, "right") % 2 == 1
        if selection.exact:
            is_selected |= _is_in(self.ids, selection.exact)
        return is_selected

    def _find_in_list(self, column: FieldList | SelectedList) -> Bool:
        if isinstance(column, SelectedList):
            is_selected = self.find_selected(column.selection)
            return ~is_selected if column.is_open else is_selected
        if column.field is None:
            return np.ones(len(self.rows), np.bool_)

        is_in_field: Bool = self._fields == column.field
        return is_in_field

    def _look_up_list(self, column: FieldList | SelectedList) -> I64:
        """Return the ascending indices of the entries that _find_in_list() marks, through an index if possible."""
        if isinstance(column, FieldList) and column.field is not None:
            return self.by_field.find(column.field, column.field)
        if isinstance(column, SelectedList) and not column.is_open and not column.selection.exact:
            parts = [self._by_key.find(*keys) for keys in column.selection.ranges]
            return np.sort(np.concatenate(parts))
        return np.flatnonzero(self._find_in_list(column))

    @cached_property
    def by_field(self) -> KeyIndex:
        """An index of the entries by their field."""
        return KeyIndex(self._fields)

    @cached_property
    def _by_key(self) -> KeyIndex:
        return self.by_field if self.has_fields else KeyIndex(self.keys)

    @cached_property
    def _fields(self) -> I64:
        """The field. libsvm has none, but stored models read an entry's position in its line as one."""
        if self.has_fields:
            return self.keys
        first_of_line: I64 = self._offsets(self.rows)[self.rows]
        return np.arange(len(self.rows)) - first_of_line

    def _read_numbers(self, key_of: Mapping[str, str], entry_keys: Any) -> dict[str, F64]:
        """Return, for each name in `key_of`, each line's sum of the entries with that key."""
        keys = list(dict.fromkeys(key_of.values()))

        # Add each value to sums[key, line]. The last row collects the keys that were not selected.
        key_rows = pc.index_in(entry_keys, pa.array(keys, pa.string())).fill_null(len(keys))
        sums = np.zeros((len(keys) + 1, self.size))
        np.add.at(sums.ravel(), key_rows.to_numpy() * self.size + self.rows, self.values)

        sums_of = dict(zip(keys, sums[:-1], strict=True))
        return {name: sums_of[key] for name, key in key_of.items()}

    def _read_list(self, column: FieldList | SelectedList, *, uses_index: bool) -> Any:
        """Return a column of lists such as ["f3", "f7"]."""
        if uses_index:
            members = self._look_up_list(column)
            listed = members[self.is_set[members]]
        else:
            listed = np.flatnonzero(self._find_in_list(column) & self.is_set)

        offsets = self._offsets(self.rows[listed])
        if isinstance(column, SelectedList):
            ids = self.ids.take(listed)
            is_one_field = not column.is_open
        else:
            ids = self._spelled_indices.take(listed)
            is_one_field = column.field is not None

        texts = _format_entries(ids, self.values[listed], column.kind)

        # A field with at most one ID in each line is a plain categorical column.
        lengths = np.diff(offsets)
        if is_one_field and column.kind == "ids" and (lengths <= 1).all():
            return texts.take(pa.array(offsets[:-1], mask=lengths == 0))
        return pa.ListArray.from_arrays(offsets, texts)

    def _offsets(self, rows: I64) -> Any:
        """Convert the ascending line numbers of entries to the offsets of a list column."""
        return rows.searchsorted(np.arange(self.size + 1))


def _is_closed_list(column: EntryColumn) -> bool:
    """Return whether a column lists only the entries of some fields or indices."""
    if isinstance(column, SelectedList):
        return not column.is_open
    return isinstance(column, FieldList) and column.field is not None


def _format_entries(ids: Any, values: F64, kind: str) -> Any:
    """Return the strings of nonzero entries in a list of this kind, such as f3, f3~5e-1 or f3:0.5."""
    if kind == "ids":
        return join_strings("f", ids)
    if kind == "bins":
        return join_strings("f", ids, _bin_suffixes(values))

    if kind == "log_entries":
        values = np.sign(values) * np.log2(1 + np.abs(values))
    texts = join_strings("f", ids, ":", pa.array(values).cast(pa.string()))
    # Write f1:2.0, because f1:2 looks like one ID.
    return pc.replace_substring_regex(texts, r":-?\d+$", r"\0.0")


def _bin_suffixes(values: F64) -> Any:
    """Return each nonzero value's first digit and exponent, such as ~3e-1 for 0.37, or nothing for the bin of 1."""
    distinct, codes = np.unique(values, return_inverse=True)
    sizes = np.abs(distinct).clip(1e-300, 1e300) * (1 + _ROUNDING_ERROR)
    exponents = np.floor(np.log10(sizes))
    digits = np.sign(distinct) * np.floor(sizes / 10**exponents).clip(1, 9)

    digit_texts = pa.array(digits.astype(np.int64)).cast(pa.string())
    exponent_texts = pa.array(exponents.astype(np.int64)).cast(pa.string())
    suffixes = join_strings("~", digit_texts, "e", exponent_texts)
    return pc.replace_substring(suffixes, "~1e0", "").take(arrow_array(codes))


def _is_in(texts: Any, wanted: Collection[str]) -> Bool:
    return np.array(pc.is_in(texts, pa.array(list(wanted), pa.string())), np.bool_)


def _without_leading_zeros(digits: Any) -> Any:
    trimmed = pc.ascii_ltrim(digits, "0")
    return pc.if_else(pc.equal(trimmed, pa.scalar("")), "0", trimmed)
