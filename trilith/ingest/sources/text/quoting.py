"""Quote handling in delimited text: finding the ends of multi-line records, and normalizing to RFC 4180.

In the patterns, `mark` is the quote character and `separator` is the delimiter, both escaped for use in a regex.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import I64

# WooCommerce appends these columns as it meets them, and does not extend the rows that it has written.
_LATE_COLUMN = re.compile(r"M[eé]ta\s?: .+|(Attribute?|Download) \d+ \D+|.+\bat+ributo? \d+")
_DIGIT = re.compile(rb"\d")
# Quotes are stray if this share of the lines after the first look like records. The margin allows for invalid ones.
_COMPLETE_SHARE = 0.8


def required_fields(names: Sequence[str]) -> int:
    """Return the number of fields that each record under this header must have. Trailing late columns are optional."""
    fixed = (at + 1 for at, name in enumerate(names) if not _LATE_COLUMN.fullmatch(name))
    return max(fixed, default=len(names))


def without_quoted_values(data: bytes, quote: bytes, delimiter: bytes) -> bytes:
    """Return records with each quoted value replaced by an underscore."""
    mark = re.escape(quote)
    separator = re.escape(delimiter)
    at_field_start = rb"(?<![^\n%b])" % separator
    quoted = rb"%b[^%b]*+%b" % (mark, mark, mark)  # a doubled quote joins two of these
    return re.sub(rb"%b(?:%b)++" % (at_field_start, quoted), b"_", data)


class FieldRewriter:
    """A converter of backslash-escaped records, as Spark, Hive and MySQL write them, to RFC 4180.

    A record that already has all fields under RFC 4180 stays unchanged, so a value may end with a
    backslash. If `is_spaced`, spaces around fields are stripped. Absent optional fields are added.
    """

    def __init__(
        self, delimiter: str, quote: str, names: Sequence[str], *, is_spaced: bool
    ) -> None:
        separator = re.escape(delimiter.encode())
        mark = re.escape(quote.encode())
        blank = rb" *" if is_spaced else rb""
        self._delimiter = delimiter.encode()
        self._quote = quote.encode()
        self._width = len(names)
        self._required = required_fields(names)
        self._is_spaced = is_spaced

        # These find the escapes inside a quoted and an unquoted field, for _unescape_match(). Backslashes pair up only
        # before a character that they could escape.
        self._in_quotes = re.compile(rb"(\\+)(%b|$)|%b(%b)" % (mark, mark, mark))
        self._in_plain = re.compile(rb"(\\+)(%b|%b)" % (mark, separator))

        def field_pattern(inside: bytes, outside: bytes) -> re.Pattern[bytes]:
            """Compile a field from the patterns of one character inside and outside quotes.

            Group 1 is the text between a field's quotes, and group 2 is an unquoted field. The other group is None.
            """
            opening = blank + mark
            quoted = rb"%b((?:%b|%b)*+)%b" % (opening, inside, mark * 2, mark + blank)
            plain = rb"(?!%b)(%b*+)" % (opening, outside)
            return re.compile(quoted + b"|" + plain, re.DOTALL)

        # In the first pattern, a doubled quote is the only escape. The second also accepts backslash escapes.
        self._doubled = field_pattern(rb"[^%b]" % mark, rb"[^%b]" % separator)
        self._escaped = field_pattern(rb"[^%b\\]|\\." % mark, rb"(?:[^%b\\]|\\.|\\$)" % separator)

    def may_need_rewrite(self, text: bytes) -> bool:
        """Return whether any record in a text may need rewriting."""
        if self._required < self._width or (self._is_spaced and self._quote in text):
            return True
        return b"\\" in text and (b"\\" + self._quote in text or b"\\" + self._delimiter in text)

    def rewrite(self, record: bytes) -> bytes:
        """Return a record, with its line end, in which doubled quotes are the only escapes."""
        if not self.may_need_rewrite(record):
            return record

        line = record.rstrip(b"\r\n")
        fields = self._split_fields(line, self._doubled, are_escaped=False)
        if fields is not None and not self._is_spaced:
            return line + self._delimiter * (self._width - len(fields)) + record[len(line) :]

        fields = fields or self._split_fields(line, self._escaped, are_escaped=True)
        if fields is None:
            return record
        mark = self._quote
        quoted = (mark + field.replace(mark, mark * 2) + mark for field in fields)
        return self._delimiter.join(quoted) + self._delimiter * (self._width - len(fields)) + b"\n"

    def _split_fields(
        self, line: bytes, pattern: re.Pattern[bytes], *, are_escaped: bool
    ) -> list[bytes] | None:
        """Return a line's unescaped fields, or None if it is malformed or has the wrong number of them."""
        fields: list[bytes] = []
        position = 0
        while match := pattern.match(line, position):
            body, plain = match.groups()
            if not are_escaped:
                field = body.replace(self._quote * 2, self._quote) if plain is None else plain
            elif plain is None:
                field = self._in_quotes.sub(_unescape_match, body)
            else:
                field = self._in_plain.sub(_unescape_match, plain)
            fields.append(field)

            end = match.end()
            if end == len(line):
                return fields if self._required <= len(fields) <= self._width else None
            position = end + 1
            if line[end:position] != self._delimiter:
                return None
        return None


def _unescape_match(match: re.Match[bytes]) -> bytes:
    """Replace a doubled quote with one quote, or halve a run of backslashes, rounding down."""
    # Only FieldRewriter._in_quotes has the third group, which is the second quote of a pair.
    backslashes, escaped_character, *doubled = match.groups()
    if backslashes is None:
        return bytes(doubled[0])
    return bytes(backslashes[: len(backslashes) // 2] + escaped_character)


def find_record_ends(
    data: bytes, ends: I64, quote: str, delimiter: str, *, is_whole: bool = False
) -> I64:
    """Return the positions of the newlines that end a CSV record, excluding those inside quoted values.

    `ends` holds all newline positions, and `is_whole` means that the last record is complete. A quote opens a
    value only at its start and must close as in RFC 4180, so an inch mark or unclosed quote affects only its
    line. So do two stray quotes that would enclose other records.
    """
    # A record of several lines runs from one line with an odd number of quotes to the next such line.
    quotes = np.flatnonzero(np.frombuffer(data, np.uint8) == ord(quote))
    quotes_per_line = np.diff(np.searchsorted(quotes, ends), prepend=0)
    odd = np.flatnonzero(quotes_per_line % 2).tolist()

    is_end = np.ones(len(ends), np.bool_)
    record, opened = _compile_patterns(quote, delimiter)
    # `first` is a line that may open a value, and odd[following] is the next line that may close it.
    lines = iter(enumerate(odd, start=1))
    for following, first in lines:
        begin = int(ends[first - 1]) + 1 if first else 0
        if not opened.fullmatch(data, begin, int(ends[first])):
            continue
        if following == len(odd):  # no line closes the value
            if is_whole:
                break
            # More data may still close it, so return only the records before this line.
            return ends[:first][is_end[:first]]
        last = odd[following]
        joined = record.fullmatch(data, begin, int(ends[last]))
        if joined and not _are_separate_records(joined[0], quote.encode(), delimiter.encode()):
            is_end[first:last] = False
            # The closing line cannot also start a record.
            next(lines)
    return ends[is_end]


def _are_separate_records(record: bytes, quote: bytes, delimiter: bytes) -> bool:
    """Return whether the lines of a valid multi-line record are really records, between two stray quotes."""

    def split(text: bytes) -> list[bytes]:
        plain = without_quoted_values(text, quote, delimiter) if quote in text else text
        return plain.split(delimiter)

    first_line, _, rest = record.partition(b"\n")
    first = split(first_line)
    # Any line is a record of one field, so a single column gives no evidence.
    if len(first) == 1 or len(first) != len(split(record)):
        return False

    lines = list(filter(None, rest.splitlines()))
    alike = sum(_resembles(split(line), first, quote) for line in lines)
    return alike >= _COMPLETE_SHARE * len(lines)


def _resembles(fields: list[bytes], first: list[bytes], quote: bytes) -> bool:
    """Return whether a line has as many fields as the first, and digits in mostly the same ones.

    A line of an address or a letter can have the right number of commas by chance, but not the IDs and numbers.
    """
    if len(fields) != len(first):
        return False
    agreements = [
        bool(_DIGIT.search(field)) == bool(_DIGIT.search(above))
        for field, above in zip(fields, first, strict=True)
        if field and above and quote not in above
    ]
    return 2 * sum(agreements) > len(agreements)


@lru_cache(maxsize=8)
def _compile_patterns(quote: str, delimiter: str) -> tuple[re.Pattern[bytes], re.Pattern[bytes]]:
    """Return the patterns of a complete record, and of one that ends inside a quoted value."""
    mark = re.escape(quote.encode())
    separator = re.escape(delimiter.encode())
    opened = rb" *+%b(?:[^%b]|%b%b)*+" % (mark, mark, mark, mark)
    field = rb"(?:%b%b[ \r]*+|(?! *%b)[^%b\n]*+)" % (opened, mark, mark, separator)
    return (
        re.compile(rb"%b(?:%b%b)*+" % (field, separator, field)),
        re.compile(rb"(?:%b%b)*+%b" % (field, separator, opened)),
    )
