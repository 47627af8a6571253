"""Report IDs that look alike but differ, and placeholders that stand for a missing ID."""

from __future__ import annotations

import re
import unicodedata
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilith.base.formatting import limit_similar
from trilith.model.columns.arrow import take_rows
from trilith.model.columns.missing import PLACEHOLDERS, USUAL
from trilith.model.columns.values import SHOWN_CHARS, as_strings, unify_types
from trilith.model.errors import FeatureError
from trilith.model.features import History, MultiValued, ValueFeature
from trilith.model.features.entries import is_missing
from trilith.model.features.rows import InputRows
from trilith.ps.state.names import MOST_NAME_BYTES

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from trilith.base.arrays import I64
    from trilith.job.data_notes.preview import DataPreview
    from trilith.model.columns.arrow import Column
    from trilith.model.features import FeatureSpec

# The number of records per partition that are checked before training. Within these limits, the sample
# has a fixed size in bytes, so that wide records do not delay the start.
_FEWEST_RECORDS, _MOST_RECORDS = 500, 10_000
_SAMPLE_BYTES = 4 << 20
_PLACEHOLDERS = frozenset(text.casefold() for text in (*PLACEHOLDERS, *USUAL))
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


def check_ids(poll: DataPreview) -> Iterator[str]:
    """Yield warnings about suspicious IDs in the first records, such as placeholders or stray spaces."""
    sample, explode = IdSample(poll.examples.features), poll.examples.explode
    for records in [*poll.first_chunks()] or [head.columns for head in poll.heads]:
        fitting = _SAMPLE_BYTES * len(records) // max(records.nbytes, 1)
        first = records.slice(0, min(max(fitting, _FEWEST_RECORDS), _MOST_RECORDS))
        yield from check_rounded_ids(poll.examples.features, first)
        with suppress(FeatureError):  # Training reports a missing column.
            sample.add(first if explode is None else explode.explode(first).columns)
    yield from sample.warnings()


def check_rounded_ids(spec: FeatureSpec, records: pa.RecordBatch | pa.Table) -> Iterator[str]:
    """Yield a warning for each column of IDs with floats that are too large to be exact integers."""
    ids = {feature.column for feature in spec.features if isinstance(feature, ValueFeature)}
    for name, kind in zip(records.schema.names, records.schema.types, strict=True):
        if name in ids and pa.types.is_floating(kind):
            values = np.asarray(records[name])
            if (np.abs(values) >= 2 / np.finfo(values.dtype).eps).any():
                yield f"{name} has floats too large to be exact IDs; read it as integers or strings"


class IdSample:
    """A sample of each column's IDs as the features read them, without missing values."""

    def __init__(self, spec: FeatureSpec) -> None:
        self._spec = spec
        self._features = {
            feature.column: feature
            for feature in spec.features
            if isinstance(feature, ValueFeature)
            and not (
                isinstance(feature, MultiValued) and feature.truncate and feature.separator == " "
            )
        }
        self._values: dict[str, list[Column]] = {}

    def add(self, examples: pa.RecordBatch) -> None:
        rows = InputRows(examples, np.zeros(examples.num_rows, np.int64), self._spec.missing)
        for column, feature in self._features.items():
            if column in rows:
                fids, values = feature.fids_and_values(rows)
                present = take_rows(values, np.flatnonzero(~is_missing(fids)))
                if not pa.types.is_integer(present.type):
                    present = as_strings(present)[0]
                self._values.setdefault(column, []).append(present)

    def warnings(self) -> Iterator[str]:
        """Yield one warning per problem found in the IDs. The first three words identify the problem."""
        features = self._spec.features
        owners = {feature.by for feature in features if isinstance(feature, History)}
        owners |= {feature.attribute_of for feature in features if feature.attribute_of}
        owned = {
            column for feature in features if feature.name in owners for column in feature.columns
        }
        notes = [
            (column, note)
            for column in self._values
            for note in self._check_column(column, is_owner=column in owned)
        ]
        for (_, note), omitted in limit_similar(
            notes, lambda entry: tuple(entry[1].removeprefix(entry[0]).split()[:2])
        ):
            others = ", ".join(column for column, _ in omitted)
            yield f"{note}. These columns have the same problem: {others}" if others else note

    def _check_column(self, column: str, *, is_owner: bool) -> Iterator[str]:
        sampled = pa.concat_arrays(unify_types(self._values[column]))
        counted: Any = pc.call_function("value_counts", [sampled])
        values = counted.field("values").cast(pa.string())
        counts = counted.field("counts").to_numpy()
        # Filter in Arrow first, because most IDs are ordinary. Integers always are.
        is_odd = np.zeros(len(values), np.bool_)
        if not pa.types.is_integer(sampled.type):
            is_odd = np.asarray(pc.match_substring_regex(values, _ODD, ignore_case=True))
        odd = dict(zip(values.filter(is_odd).to_pylist(), counts[is_odd].tolist(), strict=True))
        yield from _check_lookalike_ids(column, odd)
        longest = int(np.asarray(pc.call_function("binary_length", [values])).max(initial=0))
        if longest > MOST_NAME_BYTES and self._features[column].name == self._spec.recommended:
            yield (
                f"{column} has IDs of up to {longest:,} bytes; items with more than {MOST_NAME_BYTES:,} are never recommended, "
                "so give them shorter IDs"
            )
        found = {text: count for text, count in odd.items() if _is_placeholder(text)}
        if (at := _dominant_id_index(counts)) is not None:
            text = values[at].as_py()
            if is_owner or _SUSPECTS.fullmatch(text.lower()):
                found[text] = int(counts[at])
        if worst := sorted(found, key=lambda text: -found[text])[:5]:
            yield (
                f"{column} seems to have placeholders: {', '.join(map(_quote_truncated, worst))} in "
                f"{sum(found[text] for text in worst):,} of {counts.sum():,} sampled values; list "
                "those that stand for no ID under `missing` in the job file"
            )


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
