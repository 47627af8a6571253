"""Detect strings that hold lists, for `trilith init` and for the warning about a wrong separator."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import pyarrow.types as pt

from trilith.job.data_notes.note import Note, NoteKind
from trilith.model.columns.list_parsing import WEIGHTED_ID, parse_bracketed_list
from trilith.model.features import ValueFeature

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.job.data_notes.preview import DataPreview

# Fewer strings are inconclusive.
_LEAST_TEXTS = 8
# are_bracketed_lists() parses only this many strings.
_PARSED_TEXTS = 200
# The separators to try, in order. Hive and similar tools write the control characters.
_SEPARATORS = "\x01\x02\x03\x04\x1c\x1d\x1e\x1f|;,^ "
# These also occur within single values, so they count only if the parts recur.
_AMBIGUOUS_SEPARATORS = ";,^ "
# A part with a digit, or a padding token such as <PAD>, is an ID rather than a word.
_CODE = re.compile(r"(?i)\d|^\W?pad\W?$")
# A number such as 10,000, 1,00,000 or 1,5 kg.
_NUMBER_WITH_COMMAS = re.compile(
    r"""
    (?<![\d,:]) (?<!\d\.)  # It starts neither within a number, nor within a list such as 12:1,345:2.
    (?:
        [1-9]\d{0,2} (?:,\d{2,3})* ,\d{3}  # It has thousands separators,
        (?! [\d:] | ,\S | ,$ )  # and no list continues after it.
    |
        \d+,\d\d?  # Or it has a decimal comma,
        (?= [ ][^\d\s] | [%€] )  # and a unit follows.
    )
    """,
    re.VERBOSE,
)
# Digits and commas alone may also be a list of IDs, especially if all the parts have three digits.
_DIGITS_AND_COMMAS = re.compile(r"[\d,]+")
_THREE_DIGIT_IDS = re.compile(r"\d{3}(,\d{3})*")

# Many lists have one entry, so a separator need occur in only this share of the strings.
_SEPARATED_SHARE = 0.1
# Commas and spaces also occur in prose, which is ruled out if more than this share of the parts look like codes.
_CODE_SHARE = 0.9
# The IDs in lists recur, so fewer than this share of them are distinct.
_DISTINCT_ID_SHARE = 0.7


def check_list_separators(preview: DataPreview) -> Iterator[Note]:
    """Yield a warning for each multi-valued feature whose separator does not match its strings."""
    for feature in preview.examples.features.features:
        if not (isinstance(feature, ValueFeature) and feature.has_many):
            continue
        texts = _sample_strings(preview, feature.column)
        is_split = feature.separator and any(feature.separator in text for text in texts)
        if is_split or len(texts) < _LEAST_TEXTS:
            continue

        if separator := infer_separator(texts):
            yield Note(
                NoteKind.LIST_SEPARATOR,
                f"feature {feature.name} reads strings such as {texts[0]!r} as one value each: "
                f"set separator: {separator!r} if {separator.strip() or 'a space'} separates them",
                feature.column,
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
    # The parser returns a list's entries, (text,) for a string that is one value, or None for a malformed list.
    parsed = {text: parse_bracketed_list(text, separator) for text in texts[:_PARSED_TEXTS]}
    has_single_value = any(values == (text,) for text, values in parsed.items())
    if has_single_value or not parsed:
        return False
    lists = sum(bool(values) for values in parsed.values())
    return 2 * lists >= len(parsed)


def infer_separator(texts: Sequence[str]) -> str | None:
    """Return the `separator` that distinct strings need to be read as lists of recurring IDs, or None."""
    if are_bracketed_lists(texts, None):
        return None
    for separator in (",", " "):  # PostgreSQL, Java and Go write lists without quotes
        if any(separator in text for text in texts) and are_bracketed_lists(texts, separator):
            return separator

    texts = remove_commas_in_numbers(texts)
    for separator in _SEPARATORS:
        if _splits_into_ids(texts, separator):
            # With a separator, training would reject objects as malformed lists.
            is_malformed = parse_bracketed_list(texts[0], separator) is None
            return None if is_malformed else separator
    return None


def remove_commas_in_numbers(texts: Sequence[str]) -> list[str]:
    """Remove the commas that belong to numbers, as in 10,000+, so that they are not taken for separators."""
    # The strings of only digits and commas are judged together, as either numbers or lists of IDs.
    bare = {text for text in texts if "," in text and _DIGITS_AND_COMMAS.fullmatch(text)}
    may_be_numbers = all(map(_NUMBER_WITH_COMMAS.fullmatch, bare))
    may_be_ids = all(map(_THREE_DIGIT_IDS.fullmatch, bare))
    lists = bare if may_be_ids or not may_be_numbers else set()
    return [text if text in lists else _without_commas_in_numbers(text) for text in texts]


def _without_commas_in_numbers(text: str) -> str:
    return _NUMBER_WITH_COMMAS.sub(lambda number: number[0].replace(",", ""), text)


def _splits_into_ids(texts: Sequence[str], separator: str) -> bool:
    """Return whether a character is common in the strings, and separates IDs rather than prose."""
    is_common = sum(separator in text for text in texts) >= max(2, _SEPARATED_SHARE * len(texts))
    if not is_common:
        return False

    parts = [part.strip() for text in texts for part in text.split(separator)]
    are_codes = sum(bool(_CODE.search(part)) for part in parts) > _CODE_SHARE * len(parts)
    is_prose = separator in (",", " ") and not are_codes and any(" " in text for text in texts)
    if is_prose:
        return False

    # Remove the weights, so that sports:0.7 and sports:0.2 count as one ID.
    ids = {re.sub(WEIGHTED_ID, r"\1", part) for part in set(parts)}
    ids_recur = len(ids) < _DISTINCT_ID_SHARE * len(parts)
    return ids_recur or separator not in _AMBIGUOUS_SEPARATORS
