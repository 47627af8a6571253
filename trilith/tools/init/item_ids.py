"""Choose the column that identifies the items of a catalog, and describe how its values repeat.

A column's profile has its distinct `values`, their `counts`, and the `words` of its name. For each record, it has
`present`, `codes` (the index in `values`, or -1 if missing) and `numbers` (None unless the column is numeric).
"""

from __future__ import annotations

from enum import IntEnum, auto
from typing import TYPE_CHECKING

import numpy as np

from trilith.tools.init.columns import ColumnProfile, word_set
from trilith.tools.init.roles import ID_ENDINGS, ROLES, best_column_by_name

if TYPE_CHECKING:
    from collections.abc import Sequence

# A handle names a product, and its variants repeat it.
HANDLE = ("handle",)
# The words in the names of columns that describe the shop's site rather than an item.
PAGE_WORDS = word_set(
    "image images img thumbnail seo poster email tax taxable download button visible position allow allowed policy"
)
# Values count as distinct if this share of them is, because a list of items may name a few of them twice.
_DISTINCT = 0.95
# A column that is filled in less than this share of the rows would lose items, so it is a last resort.
_FILLED = 0.9
# A longer value is a text, not a name.
_NAME_CHARS = 300
# These codes may identify a variant or an edition instead of the product.
_VARIANT_CODES = ("sku", "isbn", "asin")

# The first values of a column suffice to tell names from longer texts.
_PROBED_VALUES = 200
# Some items share a name, so names can serve as IDs if more than this share of them are distinct.
_DISTINCT_NAME_SHARE = 0.8
# A grouped column changes once per value. The margin allows for a few stray records.
_GROUPED_CHANGES_PER_VALUE = 1.1


class _IdRank(IntEnum):
    """The evidence that a column identifies the items, from the strongest to the weakest."""

    PRODUCT_ID = auto()  # product_id, if only adjacent rows repeat it
    DISTINCT_ITEM_ID = auto()  # id, sku
    DISTINCT_OTHER_ID = auto()  # slug, imdb_id
    REPEATED_ITEM_ID = auto()
    DISTINCT_ITEM_NAME = auto()  # product, movie_title
    REPEATED_PLAIN_ID = auto()  # id
    MOSTLY_DISTINCT_NAME = auto()  # name, title
    DISTINCT_LINK = auto()  # url


def best_item_id(candidates: Sequence[ColumnProfile]) -> ColumnProfile | None:
    """Return the column that best identifies an item, or None. The first column wins a tie."""
    sort_keys = {}
    for column in candidates:
        if column.words == HANDLE:
            return column
        rank = _id_rank(column)
        if rank is not None:
            has_gaps = bool(column.present.mean() < _FILLED)
            sort_keys[column] = (has_gaps, rank)
    return min(sort_keys, key=lambda column: sort_keys[column], default=None)


def _id_rank(column: ColumnProfile) -> _IdRank | None:
    """Return how well a column identifies an item, or None if it does not."""
    # "stock" names an item in stock_code, but is a quantity at the end of a name.
    if not column.words or column.english_words[-1] == "stock":
        return None

    last_word = column.english_words[-1]
    has_id_suffix = last_word.endswith("id") and not last_word.endswith(("valid", "paid"))
    is_id = has_id_suffix or last_word in ID_ENDINGS | {"slug", "ref", "reference", "tconst"}
    certain_words, _ = ROLES["item"]
    names_item = best_column_by_name([column], [certain_words]) is not None

    if is_id and names_item:
        if last_word not in _VARIANT_CODES and (is_distinct(column) or is_grouped(column)):
            return _IdRank.PRODUCT_ID
        return _IdRank.DISTINCT_ITEM_ID if is_distinct(column) else _IdRank.REPEATED_ITEM_ID
    if column.words == ("id",):
        return _IdRank.DISTINCT_ITEM_ID if is_distinct(column) else _IdRank.REPEATED_PLAIN_ID
    if is_id and is_distinct(column):
        return _IdRank.DISTINCT_OTHER_ID
    return _name_rank(column, names_item=names_item)


def _name_rank(column: ColumnProfile, *, names_item: bool) -> _IdRank | None:
    """Rank a column of names or links, which can serve as IDs."""
    last_word = column.english_words[-1]
    is_long = max(map(len, column.values[:_PROBED_VALUES])) >= _NAME_CHARS
    is_text = is_long or last_word in ("description", "content")
    if names_item and is_distinct(column) and not is_text:
        return _IdRank.DISTINCT_ITEM_NAME

    _, likely_words = ROLES["item"]
    may_name_item = last_word == "name" or best_column_by_name([column], [likely_words]) is not None
    is_mostly_distinct = len(column.values) > _DISTINCT_NAME_SHARE * len(column.codes)
    if may_name_item and is_mostly_distinct and last_word != "url":
        return _IdRank.MOSTLY_DISTINCT_NAME

    is_item_link = last_word in ("url", "link") and not column.name_has_any_word(PAGE_WORDS)
    if is_item_link and is_distinct(column):
        return _IdRank.DISTINCT_LINK
    return None


def is_distinct(column: ColumnProfile) -> bool:
    """Return whether hardly any value repeats."""
    return bool(len(column.values) >= _DISTINCT * column.present.sum())


def is_grouped(column: ColumnProfile) -> bool:
    """Return whether equal values are mostly adjacent, so that the column changes about once per value."""
    changes = np.count_nonzero(np.diff(column.codes[column.present]))
    return bool(changes < _GROUPED_CHANGES_PER_VALUE * len(column.values))


def varies_within_items(column: ColumnProfile, item: ColumnProfile) -> bool:
    """Return whether a column differs between the rows of more than a few items."""
    rows = column.present & item.present
    # Each pair of an item and a value gets one number. With one value per item, there are as many pairs as items.
    item_value_pairs = np.unique(item.codes[rows] * len(column.values) + column.codes[rows])
    item_count = len(np.unique(item.codes[rows]))
    return item_count < _DISTINCT * len(item_value_pairs)
