"""Detect a column of items that holds baskets, such as "2|23|68". Each distinct basket would become one item.

A separator alone is no evidence, because titles and composite IDs have them too. Baskets differ in that their lengths
vary, and that the same items occur at any position.
"""

from __future__ import annotations

import re
from collections import Counter
from typing import TYPE_CHECKING

from trilith.job.data_notes.texts import remove_commas_in_numbers

if TYPE_CHECKING:
    from collections.abc import Sequence

_SEPARATORS = "|;, "
_DIGIT = re.compile(r"\d")
# The characters around the items of a printed list, such as "['a', 'b']".
_WRAPPING = " []{}()'\""
# Baskets with several items must be at least this many of the distinct IDs, and at least this share.
_LEAST_BASKETS = 8
_LEAST_SHARE = 0.1
# Fewer items could occur both first and later by chance.
_LEAST_SHARED_ITEMS = 5


def find_basket(ids: Sequence[str]) -> str | None:
    """Return one of a column's distinct IDs that lists several items, if the column seems to hold baskets."""
    texts = [text.strip(_WRAPPING) for text in remove_commas_in_numbers(ids)]
    for separator in _SEPARATORS:
        separated = [index for index, text in enumerate(texts) if separator in text]
        is_common = len(separated) >= max(_LEAST_BASKETS, _LEAST_SHARE * len(ids))
        if is_common and _are_baskets(texts, separator):
            return ids[separated[0]]
    return None


def _are_baskets(texts: Sequence[str], separator: str) -> bool:
    lists = [[part.strip(_WRAPPING) for part in text.split(separator)] for text in texts]
    lengths = {len(parts) for parts in lists}
    if len(lengths) == 1:
        return False

    first = [parts[0] for parts in lists]
    later = [part for parts in lists for part in parts[1:]]
    at_any_position = set(first) & set(later)
    if separator == " ":
        # The words of titles also occur at any position, so a space separates only codes with digits.
        at_any_position = set(filter(_DIGIT.search, at_any_position))
    if len(at_any_position) < _LEAST_SHARED_ITEMS:
        return False
    return _are_mixed(first, at_any_position) and _are_mixed(later, at_any_position)


def _are_mixed(parts: Sequence[str], at_any_position: set[str]) -> bool:
    """Return whether parts recur at other positions more than half as often as they recur at their own.

    The comparison is relative, because most items of a large catalog occur only once in a sample.
    """
    counts = Counter(parts)
    recurring_here = sum(count for count in counts.values() if count > 1)
    recurring_elsewhere = sum(counts[part] for part in at_any_position)
    return recurring_elsewhere > recurring_here / 2
