"""Choose the columns for a sample of libsvm or libffm entries.

Every possible entry is in exactly one chosen column, so a job learns later indices, and a dropped column is gone. These
examples are for libsvm, where A and B stand for indices from 10 to 59 and from 60 to 99:

    1:0.5 2:7                f1, f2, bins_except_1-2                    the list is empty, until a new index appears
    A:1 B:1                  ids_10-59, ids_60-99, bins_except_10-99    two one-hot encoded categorical columns
    A:0.5 A:2 B:0.1 B:0.3    entries_all                                if there are too many rare quantities
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.sources.formats.sparse.column_names import KeyRange, SelectedList, Selection

if TYPE_CHECKING:
    from trilith.base.arrays import F64, I64, Bool
    from trilith.ingest.sources.formats.sparse.entries import Entries

# Flags are indices whose values are all 0 or 1, and quantities are the other indices. Each gets a column of its
# own, up to these numbers. With more quantities, an index must occur in the share _FREQUENT of the lines.
_MOST_FLAGS = 32
_MOST_QUANTITIES = 300
_FREQUENT = 0.2
# A weight multiplies an embedding without being standardized, so larger weights are compressed.
_LARGEST_WEIGHT = 10
# Pooling divides by the norm of the weights, which erases most of each value in lists that average fewer entries.
_SHORT_LIST = 4
# Rare words and hashed indices also form ranges whose members never share a line. So a one-hot range must occur in
# this share of the lines, and independent indices of the same frequencies would have shared this many lines.
_ONE_HOT_LINE_SHARE = 0.5
_LEAST_AVOIDED_PAIRS = 20


class _Choice(NamedTuple):
    """A column's name, and the item of a Selection that describes its entries."""

    name: str
    item: str


def choose_entry_columns(entries: Entries) -> list[str]:
    """Return the columns that suit a sample. The last one lists all entries that the others lack."""
    choices = _choose_by_field(entries) if entries.has_fields else _choose_by_index(entries)
    selection = Selection.of_items(choice.item for choice in choices)

    # A later index may have values of any size. Bins suit them all, whereas large weights make training unstable.
    values = entries.values[entries.is_set & ~entries.find_selected(selection)]
    kind = _list_kind(values)
    if kind == "ids" or len(values) < _SHORT_LIST * entries.size:
        kind = "bins"
    others = SelectedList(kind, selection, is_open=True)
    return [*(choice.name for choice in choices), str(others)]


def _choose_by_field(entries: Entries) -> list[_Choice]:
    """Give each libffm field a column: a number if it always has the same index, or else a list."""
    encoded = entries.ids.dictionary_encode()
    codes = encoded.indices.to_numpy()
    is_constant = _find_constants(entries, codes)

    choices = []
    for field in np.unique(entries.keys):
        members = entries.by_field.find(field, field)
        field_codes = codes[members]
        if np.ptp(field_codes):
            kind = _list_kind(entries.values[members])
            choices.append(_Choice(f"field{field}_{kind}", str(field)))
        elif not is_constant[field_codes[0]]:
            entry_id = encoded.dictionary[field_codes[0]].as_py()
            choices.append(_Choice(f"f{entry_id}", entry_id))
    return choices


def _choose_by_index(entries: Entries) -> list[_Choice]:
    """Give each dense libsvm index a column, and each range of one-hot indices."""
    encoded = entries.ids.dictionary_encode()
    codes = encoded.indices.to_numpy()  # for each entry, the number of its distinct index
    is_constant = _find_constants(entries, codes)
    is_dense = _find_dense_indices(entries, codes) & ~is_constant

    dense_indices = sorted(encoded.dictionary.filter(is_dense).tolist(), key=int)
    choices = [_Choice(f"f{index}", index) for index in dense_indices]

    is_sparse_entry = ~(is_dense | is_constant)[codes] & entries.is_set
    if _list_kind(entries.values[is_sparse_entry]) == "ids":
        ranges = _find_one_hot_ranges(entries, is_sparse_entry, entries.keys[is_dense[codes]])
        choices += [_Choice(f"ids_{keys}", str(keys)) for keys in ranges]
    return choices


def _list_kind(values: F64) -> str:
    """Return the kind of list for entries with these values. They need no weights if all nonzero values are equal."""
    nonzero = np.unique(values[np.abs(values) > 0])
    if len(nonzero) <= 1:
        return "ids"
    return "log_entries" if (np.abs(nonzero) > _LARGEST_WEIGHT).any() else "entries"


def _find_constants(entries: Entries, codes: I64) -> Bool:
    """Return a mask of the distinct IDs that have one value in all lines. `codes` numbers each entry's ID.

    A job would leave out a constant column, and so never learn it. Such an ID stays in the list of the other entries.
    """
    _, first_entries, counts = np.unique(codes, return_index=True, return_counts=True)
    first_values = entries.values[first_entries]
    varies = np.bincount(codes, entries.values != first_values[codes]) > 0
    is_constant: Bool = ~varies & ((counts == entries.size) | (first_values == 0))
    return is_constant


def _find_dense_indices(entries: Entries, codes: I64) -> Bool:
    """Return a mask of the distinct indices that get their own columns. `codes` numbers each entry's index."""
    is_quantity = np.bincount(codes, weights=~np.isin(entries.values, (0, 1))) > 0
    are_flags_few = (~is_quantity).sum() <= _MOST_FLAGS
    is_dense: Bool = is_quantity | are_flags_few
    if is_quantity.sum() > _MOST_QUANTITIES:
        is_dense &= np.bincount(codes) >= _FREQUENT * entries.size
    return is_dense


def _find_one_hot_ranges(entries: Entries, is_sparse: Bool, dense_keys: I64) -> list[KeyRange]:
    """Return the ranges of sparse indices of which most lines have one, and no line has two."""
    is_sparse = is_sparse & (entries.keys >= 0)
    rows = entries.rows[is_sparse]
    keys, codes, counts = np.unique(
        entries.keys[is_sparse], return_inverse=True, return_counts=True
    )
    if not len(keys):
        return []

    # For each index, find the largest index up to it that shares a line with it. Both are places in `keys`.
    order = np.lexsort((codes, rows))
    codes = codes[order]
    shares_line = np.diff(rows[order]) == 0
    rivals = np.full(len(keys), -1)
    np.maximum.at(rivals, codes[1:][shares_line], codes[:-1][shares_line])

    # A range ends before an index that shares a line with one of its members, and before a dense index.
    follows_dense = np.diff(np.unique(dense_keys).searchsorted(keys), prepend=0) > 0
    starts = [0]
    for code in range(1, len(keys)):
        if rivals[code] >= starts[-1] or follows_dense[code]:
            starts.append(code)

    ranges = []
    for start, end in zip(starts, [*starts[1:], len(keys)], strict=True):
        lines = counts[start:end].sum()
        if lines < _ONE_HOT_LINE_SHARE * entries.size:
            continue
        expected_pairs = (lines**2 - (counts[start:end] ** 2).sum()) / (2 * entries.size)
        if expected_pairs >= _LEAST_AVOIDED_PAIRS:
            ranges.append(KeyRange(int(keys[start]), int(keys[end - 1])))
    return ranges
