"""The names of the columns of libsvm and libffm files.

A name alone defines its column. So a column has the same meaning in every file, and a stored model needs no vocabulary.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable

# The weight in LABEL:WEIGHT, and the weight in a companion file.
WEIGHT = "weight"
FILE_WEIGHT = "file_weight"
# Ranges are compared as int64. A longer index, such as a 64-bit hash, is compared as a string.
MOST_DIGITS = 18

_RANGE = rf"\d{{1,{MOST_DIGITS}}}(?:-\d{{1,{MOST_DIGITS}}})?"
_ENTRY = r"\d+(?:i\d+)?"
_ITEM = rf"(?:{_RANGE}|{_ENTRY})(?![\di-])"
_KIND = "(?P<kind>ids|bins|entries|log_entries)"
_NUMBER_COLUMN = re.compile(rf"f{_ENTRY}", re.ASCII)
_FIELD_LIST = re.compile(rf"(?:field(?P<field>\d+)_)?{_KIND}", re.ASCII)
_SELECTED_LIST = re.compile(
    rf"{_KIND}_(?:all|(?P<except>except_)?(?P<items>{_ITEM}(?:_{_ITEM})*))", re.ASCII
)


class KeyRange(NamedTuple):
    """A range of libsvm indices or of libffm fields, which includes both ends."""

    first: int
    last: int

    def __str__(self) -> str:
        return str(self.first) if self.first == self.last else f"{self.first}-{self.last}"


class Selection(NamedTuple):
    """A set of entries, written as in 1-3_7_9i25.

    exact: The IDs of single entries that no range can express, such as 9i25 for index 25 of field 9.
    """

    ranges: tuple[KeyRange, ...] = ()
    exact: tuple[str, ...] = ()

    @classmethod
    def of_items(cls, items: Iterable[str]) -> Selection:
        """Return the union of items such as 1-3, 7 and 9i25, with adjacent ranges merged."""
        ranges = []
        exact = []
        for item in items:
            if re.fullmatch(_RANGE, item):
                first, _, last = item.partition("-")
                ranges.append(KeyRange(*sorted((int(first), int(last or first)))))
            else:
                exact.append(_without_leading_zeros(item))

        merged: list[KeyRange] = []
        for keys in sorted(ranges):
            if merged and keys.first <= merged[-1].last + 1:
                merged[-1] = KeyRange(merged[-1].first, max(merged[-1].last, keys.last))
            else:
                merged.append(keys)
        return cls(tuple(merged), tuple(exact))

    def __str__(self) -> str:
        return "_".join([*map(str, self.ranges), *self.exact])


class NumberColumn(NamedTuple):
    """A column such as f3 or f9i25. Its `key` is the name without the f and without leading zeros."""

    key: str

    @property
    def has_field_and_index(self) -> bool:
        """Whether the column is one index of a libffm field, such as f9i25."""
        return "i" in self.key


class FieldList(NamedTuple):
    """A column such as field2_ids, or such as `ids` if `field` is None. Its IDs keep the spelling of the file."""

    kind: str
    field: int | None


class SelectedList(NamedTuple):
    """A column such as ids_1-100, or such as ids_except_1-100 or ids_all if it `is_open` to all other entries."""

    kind: str
    selection: Selection
    is_open: bool

    def __str__(self) -> str:
        if not self.is_open:
            return f"{self.kind}_{self.selection}"
        if self.selection == Selection():
            return f"{self.kind}_all"
        return f"{self.kind}_except_{self.selection}"


EntryColumn = NumberColumn | FieldList | SelectedList


def parse_column(name: str) -> EntryColumn | None:
    """Return the column of entries that a name defines, or None for any other name."""
    if _NUMBER_COLUMN.fullmatch(name):
        return NumberColumn(_without_leading_zeros(name.removeprefix("f")))
    if match := _FIELD_LIST.fullmatch(name):
        return FieldList(match["kind"], int(match["field"]) if match["field"] else None)
    if match := _SELECTED_LIST.fullmatch(name):
        items = match["items"].split("_") if match["items"] else []
        is_open = not items or match["except"] is not None
        return SelectedList(match["kind"], Selection.of_items(items), is_open)
    return None


def parse_columns(names: Iterable[str]) -> dict[str, EntryColumn]:
    """Return the columns of entries among these names."""
    return {name: column for name in names if (column := parse_column(name)) is not None}


def is_open_list(name: str) -> bool:
    """Return whether a column lists all entries that other columns lack."""
    column = parse_column(name)
    return isinstance(column, SelectedList) and column.is_open


def _without_leading_zeros(key: str) -> str:
    return re.sub(r"(?<!\d)0+(?=\d)", "", key)
