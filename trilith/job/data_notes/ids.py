"""Report IDs that look alike but differ, and placeholders that stand for a missing ID."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilith.job.data_notes.baskets import find_basket
from trilith.job.data_notes.note import Note, NoteKind
from trilith.model.columns.arrow import take_rows
from trilith.model.columns.canonical import FRACTION
from trilith.model.columns.missing import PLACEHOLDERS, USUAL
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.values import SHOWN_CHARS, as_strings
from trilith.model.features import History, MultiValued, ValueFeature
from trilith.model.features.entries import is_missing
from trilith.model.features.rows import InputRows
from trilith.model.labeling.event_weights import EventWeights
from trilith.ps.state.names import MOST_NAME_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

    from trilith.base.arrays import I64, Bool
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.model.columns.arrow import Column
    from trilith.model.features import FeatureSpec

_PLACEHOLDERS = frozenset(text.casefold() for text in (*PLACEHOLDERS, *USUAL))
# A printed float of at least nine characters, whose first and last digits are not 0, such as 1234.5678.
_EIGHT_DIGITS = re.compile(r"-?[1-9][0-9.]{7,}[1-9]")
# Placeholders that can also be ordinary categories. They are reported only if unusually frequent.
_SUSPECTS = re.compile(
    r"[(<\[]?(?:anon(?:ymous)?|guest|unknown|unset|not[ _]set|missing|empty|default|nil|na|false|true|-1|0+|-+|\?+)[)>\]]?"
)
# An unfilled template placeholder.
_TEMPLATE = re.compile(r"\{\{[^{}]*\}\}|\$\{[^{}]*\}|\[object \w+\]")
# Integers as a spreadsheet or pandas formats them: 1.23457E+11, 1.5e+18 and 1,234.
_FORMATTED = re.compile(r"-?\d(?:\.\d+)?(?:E\+\d+|e\+1[6-9])|-?[1-9]\d{0,2}(?:,\d{3})+")
# Matches every ID whose spelling may need a warning: one with a character other than printable ASCII, one with a
# space at either end, and one that is a template, a formatted number or a placeholder. Frequency is checked separately.
_ANY_PLACEHOLDER = "|".join(map(re.escape, sorted(_PLACEHOLDERS)))
_ODD = rf"[^ -~]|^ | $|^(?:{_TEMPLATE.pattern}|{_FORMATTED.pattern}|{_ANY_PLACEHOLDER})$"
# Thresholds for an unusually frequent ID: the number of other IDs, its share of all values, and the
# ratio of its count to the second largest count.
_LEAST_IDS = 20
_LEAST_SHARE = 0.05
_LEAST_MULTIPLE = 5
# One fraction has up to three forms: long, short and widened. More forms are different IDs.
_FORMS_OF_A_FRACTION = 3
# Checks that run in Python read only this many values.
_PROBED_VALUES = 999
_PLACEHOLDERS_SHOWN = 5
# Control and format characters, and separators.
_INVISIBLE_CATEGORIES = frozenset({"Cc", "Cf", "Zs", "Zl", "Zp"})
# Fillers and joiners that Unicode counts as letters, marks or symbols.
_BLANK_GLYPHS = "\u034f\u115f\u1160\u2800\u3164\uffa0"
# Zero-width joiners and non-joiners are valid within emoji, Persian and Indic text.
_SHAPING = re.compile("(?<=[^\x00-\x7f])[\u200c\u200d](?=.)")
_NORMALIZING_ADVICE = "a `computed` column can normalize them"


class _CountedIds(NamedTuple):
    """A column's distinct IDs as an Arrow array of strings, and how often each occurs."""

    values: Any
    counts: I64


def check_ids(spec: ExampleSpec, examples: pa.RecordBatch) -> Iterator[Note]:
    """Yield warnings about suspicious IDs, such as placeholders or stray spaces."""
    features_by_column = {
        feature.column: feature
        for feature in spec.features.features
        if isinstance(feature, ValueFeature) and not _is_truncated_text(feature)
    }
    rows = InputRows(examples, np.zeros(examples.num_rows, np.int64), spec.features.missing)
    counted = {
        name: _count_ids(feature, rows)
        for name, feature in features_by_column.items()
        if name in rows
    }
    owner_columns = _owner_columns(spec.features)
    event_columns = spec.label.columns if isinstance(spec.label, EventWeights) else ()

    for (column, ids), odd_ids in zip(counted.items(), _odd_ids(counted.values()), strict=True):
        feature = features_by_column[column]
        is_item = feature.name == spec.features.recommended
        yield from _check_spellings(feature, odd_ids, ids, rows, is_item=is_item)

        # In any other feature, a placeholder gets one embedding, as a missing value does, so it does no harm.
        is_owner = column in owner_columns
        is_identity = column in event_columns or is_item
        may_be_padded = feature.has_many and feature.attribute_of is None
        if is_owner or is_identity or may_be_padded:
            # A dominant ID would share one history among many users, but a dominant item is usually a bestseller.
            suspects_dominant = is_owner and not is_item
            placeholders = find_placeholders(
                ids.values, ids.counts, suspects_dominant=suspects_dominant
            )
            yield from _report_placeholders(placeholders, feature, ids, spec, rows)


def _check_spellings(
    feature: ValueFeature, odd_ids: list[str], ids: _CountedIds, rows: InputRows, *, is_item: bool
) -> Iterator[Note]:
    """Yield warnings about IDs whose spelling splits one ID in two, or merges several into one."""
    column = feature.column
    basket = find_basket(ids.values.to_pylist()) if is_item else None
    if basket:
        yield _basket_note(column, basket)
    else:  # a basket such as "443,117,845" looks like a formatted number
        yield from _check_formatted_numbers(column, odd_ids)

    yield from _check_lookalike_ids(feature, odd_ids, ids)
    yield from _check_merging_ids(column, ids, rows)
    if is_item:
        yield from _check_id_lengths(column, ids)


def _is_truncated_text(feature: ValueFeature) -> bool:
    return isinstance(feature, MultiValued) and feature.truncate and feature.separator == " "


def _owner_columns(spec: FeatureSpec) -> set[str]:
    """Return the columns of the IDs that have histories or attributes."""
    features = spec.features
    owners = {feature.by for feature in features if isinstance(feature, History)}
    owners |= {feature.attribute_of for feature in features if feature.attribute_of}
    return {column for feature in features if feature.name in owners for column in feature.columns}


def _odd_ids(columns: Collection[_CountedIds]) -> Iterator[list[str]]:
    """Yield the IDs of each column that match _ODD."""
    # One search covers all columns, because Arrow compiles the pattern for each call.
    is_odd = _odd_mask(pa.chunked_array([ids.values for ids in columns], pa.string()))
    begin = 0
    for ids in columns:
        end = begin + len(ids.values)
        yield ids.values.filter(is_odd[begin:end]).to_pylist()
        begin = end


def _basket_note(column: str, basket: str) -> Note:
    text = (
        f"{column} seems to hold lists of items, such as {_quote_truncated(basket)}, but each list counts as one "
        "item; rewrite the data with one item in each record"
    )
    return Note(NoteKind.BASKETS, text, column)


def _check_merging_ids(column: str, ids: _CountedIds, rows: InputRows) -> Iterator[Note]:
    """Warn if many distinct decimal fractions become one ID, because their canonical form is rounded to 32 bits."""
    fractions = filter(FRACTION.fullmatch, ids.values[:_PROBED_VALUES].to_pylist())
    forms_per_id = Counter(map(rows.missing.canonical, fractions))
    if max(forms_per_id.values(), default=0) > _FORMS_OF_A_FRACTION:
        text = f"{column} has IDs that merge when rounded to 32 bits; give them a prefix"
        yield Note(NoteKind.MERGING_IDS, text, column)


def _check_id_lengths(column: str, ids: _CountedIds) -> Iterator[Note]:
    lengths = pc.call_function("binary_length", [ids.values])
    longest = int(np.asarray(lengths).max(initial=0))
    if longest > MOST_NAME_BYTES:
        text = (
            f"{column} has IDs of up to {longest:,} bytes; items with more than {MOST_NAME_BYTES:,} are never recommended, "
            "so give them shorter IDs"
        )
        yield Note(NoteKind.LONG_IDS, text, column, details=(str(longest),))


def _report_placeholders(
    counts: dict[str, int],
    feature: ValueFeature,
    ids: _CountedIds,
    spec: ExampleSpec,
    rows: InputRows,
) -> Iterator[Note]:
    """Yield a warning about the most frequent of the placeholders in `counts`, if there are any."""
    if counts and _are_words(feature, ids.values):  # in a text, "none" is an ordinary word
        counts = {text: count for text, count in counts.items() if not re.search("[A-Za-z]", text)}
    if not counts:
        return

    shown = sorted(counts, key=lambda text: -counts[text])[:_PLACEHOLDERS_SHOWN]
    advice = _placeholder_advice(shown, spec, rows, feature.has_many)
    warning = (
        f"{feature.column} seems to have placeholders: {', '.join(map(_quote_truncated, shown))} in "
        f"{sum(counts[text] for text in shown):,} of {ids.counts.sum():,} sampled values; {advice}"
    )
    yield Note(NoteKind.PLACEHOLDERS, warning, feature.column, details=tuple(shown))


def check_rounded_ids(spec: FeatureSpec, records: pa.RecordBatch | pa.Table) -> list[str]:
    """Return the texts of rounded_id_notes()."""
    return [note.text for note in rounded_id_notes(spec, records)]


def rounded_id_notes(spec: FeatureSpec, records: pa.RecordBatch | pa.Table) -> Iterator[Note]:
    """Yield a warning for each column of IDs with floats that are too large to be exact integers."""
    id_columns = {feature.column for feature in spec.features if isinstance(feature, ValueFeature)}
    for name, kind in zip(records.schema.names, records.schema.types, strict=True):
        if name not in id_columns or not pa.types.is_floating(kind):
            continue

        values = np.asarray(records[name])
        exact_limit = 2 / np.finfo(values.dtype).eps  # 2^24 for float32, and 2^53 for float64
        printed = map(str, values[:_PROBED_VALUES])
        if (np.abs(values) >= exact_limit).any():
            text = f"{name} has floats too large to be exact IDs; read it as integers or strings"
            yield Note(NoteKind.ROUNDED_IDS, text, name)
        elif kind == pa.float32() and any(map(_EIGHT_DIGITS.fullmatch, printed)):
            text = f"{name} has more digits than 32-bit floats keep; write these IDs as strings"
            yield Note(NoteKind.ROUNDED_IDS, text, name)


def find_placeholders(values: Column, counts: I64, *, suspects_dominant: bool) -> dict[str, int]:
    """Return the counts of the placeholders among distinct strings, which occur `counts` times.

    A placeholder is blank, a known marker of missing values or an unfilled template. An ID that is far more
    frequent than all others is one too, if it matches _SUSPECTS or if `suspects_dominant` is set.
    """
    odd_counts = {
        values[index].as_py(): int(counts[index])
        for index in np.flatnonzero(_odd_mask(values)).tolist()
    }
    placeholders = {text: count for text, count in odd_counts.items() if _is_placeholder(text)}
    if (index := _dominant_id_index(counts)) is not None:
        text = values[index].as_py()
        if suspects_dominant or _SUSPECTS.fullmatch(text.lower()):
            placeholders[text] = int(counts[index])
    return placeholders


def _are_words(feature: ValueFeature, values: Any) -> bool:
    """Return whether a feature splits text into words. Unlike IDs, most words have no digits."""
    with_digits = pc.match_substring_regex(values, r"\d").true_count
    return feature.has_many and feature.separator == " " and 2 * with_digits < len(values)


def _placeholder_advice(texts: list[str], spec: ExampleSpec, rows: InputRows, is_list: bool) -> str:
    """Advise `missing` only if it is safe: it applies to every column, including labels and numbers."""
    markers = pa.array(texts, pa.string())
    has_numbers = not np.isnan(parse_numbers(markers).values).all()
    affects_other_columns = has_numbers or any(
        pc.is_in(markers, as_strings(rows.column("label", name))[0]).true_count
        for name in spec.label.columns
        if name in rows
    )
    if affects_other_columns:
        padding = ", or make a padded list `kind: sequence` with `padding`" if is_list else ""
        return f"if they stand for no ID, remove them from the data or with a `computed` column{padding}"
    return (
        "list those that stand for no ID under `missing` in the job file, along with the data's other "
        "markers, such as NULL or NA, because the list replaces the default"
    )


def _count_ids(feature: ValueFeature, rows: InputRows) -> _CountedIds:
    """Return the distinct IDs that a feature reads, as strings and without padding or missing values, and their counts."""
    fids, values = feature.fids_and_values(rows)
    # A sequence may drop some of its values, such as padding. Other features read all of them.
    is_read = np.isin(fids, feature.extract(rows, {}).fids) if feature.kind == "sequence" else True
    present = take_rows(values, np.flatnonzero(is_read & ~is_missing(fids)))
    if not pa.types.is_integer(present.type):
        present = as_strings(present)[0]
    counted: Any = pc.call_function("value_counts", [present])
    return _CountedIds(
        counted.field("values").cast(pa.string()), counted.field("counts").to_numpy()
    )


def _odd_mask(values: Any) -> Bool:
    """Return which IDs match _ODD. Searching in Arrow is fast, and most IDs are ordinary."""
    return np.asarray(pc.match_substring_regex(values.cast(pa.string()), _ODD, ignore_case=True))


def _check_formatted_numbers(column: str, values: Collection[str]) -> Iterator[Note]:
    """Warn if one of `values` is a number that a spreadsheet has formatted, such as 1.23E+12."""
    if formatted := next(filter(_FORMATTED.fullmatch, values), None):
        yield Note(
            NoteKind.FORMATTED_NUMBERS,
            f"{column} has formatted numbers such as {_quote_truncated(formatted)}, which differ from the IDs in plain digits; "
            "export the column as text",
            column,
        )


def _check_lookalike_ids(
    feature: ValueFeature, values: Collection[str], ids: _CountedIds
) -> Iterator[Note]:
    """Yield at most one warning for each way in which an ID can differ from another that looks the same.

    values: Those of `ids` that match _ODD.
    """
    column = feature.column
    if spaced := _find_misspelled_id(values, ids, lambda text: text.strip(" \t"), len(ids.values)):
        yield Note(
            NoteKind.SPACES_AROUND_IDS,
            f"{column} has spaces around {_quote_truncated(spaced)}, which is a different ID from "
            f"{_quote_truncated(spaced.strip())}; {_NORMALIZING_ADVICE}",
            column,
        )

    # An export that decomposes accents changes only the IDs that have them. A few such IDs are not enough evidence.
    accented = sum(not text.isascii() for text in values)
    eligible_count = min(max(accented, _LEAST_IDS), len(ids.values))
    precompose = partial(unicodedata.normalize, "NFC")
    if decomposed := _find_misspelled_id(values, ids, precompose, eligible_count):
        yield Note(
            NoteKind.COMBINING_ACCENTS,
            f"{column} has combining accents in {_quote_truncated(decomposed)}, which is a different ID from its "
            f"precomposed (NFC) form; {_NORMALIZING_ADVICE}",
            column,
        )

    yield from _check_invisible_chars(feature, values, ids)


def _check_invisible_chars(
    feature: ValueFeature, values: Collection[str], ids: _CountedIds
) -> Iterator[Note]:
    """Warn about one of `values` that has an invisible character."""
    suspects = [text for text in values if _first_invisible_char(text)]
    if feature.attribute_of is None:
        text = next(iter(suspects), None)
    else:
        # Requests need not carry attributes, so one consistent spelling is harmless.
        text = _find_misspelled_id(suspects, ids, _visible_spelling, len(ids.values))

    if text and (character := _first_invisible_char(text)):
        name = f"U+{ord(character):04X} {unicodedata.name(character, '')}".strip()
        yield Note(
            NoteKind.INVISIBLE_CHARACTER,
            f"{feature.column} has the invisible character {name} in {_quote_truncated(text)}, so it differs from an ID that looks the "
            f"same; {_NORMALIZING_ADVICE}",
            feature.column,
            details=(character,),
        )


def _find_misspelled_id(
    values: Collection[str], ids: _CountedIds, normalize: Callable[[str], str], eligible_count: int
) -> str | None:
    """Return one of `values` that `normalize` changes, if its spelling is likely to split an ID in two.

    That is likely if two spellings occur. It is also likely if most IDs change, because an export has then altered
    them, and requests will have the original spelling. Otherwise the odd spelling is simply the ID.

    eligible_count: How many of the IDs such an export would have altered.
    """
    normalized = {text: normalize(text) for text in values}
    changed = {text: usual for text, usual in normalized.items() if usual not in (text, "")}
    if not changed:
        return None
    if len(changed) > eligible_count / 2:
        return next(iter(changed))

    spellings = Counter(changed.get(text, text) for text in ids.values.to_pylist())
    return next((text for text, usual in changed.items() if spellings[usual] > 1), None)


def _first_invisible_char(text: str) -> str | None:
    """Return the first character that cannot be seen, other than a space."""
    if text.isascii() and text.strip("\t").isprintable():
        return None
    return next(filter(_is_invisible, _SHAPING.sub("", text).replace(" ", "")), None)


def _is_invisible(character: str) -> bool:
    return unicodedata.category(character) in _INVISIBLE_CATEGORIES or character in _BLANK_GLYPHS


def _visible_spelling(text: str) -> str:
    """Return a string as a reader would type it: with plain spaces, and without other invisible characters."""
    shaping_positions = {match.start() for match in _SHAPING.finditer(text)}
    typed = []
    for position, character in enumerate(text):
        if character.isspace():
            typed.append(" ")
        elif position in shaping_positions or not _is_invisible(character):
            typed.append(character)
    return "".join(typed).strip()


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
