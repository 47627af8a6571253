"""Report IDs that look alike but differ, and placeholders that stand for a missing ID."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilith.model.columns.arrow import take_rows
from trilith.model.columns.canonical import FRACTION
from trilith.model.columns.missing import PLACEHOLDERS, USUAL
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.values import SHOWN_CHARS, as_strings
from trilith.model.features import History, MultiValued, ValueFeature
from trilith.model.features.entries import is_missing
from trilith.model.features.rows import InputRows
from trilith.ps.state.names import MOST_NAME_BYTES

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from trilith.base.arrays import I64, Bool
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.model.columns.arrow import Column
    from trilith.model.features import FeatureSpec

_PLACEHOLDERS = frozenset(text.casefold() for text in (*PLACEHOLDERS, *USUAL))
_EIGHT_DIGITS = re.compile(r"-?[1-9][0-9.]{7,}[1-9]")
# Placeholders that can also be ordinary categories. They are reported only if unusually frequent.
_SUSPECTS = re.compile(
    r"[(<\[]?(?:anon(?:ymous)?|guest|unknown|unset|not[ _]set|missing|empty|default|nil|na|false|true|-1|0+|-+|\?+)[)>\]]?"
)
# An unfilled template placeholder.
_TEMPLATE = re.compile(r"\{\{[^{}]*\}\}|\$\{[^{}]*\}|\[object \w+\]")
# Integers as a spreadsheet or pandas formats them: 1.23457E+11, 1.5e+18 and 1,234.
_FORMATTED = re.compile(r"-?\d(?:\.\d+)?(?:E\+\d+|e\+1[6-9])|-?[1-9]\d{0,2}(?:,\d{3})+")
# Matches every ID whose spelling may need a warning. Frequency is checked separately.
_ODD = rf"[^ -~]|^ | $|^(?:{_TEMPLATE.pattern}|{_FORMATTED.pattern}|{'|'.join(map(re.escape, sorted(_PLACEHOLDERS)))})$"
# Thresholds for an unusually frequent ID: the number of other IDs, its share of all values, and the
# ratio of its count to the second largest count.
_LEAST_IDS, _LEAST_SHARE, _LEAST_MULTIPLE = 20, 0.05, 5
# Control and format characters, and separators.
_INVISIBLE_CATEGORIES = frozenset({"Cc", "Cf", "Zs", "Zl", "Zp"})
# Fillers and joiners that Unicode counts as letters, marks or symbols.
_BLANK_GLYPHS = "\u034f\u115f\u1160\u2800\u3164\uffa0"
# Zero-width joiners and non-joiners are valid within emoji, Persian and Indic text.
_SHAPING = re.compile("(?<=[^\x00-\x7f])[\u200c\u200d](?=.)")
_HOW = "a `computed` column can normalize them"


def check_ids(spec: ExampleSpec, examples: pa.RecordBatch) -> Iterator[tuple[str, str]]:
    """Yield each column with suspicious IDs, such as placeholders or stray spaces, and the warning about it."""
    features = spec.features.features
    owners = {feature.by for feature in features if isinstance(feature, History)}
    owners |= {feature.attribute_of for feature in features if feature.attribute_of}
    owned = {column for feature in features if feature.name in owners for column in feature.columns}
    numeric = {column for own in features if own.reads == "number" for column in own.columns}
    readers = {
        feature.column: feature
        for feature in features
        if isinstance(feature, ValueFeature)
        and not (isinstance(feature, MultiValued) and feature.truncate and feature.separator == " ")
    }
    rows = InputRows(examples, np.zeros(examples.num_rows, np.int64), spec.features.missing)
    counted = {name: _count_ids(own, rows) for name, own in readers.items() if name in rows}
    # One search covers all columns, because Arrow compiles the pattern for each call.
    is_odd = _odd_mask(pa.chunked_array([values for values, _ in counted.values()], pa.string()))
    for column, (values, counts) in counted.items():
        odd = values.filter(is_odd[: len(values)]).to_pylist()
        is_odd = is_odd[len(values) :]
        notes = [*_check_lookalike_ids(column, odd)]
        fractions = filter(FRACTION.fullmatch, values[:999].to_pylist())
        # One fraction has up to three forms: long, short and widened.
        if max(Counter(map(rows.missing.canonical, fractions)).values(), default=0) > 3:
            notes.append(f"{column} has IDs that merge when rounded to 32 bits; give them a prefix")
        if readers[column].name == spec.features.recommended:
            lengths = pc.call_function("binary_length", [values])
            if (longest := int(np.asarray(lengths).max(initial=0))) > MOST_NAME_BYTES:
                notes.append(
                    f"{column} has IDs of up to {longest:,} bytes; items with more than {MOST_NAME_BYTES:,} are never recommended, "
                    "so give them shorter IDs"
                )
        is_unusual = any(map(_is_placeholder, odd)) or _dominant_id_index(counts) is not None
        found = find_placeholders(values, counts, is_owner=column in owned) if is_unusual else {}
        if column in numeric:
            found.pop("0", None)
        if found and _are_words(readers[column], values):
            found = {text: found[text] for text in found if not re.search("[A-Za-z]", text)}
        if worst := sorted(found, key=lambda text: -found[text])[:5]:
            notes.append(
                f"{column} seems to have placeholders: {', '.join(map(_quote_truncated, worst))} in "
                f"{sum(found[text] for text in worst):,} of {counts.sum():,} sampled values; "
                + _placeholder_advice(worst, spec, rows, readers[column].has_many)
            )
        yield from ((column, note) for note in notes)


def check_rounded_ids(spec: FeatureSpec, records: pa.RecordBatch | pa.Table) -> Iterator[str]:
    """Yield a warning for each column of IDs with floats that are too large to be exact integers."""
    ids = {feature.column for feature in spec.features if isinstance(feature, ValueFeature)}
    for name, kind in zip(records.schema.names, records.schema.types, strict=True):
        if name in ids and pa.types.is_floating(kind):
            values = np.asarray(records[name])
            if (np.abs(values) >= 2 / np.finfo(values.dtype).eps).any():
                yield f"{name} has floats too large to be exact IDs; read it as integers or strings"
            elif kind == pa.float32() and any(map(_EIGHT_DIGITS.fullmatch, map(str, values[:999]))):
                yield f"{name} has more digits than 32-bit floats keep; write these IDs as strings"


def find_placeholders(values: Column, counts: I64, *, is_owner: bool) -> dict[str, int]:
    """Return the counts of the placeholders among distinct strings, which occur `counts` times.

    is_owner: Whether the IDs have histories or attributes, so that any ID with far too many records counts.
    """
    odd = {values[at].as_py(): int(counts[at]) for at in np.flatnonzero(_odd_mask(values)).tolist()}
    found = {text: count for text, count in odd.items() if _is_placeholder(text)}
    if (at := _dominant_id_index(counts)) is not None:
        text = values[at].as_py()
        if is_owner or _SUSPECTS.fullmatch(text.lower()):
            found[text] = int(counts[at])
    return found


def _are_words(feature: ValueFeature, values: Any) -> bool:
    """Return whether a feature splits text into words. Unlike IDs, most words have no digits."""
    with_digits = pc.match_substring_regex(values, r"\d").true_count
    return feature.has_many and feature.separator == " " and 2 * with_digits < len(values)


def _placeholder_advice(texts: list[str], spec: ExampleSpec, rows: InputRows, is_list: bool) -> str:
    """Advise `missing` only if it is safe: it applies to every column, including labels and numbers."""
    markers = pa.array(texts, pa.string())
    is_shared = not np.isnan(parse_numbers(markers).values).all() or any(
        pc.is_in(markers, as_strings(rows.column("label", name))[0]).true_count
        for name in spec.label.columns
        if name in rows
    )
    if is_shared:
        padding = ", or make a padded list `kind: sequence` with `padding`" if is_list else ""
        return f"if they stand for no ID, remove them from the data or with a `computed` column{padding}"
    return (
        "list those that stand for no ID under `missing` in the job file, along with the data's other "
        "markers, such as NULL or NA, because the list replaces the default"
    )


def _count_ids(feature: ValueFeature, rows: InputRows) -> tuple[Any, I64]:
    """Return the distinct IDs that a feature reads, as strings and without padding or missing values, and their counts."""
    fids, values = feature.fids_and_values(rows)
    is_read = np.isin(fids, feature.extract(rows, {}).fids) if feature.kind == "sequence" else True
    present = take_rows(values, np.flatnonzero(is_read & ~is_missing(fids)))
    if not pa.types.is_integer(present.type):
        present = as_strings(present)[0]
    counted: Any = pc.call_function("value_counts", [present])
    return counted.field("values").cast(pa.string()), counted.field("counts").to_numpy()


def _odd_mask(values: Any) -> Bool:
    """Return which IDs match _ODD. Searching in Arrow is fast, and most IDs are ordinary."""
    return np.asarray(pc.match_substring_regex(values.cast(pa.string()), _ODD, ignore_case=True))


def _check_lookalike_ids(column: str, values: Collection[str]) -> Iterator[str]:
    if spaced := next((text for text in values if text.strip(" \t") not in (text, "")), None):
        yield (
            f"{column} has spaces around {_quote_truncated(spaced)}, which is a different ID from "
            f"{_quote_truncated(spaced.strip())}; {_HOW}"
        )
    if apart := next((text for text in values if not unicodedata.is_normalized("NFC", text)), None):
        yield (
            f"{column} has combining accents in {_quote_truncated(apart)}, which is a different ID from its "
            f"precomposed (NFC) form; {_HOW}"
        )
    if formatted := next(filter(_FORMATTED.fullmatch, values), None):
        yield (
            f"{column} has formatted numbers such as {_quote_truncated(formatted)}, which differ from the IDs in plain digits; "
            "export the column as text"
        )
    for text in values:
        if character := _first_invisible_char(text):
            name = f"U+{ord(character):04X} {unicodedata.name(character, '')}".strip()
            yield (
                f"{column} has the invisible character {name} in {_quote_truncated(text)}, so it differs from an ID that looks the "
                f"same; {_HOW}"
            )
            return


def _first_invisible_char(text: str) -> str | None:
    """Return the first character that cannot be seen, other than a space."""
    if text.isascii() and text.strip("\t").isprintable():
        return None
    for character in _SHAPING.sub("", text).replace(" ", ""):
        if unicodedata.category(character) in _INVISIBLE_CATEGORIES or character in _BLANK_GLYPHS:
            return character
    return None


def _dominant_id_index(counts: I64) -> int | None:
    """Return the index of the most frequent ID if it is far more frequent than any other, or else None."""
    if len(counts) <= _LEAST_IDS:
        return None
    second, most = np.sort(counts)[-2:]
    stands_out = most >= max(_LEAST_SHARE * counts.sum(), _LEAST_MULTIPLE * second)
    return int(counts.argmax()) if stands_out else None


def _is_placeholder(text: str) -> bool:
    bare = text.strip().casefold()
    return not bare or bare in _PLACEHOLDERS or _TEMPLATE.fullmatch(bare) is not None


def _quote_truncated(text: str) -> str:
    return repr(text if len(text) <= SHOWN_CHARS else f"{text[:SHOWN_CHARS]}…")
