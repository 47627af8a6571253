"""Warn if a column of items holds baskets, such as "2|23|68". Each distinct basket would become one item.

A separator alone is no evidence, because titles and composite IDs have them too. The parts of a basket differ in that
they also occur alone, as the baskets with one item.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from trilith.job.data_notes.note import Note, NoteKind
from trilith.job.data_notes.texts import remove_commas_in_numbers

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

_SEPARATORS = "|;, "
_DIGIT = re.compile(r"\d")
# The characters around the items of a printed list, such as "['a', 'b']".
_WRAPPING = " []{}()'\""
# Baskets must be at least this many of the distinct IDs, and at least this share.
_LEAST_BASKETS = 8
_LEAST_SHARE = 0.1
# More than this share of the baskets' parts must also occur alone.
_KNOWN_SHARE = 0.5


def check_baskets(column: str, ids: Sequence[str]) -> Iterator[Note]:
    """Yield a warning if many of a column's distinct IDs are lists of its other IDs."""
    ids = remove_commas_in_numbers(ids)
    unwrapped = {text.strip(_WRAPPING) for text in ids} - {""}
    for separator in _SEPARATORS:
        baskets = [text for text in ids if separator in text.strip(_WRAPPING)]
        if len(baskets) < max(_LEAST_BASKETS, _LEAST_SHARE * len(ids)):
            continue

        parts = [part.strip(_WRAPPING) for text in baskets for part in text.split(separator)]
        # In a large catalog, most words of a title are also titles. So a space separates only codes with digits.
        candidates = filter(_DIGIT.search, parts) if separator == " " else parts
        known_count = sum(part in unwrapped for part in candidates)
        if known_count > _KNOWN_SHARE * len(parts):
            example = min(baskets, key=len)
            text = (
                f"{column} seems to hold lists of items, such as {example!r}, but each list counts as one item; "
                "rewrite the data with one item in each record"
            )
            yield Note(NoteKind.BASKETS, text, column)
            return
