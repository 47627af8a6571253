"""Recognize the columns of users and items by their names and values."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import numpy as np

from trilith.tools.init.columns import (
    ID_WORDS,
    ITEM_WORDS,
    USER_WORDS,
    ColumnProfile,
    word_set,
)
from trilith.tools.init.features import (
    Feature,
    infer_feature,
)
from trilith.tools.init.lists import HISTORIES

if TYPE_CHECKING:
    from collections.abc import Sequence


# The words that name each role, from the most to the least certain.
ROLES = {
    "user": (
        USER_WORDS | word_set("customerid cust buyer listener player subscriber student person"),
        word_set("profile household email cookie anonymous distinct"),
        word_set(
            "session sessionid sid visit basket cart order invoice receipt bill transaction playlist"
        ),
    ),
    "item": (
        ITEM_WORDS
        | word_set(
            "productid stock isbn game episode story course job business stockcode lineitem anime show"
        ),
        word_set("artist album app hotel venue restaurant place page url document doc title"),
    ),
}
ID_ENDINGS = ID_WORDS | word_set("no nr number idx")
_NAME_ENDINGS = word_set("name title description url session")
# These words do not change what a column identifies, unlike "group" in user_group_id.
_QUALIFIERS = word_set("unique hashed external internal global ref")
_TIME_OF_DAY = re.compile(r"\s*\d\d?:\d\d(:[\d.]+)?\s*([AaPp][Mm])?")

# The first values of a column suffice to recognize times of day.
_PROBED_VALUES = 20


def id_feature(column: ColumnProfile, role: str) -> Feature:
    entry = infer_feature(column, kind="categorical").entry
    entry.pop("in_requests", None)
    return Feature(entry, f"the {role}, {len(column.values):,} values")


def may_be_id(column: ColumnProfile) -> bool:
    """Return whether a column holds varying integers, or strings other than times of day."""
    if column.is_typed_list or column.is_nested or len(column.values) < 2:
        return False
    if column.numbers is None:
        return not all(map(_TIME_OF_DAY.fullmatch, column.values[:_PROBED_VALUES]))
    return not (np.nan_to_num(column.numbers) % 1).any()


def best_column_by_name(
    columns: Sequence[ColumnProfile], groups: Sequence[frozenset[str]]
) -> ColumnProfile | None:
    """Return the column with a name such as product, product_id or product_name, preferring IDs to names.

    groups: Sets of words. The first set that any column matches decides.

    Among the matches, histories come last, and the column with the most distinct values wins a tie.
    """

    def preference(column: ColumnProfile) -> tuple[bool, bool, int]:
        is_history = column.is_stringified_list or column.name_has_any_word(HISTORIES)
        is_name = column.english_words[-1] in _NAME_ENDINGS
        return not is_history, not is_name, len(column.values)

    for words in groups:
        matches = [column for column in columns if column.words and _is_named_after(column, words)]
        if matches:
            return max(matches, key=preference)
    return None


def _is_named_after(column: ColumnProfile, words: frozenset[str]) -> bool:
    """Return whether a name ends with one of `words`, apart from endings such as id or title."""
    stem = [word for word in column.english_words if word not in _QUALIFIERS] or column.words
    has_id_ending = stem[-1] in ID_ENDINGS
    while stem[-1] not in words and len(stem) > 1 and stem[-1] in ID_ENDINGS | _NAME_ENDINGS:
        stem = stem[:-1]
    if stem[-1] not in words:
        return False

    # Numbers under a longer name, such as price_per_item, are quantities.
    return len(stem) == 1 or has_id_ending or column.numbers is None
