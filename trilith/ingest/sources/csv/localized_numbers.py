"""Normalization of localized numbers with decimal commas or thousands separators."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.compute as pc

from trilith.ingest.errors import SourceError, SourceSpecError
from trilith.model.columns.formatted_numbers import CURRENCY

if TYPE_CHECKING:
    from collections.abc import Collection

    from trilith.ingest.arrow import ArrowArray
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.stream.events import EventChunk

# Separators that have several Unicode variants.
_ALIKE = {" ": "[ \u00a0\u2009\u202f]", "'": "['\u2019]"}
_PLAIN = r"^\s*[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?\s*$"
# The number of records sampled to detect a file's number format.
CHECKED_RECORDS = 1_000
# Classifies a number by its commas and dots. The first match applies.
_KINDS = re.compile(
    r"\s*[-+]?(?:"
    r"(?P<comma>\d{1,3}(?:\.\d{3})+,\d*|\d+,(?:\d{1,2}|\d{4,}))"  # 1.234,5 or 12,50
    r"|(?P<groups>[1-9]\d{0,2}(?:\.\d{3})+)"  # 1.234, which is ambiguous
    r"|(?P<small>\d{1,3})"  # 123, which needs no separator
    r"|(?P<plain>\d+|\d*\.\d+|\d+\.\d*)"  # 1234 or 1.5
    r")\s*"
)
# Fewer numbers with dot groups are inconclusive.
_LEAST_GROUPS = 8


@dataclass(frozen=True, slots=True)
class NumberSeparators:
    """The decimal and thousands separators of numbers in text, or None if unspecified.

    The default decimal separator is a dot, or a comma if the thousands separator is a dot.
    """

    decimal: str | None = None
    thousands: str | None = None

    def __post_init__(self) -> None:
        if self.thousands is not None and self.thousands == self.decimal:
            raise SourceSpecError(
                f"the decimal and thousands separators are both {self.decimal!r}; set each to match the "
                "files"
            )


class NumberNormalizer:
    """A normalizer of the numbers in some columns, which turns 1.234,50 into 1234.50.

    A number with other separators is invalid. If none are configured, a file that seems to need them is
    rejected.
    """

    def __init__(self, columns: Collection[str], separators: NumberSeparators) -> None:
        self._columns = columns
        self._marks = separators
        self._decimal = separators.decimal or ("," if separators.thousands == "." else ".")
        self._is_plain = separators.thousands is None and self._decimal == "."

        # Regular expressions for the thousands separator and for a complete number in this format.
        self._thousands = ""
        integer = r"\d*"
        if separators.thousands is not None:
            self._thousands = _ALIKE.get(separators.thousands, re.escape(separators.thousands))
        if self._thousands:  # inner groups have two digits in India
            grouped = rf"\d{{1,3}}(?:{self._thousands}\d{{2,3}})*{self._thousands}\d{{3}}"
            integer = f"{grouped}|{integer}"
        fraction = rf"{re.escape(self._decimal)}\d*"
        self._pattern = rf"^\s*[-+]?(?:{integer})(?:{fraction})?(?:[eE][-+]?\d+)?\s*$"

    def normalize(self, chunk: EventChunk) -> EventChunk:
        """Return the chunk with normalized numbers."""
        return replace(chunk, columns=self.normalize_rows(chunk.columns))

    def normalize_rows(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        if self._is_plain:
            return rows
        columns = {
            name: self._normalize_column(column) if name in self._columns else column
            for name, column in zip(rows.schema.names, rows.columns, strict=True)
        }
        return pa.RecordBatch.from_pydict(columns)

    def check(self, file: DataFile, columns: pa.RecordBatch) -> None:
        """Check a file's first records. Raises SourceError if its numbers would be misread."""
        if self._marks != NumberSeparators():  # the user has configured a separator
            return
        for name in columns.schema.names:
            if name in self._columns and pa.types.is_string(columns[name].type):
                texts = columns[name].slice(0, CHECKED_RECORDS).to_pylist()
                advice = _separator_advice([text for text in texts if text])
                if advice:
                    raise SourceError(file.partition, 0, f"{name} {advice}")

    def _normalize_column(self, column: ArrowArray) -> ArrowArray:
        if not pa.types.is_string(column.type):
            return column

        # Each value becomes `plain` if it fits the format, `spoiled` if it is a number in the default format
        # instead, and otherwise stays as it is.
        without_currency = pc.replace_substring_regex(column, CURRENCY, "")
        plain = without_currency
        if self._thousands:
            plain = pc.replace_substring_regex(plain, self._thousands, "")
        plain = pc.replace_substring(plain, self._decimal, ".")

        # A plain number that does not fit the format would be misread. Appending the reason makes it invalid.
        looks_plain = pc.match_substring_regex(column, _PLAIN)
        reported = rf"\0 (the decimal sign is {self._decimal})"
        spoiled = pc.replace_substring_regex(column, "^.*$", reported)
        normalized: ArrowArray = pc.if_else(
            pc.match_substring_regex(without_currency, self._pattern),
            plain,
            pc.if_else(looks_plain, spoiled, column),
        )
        return normalized


def _separator_advice(texts: list[str]) -> str | None:
    """Return advice on the separator settings that these numbers need, or None if they are plain."""
    kinds: Counter[str] = Counter()
    examples: dict[str, str] = {}
    for text in texts:
        match = _KINDS.fullmatch(text)
        if match is not None and match.lastgroup is not None:
            kinds[match.lastgroup] += 1
            examples.setdefault(match.lastgroup, text.strip())
    # A number such as 1.5 shows that the dot is a decimal point.
    if kinds["plain"] and any(map(_is_plain_fraction, texts)):
        return None

    commas = kinds["comma"]
    groups = kinds["groups"]
    are_mostly_commas = 2 * commas >= len(texts)
    if commas and (groups or are_mostly_commas):
        return (
            f"has decimal commas, such as {examples['comma']}: set source.decimal: ',' and, if dots "
            "separate thousands, source.thousands: '.'"
        )

    # A program that writes 12 instead of 12.000 would not write the fraction 1.250. If a column has both, and no
    # number such as 1234, the dot probably separates thousands.
    ends_in_zero = any(text.strip().endswith("0") for text in texts if "." in text)
    if groups >= _LEAST_GROUPS and kinds["small"] > 1 and not kinds["plain"] and ends_in_zero:
        return (
            f"has both {examples['groups']} and {examples['small']}: set source.thousands: '.' if the "
            "dot separates thousands, or source.decimal: '.' if it is a decimal point"
        )
    return None


def _is_plain_fraction(text: str) -> bool:
    match = _KINDS.fullmatch(text)
    return match is not None and match.lastgroup == "plain" and "." in text
