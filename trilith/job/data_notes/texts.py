"""Warn about strings that contain a list of values but would be read as a single ID."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import pyarrow.types as pt

from trilith.model.features import ValueFeature

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.job.data_notes.preview import DataPreview

# Fewer strings are inconclusive.
_LEAST_TEXTS = 8
_SEPARATORS = "|;,"
# The list format of Go and NumPy.
_BLANKS_WITHIN = re.compile(r"\[\s*[^\s,'\"\[\]]+(?:\s+[^\s,'\"\[\]]+)*\s*\]")
# The list formats of PostgreSQL and Java.
_WITHOUT_QUOTES = re.compile(r"\{[^{}:\"]*\}|\[[^\[\]'\"]*\]")


def check_list_separators(poll: DataPreview) -> Iterator[str]:
    """Yield a warning for each multi-valued feature whose separator does not match its strings."""
    for feature in poll.examples.features.features:
        if isinstance(feature, ValueFeature) and feature.has_many:
            texts = _sample_strings(poll, feature.column)
            advice = (
                _separator_advice(texts, feature.separator) if len(texts) >= _LEAST_TEXTS else None
            )
            if advice is not None:
                yield f"feature {feature.name} reads strings such as {texts[0]!r} {advice}"


def _sample_strings(poll: DataPreview, column: str) -> list[str]:
    found: set[str] = set()
    count = 0
    for head in poll.heads:
        if column in head.columns.schema.names and pt.is_string(head.columns[column].type):
            texts = [text for text in head.columns[column].to_pylist() if text]
            found.update(texts)
            count += len(texts)
    return sorted(found, key=lambda text: (-len(text), text)) if count >= _LEAST_TEXTS else []


def _separator_advice(texts: Sequence[str], separator: str | None) -> str | None:
    if all(map(_BLANKS_WITHIN.fullmatch, texts)) and any(
        " " in text.strip("[ ]") for text in texts
    ):
        return None if separator == " " else "as one value each: set separator: ' ' to split them"
    if all(map(_WITHOUT_QUOTES.fullmatch, texts)):
        splits = separator is not None and separator.strip() in ("", ",")
        return None if splits else "as one value each: set separator: ',' to split them"
    if separator is not None and any(separator in text for text in texts):
        return None
    for sign in _SEPARATORS:
        if sign != separator and sum(sign in text for text in texts) > len(texts) // 2:
            return f"as one value each: set separator: {sign!r} if {sign} separates them"
    return None
