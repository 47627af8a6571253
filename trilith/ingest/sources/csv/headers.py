"""Detection of a delimited file's header line and dialect."""

from __future__ import annotations

import csv
import re
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from trilith.ingest.sources.csv.delimited_format import DelimitedFormat

# The number of lines to search, which covers the title and preamble of a report.
MOST_LINES = 50
# The line that declares the delimiter to spreadsheet programs.
_DELIMITER_LINE = re.compile(r'"?sep=(.)"?\1*', re.IGNORECASE)
_DELIMITERS = (",", ";", "\t", "|")


class Header(NamedTuple):
    """A file's field names, the number of records before its header, and its detected format."""

    names: Sequence[str]
    before: int
    file_format: DelimitedFormat


def split_fields(line: str, file_format: DelimitedFormat) -> list[str]:
    """Split one line into fields by the same rules as records."""
    if file_format.is_spaced:
        return _split_cells(line, file_format, file_format.delimiter)
    if file_format.quote is None or (line and file_format.quote not in line):
        return line.split(file_format.delimiter)
    # Arrow takes 0.2 ms per line, which adds up over thousands of files.
    return _split_quoted(line, file_format, file_format.delimiter)


def header_names(line: str, file_format: DelimitedFormat) -> list[str]:
    names = split_fields(line, file_format)
    return [name.partition(":")[0] for name in names] if file_format.typed_header else names


def find_header(
    lines: Sequence[str], file_format: DelimitedFormat, known: Collection[str]
) -> Header:
    """Find the header among the first lines of a file.

    The first line is the header, unless the known columns appear only below a title, with another delimiter,
    or with spaces around them. A line such as sep=; sets the delimiter and is skipped.
    """
    first = Header(header_names(lines[0], file_format), 0, file_format)
    if len(file_format.delimiter) > 1:
        return first

    declaration = _DELIMITER_LINE.fullmatch(lines[0].strip())
    if declaration and lines[1:]:
        file_format = replace(file_format, delimiter=declaration[1])
        header = find_header(lines[1:], file_format, known)
        return header._replace(before=header.before + 1)
    if not known:
        return _guess_header(lines, first)

    # Choose the delimiter that reveals the most known names, in the first line that convincingly has any.
    best = first
    best_count = _count_known_names(first.names, known)
    for line_number, line in enumerate(lines):
        if line_number > 0 and best_count > 0:  # an earlier line is the header
            break
        for delimiter in dict.fromkeys((file_format.delimiter, *_DELIMITERS)):
            cells = _split_cells(line, file_format, delimiter)
            count = _count_known_names(cells, known)
            # One value in a line may equal a column name by chance, but hardly two.
            is_convincing = count > 1 or line_number == 0 or len(known) == 1
            if is_convincing and count > best_count:
                is_spaced = cells != _split_quoted(line, file_format, delimiter)
                dialect = replace(file_format, delimiter=delimiter, is_spaced=is_spaced)
                best = Header(header_names(line, dialect), line_number, dialect)
                best_count = count
    return best._replace(names=_match_known_columns(best.names, known))


def _guess_header(lines: Sequence[str], first: Header) -> Header:
    """Guess the delimiter and space padding from the first lines, when no column names are known."""
    # The configured delimiter splits the line. It is padded if a space follows each one, as in "a, b, c".
    if len(first.names) > 1:
        if not all(name.startswith(" ") for name in first.names[1:]):
            return first
        dialect = replace(first.file_format, is_spaced=True)
        return Header(header_names(lines[0], dialect), 0, dialect)

    # Otherwise, take the first delimiter that splits all lines into the same number of fields.
    for delimiter in _DELIMITERS:
        dialect = replace(first.file_format, delimiter=delimiter)
        widths = {len(split_fields(line, dialect)) for line in lines}
        if len(widths) == 1 and widths != {1}:
            return Header(header_names(lines[0], dialect), 0, dialect)
    return first


def _match_known_columns(names: Sequence[str], known: Collection[str]) -> list[str]:
    """Map names to known columns that differ only in case, spaces, hyphens or underscores."""
    normalized = [normalize_name(name) for name in names]
    absent_by_key = {normalize_name(name): name for name in sorted(known) if name not in names}

    matched = []
    for name, key in zip(names, normalized, strict=True):
        is_variant = key in absent_by_key and name not in known and normalized.count(key) == 1
        matched.append(absent_by_key[key] if is_variant else name)
    return matched


def normalize_name(name: str) -> str:
    """Return the form in which column names are compared, without case, spaces, hyphens and underscores."""
    return re.sub(r"[\s_-]", "", name).casefold()


def _split_cells(line: str, file_format: DelimitedFormat, delimiter: str) -> list[str]:
    """Split a line into fields, without the spaces and byte order marks around them."""
    return [
        cell.strip(" \ufeff") for cell in _split_quoted(line, file_format, delimiter, spaced=True)
    ]


def _split_quoted(
    line: str, file_format: DelimitedFormat, delimiter: str, *, spaced: bool = False
) -> list[str]:
    quote = file_format.quote
    if quote is None:
        return [cell.lstrip(" ") if spaced else cell for cell in line.split(delimiter)]
    reader = csv.reader([line], delimiter=delimiter, quotechar=quote, skipinitialspace=spaced)
    try:
        return next(reader, [""])
    except csv.Error:  # a line end outside quotes, or a field of more than 128 KiB
        return line.split(delimiter)


def _count_known_names(names: Collection[str], known: Collection[str]) -> int:
    return len(set(names) & set(known))
