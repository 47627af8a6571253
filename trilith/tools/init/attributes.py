"""Infer the attributes of items, and the columns that say whether an item may be recommended.

A column's profile has its distinct `values`, their `counts`, and the `words` of its name. For each record, it has
`present`, `codes` (the index in `values`, or -1 if missing) and `numbers` (None unless the column is numeric).

A function's `guess` is the kind that the column would get as an ordinary feature. A separator of " " splits a text
into words.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.ingest.sources.items.item_rows import DRAFT_VALUES
from trilith.job.data_notes.texts import remove_commas_in_numbers
from trilith.job.data_notes.times import DATE_PATTERNS
from trilith.model.columns.dates import date_seconds
from trilith.model.columns.numbers import parse_numbers
from trilith.model.features.availability import AVAILABLE_WORDS, UNAVAILABLE_WORDS
from trilith.tools.init.columns import word_set
from trilith.tools.init.features import MEASURES, Feature, infer_feature

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from trilith.tools.init.columns import ColumnProfile

# The names of columns that group items.
GROUPS = word_set("brand category genre vendor manufacturer author artist")
_LIST_WORDS = word_set(
    "tags tag genres genre categories category keywords topics labels cast actors authors artists directors "
    "director countries languages colors sizes collections ingredients skills platforms s"
)
TEXTS = word_set(
    "title name headline description body summary overview text abstract plot synopsis"
)
_DATES = word_set("date added created updated published released")
_STOCK = re.compile(
    "(is|has|g|product|variant|total|current|units?|count|qty|quantity)?"
    "((in)?stock|inventory|available|availability|onhand|qty|quantity)"
    "(status|qty|quantity|count|level|stock|available|forsale)?"
    "|enstock|auflager|vorrätig|eninventario|emestoque|opvoorraad|inmagazzino|вналичии"
)
_STATUS = re.compile(
    "(is|product|post)?(status|published|active|enabled|visible)"
    "|veröffentlicht|publié|publicado|pubblicato|gepubliceerd|опубликован"
)
# The values with which shops say whether an item is available or published.
_KNOWN_WORDS = AVAILABLE_WORDS | UNAVAILABLE_WORDS | {*DRAFT_VALUES}
_BOOLEANS = word_set("true false t f yes no y n 1 0")
# A category with more values per item than this groups hardly any items, so it adds nothing to the item's ID.
UNIQUE_SHARE = 0.9
# An attribute needs no transform, because filters use the plain numbers, and a feed compresses them itself.
_UNUSED_SETTINGS = ("in_requests", "weights", "transform")
# A list is truncated after `max_values` entries. This setting is raised to fit the longest list, up to a limit.
_DEFAULT_MAX_VALUES = 32
_LARGEST_MAX_VALUES = 1_000
# On average, a text has more words than the first number, and an entry of a list has at most the second.
_TEXT_WORDS = 6
_ENTRY_WORDS = 4
# A spreadsheet stores a date as days since 1900. These are the years 1954 and 2064.
_FIRST_EXCEL_DAY = 20_000
_LAST_EXCEL_DAY = 60_000

# The first values of a column suffice to recognize prose and lists.
_TEXT_PROBES = 1_000
_LIST_PROBES = 3_000
# Trying every date format is slow, so a format must first parse one of a few values that are short enough for a date.
_DATE_PROBES = 10
_DATE_CHARS = 40
# A format that passes this probe is tried on at most this many values, from across the column.
_DATE_SAMPLES = 300
# A version number, such as 1.2.10, would parse as a date.
_VERSION = re.compile(r"(\d\.\d\d?|\d\d\.\d)\.\d\d?")
# Known words must fill most of a column, but not all of it, because shops add words of their own.
_KNOWN_WORD_SHARE = 0.8
# The entries of lists recur, so fewer than this share of them are distinct.
_DISTINCT_ENTRY_SHARE = 0.7
# Commas also occur in names, so they separate entries only if this share of the values has one.
_COMMA_LIST_SHARE = 0.2


def infer_attribute(column: ColumnProfile, kind: str | None, *, varies: bool = False) -> Feature:
    """Return the feature for an attribute.

    kind: The user's choice, or None to infer the kind.
    varies: Whether the attribute differs between a product's variants.
    """
    if kind in (None, "numeric") and (formats := date_formats(column)):
        entry = _attribute_entry(column, "numeric") | {"date_format": formats[0]}
        return Feature(entry, "a date, in seconds since 1970")

    inferred_kind, separator = _kind_and_separator(column, varies=varies)
    entry = _attribute_entry(column, kind or inferred_kind)
    if entry["kind"] == "multi_valued":
        if separator:
            entry["separator"] = separator
        entry["truncate"] = True
        if entry.get("separator") == " ":
            return Feature(entry, f"its first {_DEFAULT_MAX_VALUES} words")

        lists = [value.split(separator) for value in column.values] if separator else column.lists
        longest = max(map(len, lists), default=0)
        if longest > _DEFAULT_MAX_VALUES:
            entry["max_values"] = min(longest, _LARGEST_MAX_VALUES)
    return Feature(entry, "it describes the item")


def _attribute_entry(column: ColumnProfile, kind: str) -> dict[str, Any]:
    entry = infer_feature(column, kind=kind).entry
    return {key: value for key, value in entry.items() if key not in _UNUSED_SETTINGS}


def _kind_and_separator(column: ColumnProfile, *, varies: bool) -> tuple[str, str | None]:
    """Return an attribute's kind, and the separator that splits its plain strings, if any does."""
    guess = infer_feature(column).entry["kind"]
    # A unit shows a quantity, which users filter by range, however few values it has.
    if column.number_format and not column.is_id:
        return _number_kind(column, "numeric"), None
    if column.numbers is not None:
        return _number_kind(column, guess), None
    if column.is_typed_list or column.is_stringified_list:
        return guess, None

    separator = _string_separator(column, guess, varies=varies)
    if column.words[-1:] == ("price",) and _is_mostly_numeric(column):
        return "numeric", separator
    return ("multi_valued" if separator else "categorical"), separator


def _number_kind(column: ColumnProfile, guess: str) -> str:
    """Return the kind that a name such as price or brand suggests for numbers, or else `guess`."""
    first_and_last_word = column.words[:1] + column.words[-1:]
    if not column.is_id and MEASURES.intersection(first_and_last_word):
        return guess if _is_worded(column, {"true", "false"}) else "numeric"
    if GROUPS.intersection(column.words[-1:]):
        return "categorical"
    return guess


def _string_separator(column: ColumnProfile, guess: str, *, varies: bool) -> str | None:
    """Return the separator that splits an attribute's strings, or None if each is one value."""
    if separator := _list_separator(column):
        return separator
    if _is_text(column, guess):
        return " "
    return "|" if varies else None  # a product lists the values of its variants


def _is_text(column: ColumnProfile, guess: str) -> bool:
    """Return whether a column's strings should be split into words."""
    # Short titles are no prose, but their words also describe the item.
    if "".join(column.words) in TEXTS and any(" " in value for value in column.values):
        return True
    if guess != "multi_valued" or column.name_has_any_word(word_set("category categories type")):
        return False
    if column.name_has_any_word(TEXTS) or column.separator == " ":
        return True
    return _mean_words(column.values[:_TEXT_PROBES]) > _TEXT_WORDS


def _mean_words(texts: Sequence[str]) -> float:
    return float(np.mean([len(text.split()) for text in texts]))


def date_formats(column: ColumnProfile) -> list[str]:
    """Return the `date_format` that fits a column: none, one, or two if day and month could be swapped.

    Unlike event times, these dates may be before 1970, so they have another parser.
    """
    if (numbers := column.numbers) is not None:
        are_days = np.nanmin(numbers) > _FIRST_EXCEL_DAY and np.nanmax(numbers) < _LAST_EXCEL_DAY
        return ["excel"] if are_days and column.name_has_any_word(_DATES) else []

    values = column.values[:: len(column.values) // _DATE_SAMPLES + 1]
    has_versions = any(_VERSION.fullmatch(value) for value in values)
    if has_versions and not column.name_has_any_word(_DATES):
        return []

    # Keep the formats with the fewest invalid dates, if those are at most a tenth.
    readings = _date_readings(values)
    most_invalid = len(values) // 10
    fewest_invalid = min([most_invalid, *(reading.count(None) for reading in readings)])
    return [form for reading, form in readings.items() if reading.count(None) == fewest_invalid][:2]


def _date_readings(values: Sequence[str]) -> dict[tuple[int | None, ...], str]:
    """Map each distinct reading of the values to the first format that gives it.

    A reading has each value's time in seconds, or None if the format does not parse that value.
    """
    probes = [
        value
        for value in values[:_DATE_PROBES]
        if len(value) < _DATE_CHARS and re.search(r"\d\D+\d", value)
    ]
    readings: dict[tuple[int | None, ...], str] = {}
    for form in ("iso", "%Y/%m/%d", "%Y/%m/%d %H:%M:%S", *DATE_PATTERNS):
        if any(date_seconds(value, form) is not None for value in probes):
            reading = tuple(date_seconds(value, form) for value in values)
            readings.setdefault(reading, form)
            if form == "iso" and None not in reading:
                break  # ISO dates are unambiguous
    return readings


def availability_columns(columns: Sequence[ColumnProfile]) -> list[ColumnProfile]:
    """Return the best stock column, if there is one, followed by the columns that say whether an item is published."""
    named = {"".join(column.words): column for column in columns}
    stocks = [column for name, column in named.items() if _STOCK.fullmatch(name) and column.values]
    flags = [column for column in stocks if is_flag(column)]
    quantities = [column for column in stocks if column.numbers is not None]
    best_stock = (flags or quantities)[:1]

    # A column that withdraws every item is not maintained.
    return [
        candidate
        for candidate in (*best_stock, *filter(is_status, columns))
        if not all(value.lower() in UNAVAILABLE_WORDS for value in candidate.values)
    ]


def is_status(column: ColumnProfile) -> bool:
    """Return whether a column says if an item is published."""
    return bool(_STATUS.fullmatch("".join(column.words))) and is_flag(column)


def is_flag(column: ColumnProfile) -> bool:
    """Return whether most values of a column are words such as true or sold out."""
    return _is_worded(column, _KNOWN_WORDS)


def is_negated_flag(column: ColumnProfile) -> bool:
    """Return whether true means unavailable, as in the column `sold_out`."""
    name = "".join(column.words).removeprefix("is")
    return name in UNAVAILABLE_WORDS and _is_worded(column, _BOOLEANS)


def _is_worded(column: ColumnProfile, words: Collection[str]) -> bool:
    """Return whether most values are among `words`, also as the end of a URL such as schema.org/InStock."""
    is_known = np.array(
        [value.rpartition("/")[2].lower() in words for value in column.values], np.bool_
    )
    return bool(column.counts[is_known].sum() > _KNOWN_WORD_SHARE * column.counts.sum())


def _is_mostly_numeric(column: ColumnProfile) -> bool:
    return bool(np.isfinite(parse_numbers(column.column).values).sum() > 0.5 * column.present.sum())


def _most_common_separator(values: Sequence[str]) -> str:
    return max("|;,", key=lambda separator: sum(separator in value for value in values))


def _list_separator(column: ColumnProfile) -> str | None:
    """Return the delimiter of lists such as "Drama, Science Fiction", as opposed to the commas of a text.

    Without evidence of such lists, the result is `column.separator`, which any feature would get, and may be None.
    """
    has_list_name = column.name_has_any_word(_LIST_WORDS)
    if column.name_has_any_word(TEXTS) and not has_list_name:
        return None
    values = remove_commas_in_numbers(column.values[:_LIST_PROBES])
    if column.words[-1:] == ("category",) and any(" > " in value for value in values):
        return None  # one path in a taxonomy, such as "Food, Beverages & Tobacco > Tea"

    separator = _most_common_separator(values)
    lists = [value for value in values if separator in value]
    parts = [part.strip() for value in lists for part in value.split(separator)]
    if not parts and column.words[-1:] in (("tags",), ("genres",), ("categories",)):
        return column.separator or ","  # a later item may have several
    if not parts or (_mean_words(parts) > _ENTRY_WORDS and not has_list_name):
        return column.separator

    # Count the distinct entries, except those that also occur as a whole value and so are known to recur.
    parts_recur = len({*parts} - {*values}) < _DISTINCT_ENTRY_SHARE * len(parts)
    # Combinations make up many of a list's values, but few names are like "Little, Brown".
    is_usual = separator != "," or len(lists) >= _COMMA_LIST_SHARE * len(values)
    return separator if has_list_name or (parts_recur and is_usual) else column.separator
