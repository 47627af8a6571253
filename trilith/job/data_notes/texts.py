"""Detect strings that hold lists, for `trilith init` and for the warning about a wrong separator."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import pyarrow.types as pt

from trilith.model.columns.list_parsing import WEIGHTED_ID, parse_bracketed_list
from trilith.model.features import ValueFeature

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.job.data_notes.preview import DataPreview

# Fewer strings are inconclusive.
_LEAST_TEXTS = 8


def check_list_separators(preview: DataPreview) -> Iterator[str]:
    """Yield a warning for each multi-valued feature whose separator does not match its strings."""
    for feature in preview.examples.features.features:
        if isinstance(feature, ValueFeature) and feature.has_many:
            texts = _sample_strings(preview, feature.column)
            sign = infer_separator(texts) if len(texts) >= _LEAST_TEXTS else None
            if sign and not any(feature.separator in text for text in texts if feature.separator):
                yield (
                    f"feature {feature.name} reads strings such as {texts[0]!r} as one value each: "
                    f"set separator: {sign!r} if {sign.strip() or 'a space'} separates them"
                )


def _sample_strings(preview: DataPreview, column: str) -> list[str]:
    """Return a column's distinct strings, the longest first."""
    texts: set[str] = set()
    for head in preview.heads:
        if column in head.columns.schema.names and pt.is_string(head.columns[column].type):
            texts.update(filter(None, head.columns[column].to_pylist()))
    return sorted(texts, key=lambda text: (-len(text), text))


def are_bracketed_lists(texts: Sequence[str], separator: str | None) -> bool:
    """Return whether training parses most of the strings as lists in brackets, and none as one value."""
    parsed = {text: parse_bracketed_list(text, separator) for text in texts[:200]}
    is_single = any(values == (text,) for text, values in parsed.items())
    return not is_single and 2 * sum(map(bool, parsed.values())) >= len(parsed) > 0


def infer_separator(texts: Sequence[str]) -> str | None:
    """Return the `separator` that distinct strings need to be read as lists of recurring IDs, or None."""
    if are_bracketed_lists(texts, None):
        return None
    for sign in ", ":  # PostgreSQL, Java and Go write lists without quotes
        if any(sign in text for text in texts) and are_bracketed_lists(texts, sign):
            return sign
    for sign in "\x01\x02\x03\x04\x1c\x1d\x1e\x1f|;,^ ":
        if sum(sign in text for text in texts) < max(2, 0.1 * len(texts)):
            continue
        parts = [part.strip() for text in texts for part in text.split(sign)]
        is_coded = sum(bool(re.search(r"(?i)\d|^\W?pad\W?$", p)) for p in parts) > 0.9 * len(parts)
        is_prose = sign in ", " and not is_coded and any(" " in text for text in texts)
        ids = {re.sub(WEIGHTED_ID, r"\1", part) for part in {*parts}}
        if not is_prose and (sign not in ";,^ " or len(ids) < 0.7 * len(parts)):
            # With a separator, training would reject objects as malformed lists.
            return None if parse_bracketed_list(texts[0], sign) is None else sign
    return None
