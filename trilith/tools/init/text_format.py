"""Infer the source settings of a text file: its encoding, format, delimiter, header and number format."""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.csv.headers import normalize_name
from trilith.ingest.sources.csv.localized_numbers import NumberNormalizer, NumberSeparators
from trilith.ingest.sources.datasets.click_logs import CRITEO_COLUMNS
from trilith.ingest.sources.file_access.content import BrokenStreamError, TextContent
from trilith.ingest.sources.formats.change_records import describes_deletes, recognize_envelope
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.ingest.sources.text.quoting import required_fields
from trilith.model.columns.missing import USUAL
from trilith.model.columns.numbers import parse_numbers
from trilith.tools.init.columns import ID_WORDS, ITEM_WORDS
from trilith.tools.init.encoding import TextEncoding, infer_encoding
from trilith.tools.init.errors import InitError
from trilith.tools.init.json_documents import unreadable_json_error

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.formats.change_records import Envelope
    from trilith.model.columns.arrow import Column

# In order of preference. Hive writes \x01.
_DELIMITERS = ("\t", "::", ";", ",", "|", "\x01")
# The inference reads at most this many blocks of a file, decodes this many bytes of them, and splits this many rows.
_BLOCKS = 16
_DECODED_BYTES = 1 << 20
_ROWS = 500
# A cell that is data rather than a name: a number, an ISO date or a boolean.
_NUMBER = re.compile(r"[-+]?[\d.,]*\d([eE][-+]?\d+)?|\d{4}-\d\d-\d\d.*|true|false", re.IGNORECASE)
# Digits with a comma or any kind of space between them, in the syntax of Arrow's regular expressions.
_SEPARATED_DIGITS = r"\d[, \x{a0}\x{202f}]\d"
# A header cell with a type, such as user_id:token.
_TYPED = re.compile(r"[^:]+:[A-Za-z_]\w*")
# An object or an array of objects, which may follow a few comments.
_JSON = re.compile(r'(\s*(#|//|```).*\n){0,5}\s*(\[\s*)?\{\s*["}]')
# A list in one line that has no list of its own kind inside. Lists are recognized up to this depth of nesting.
_INNERMOST_LIST = re.compile(r"\[[^][\n]*\]|\([^()\n]*\)|\{[^{}\n]*\}")
_DEEPEST_LIST = 3
_RATINGS = ("user_id", "item_id", "rating", "timestamp")
# A usual column name without its punctuation, such as sku or productid.
_NAME = re.compile(f"(?i)({'|'.join(ID_WORDS | ITEM_WORDS)}|name|title|url){{1,3}}")
_DIGITS = re.compile(r"(?i)[\da-f]{8}[\da-f-]*|\d+")  # the part that varies among IDs or times
# Variants of libsvm lines have named features, commas, several labels or a weighted label.
_LIBSVM_VARIANT = re.compile(
    r"(?m)^(?=.*:\d*\.)"  # a line that has a value with a decimal point
    r"[-+\d.]+(:[\d.]+|(,\d+)*)"  # a label, with a weight or further labels
    r"([ \t,])"  # the separator, which is group 3
    r"(\w+:[-\d.e]+(\3|\r?$)){3}"  # three entries such as age:0.5
)
# Vowpal Wabbit has a label, a weight and a tag, and then features after a bar, with or without a namespace.
_VW = re.compile(
    r"(?m)^(-?\d[\d.:]* )+"  # a label, and perhaps a weight
    r"('\S+ ?|\w+(?=\|.* \w+:))?"  # an optional tag
    r"\|(\w\S* +[^\s|]| \S+ [^|\n]+$)"  # a bar, and then a namespace or a space before the features
)

# A numeric column may have a few invalid values.
_INVALID_NUMBER_SHARE = 0.01
# A delimiter must give the same number of fields in this share of the lines.
_EVEN_SHARE = 0.5
# Criteo's files start with a label and 13 numbers.
_CRITEO_NUMBERS = 14
# A file of ratings has at most ten points, in half steps, and may have Unix times.
_HIGHEST_RATING = 10
_RATING_STEP = 0.5
_SECONDS_IN_1973 = 1e8


class Inferred(NamedTuple):
    """A file's `source` settings, its column names, messages for the user, and the encoding of delimited text."""

    settings: dict[str, Any]
    columns: list[str]
    notes: list[str]
    encoding: TextEncoding | None = None


class _FieldCount(NamedTuple):
    """The share of rows that have the most common number of fields, and that number."""

    share: float
    width: int


@dataclass(frozen=True, slots=True)
class FormatOptions:
    """Source settings that the user gave. None means that the setting is inferred.

    named: The columns that the user has named. They are read even if they describe the deletes of a change stream.
    """

    format: str | None = None
    delimiter: str | None = None
    header: bool | None = None
    columns: Sequence[str] | None = None
    encoding: str | None = None
    envelope: Envelope | None = None
    named: Collection[str] = ()


def infer_text_settings(file: DataFile, options: FormatOptions) -> Inferred:
    """Return the source settings of a text file, its column names, and notes for the user.

    Options that are None are inferred. Raises InitError, or SourceError if the file is not text.
    """
    kind = options.format
    delimiter = options.delimiter
    encoding = infer_encoding(file, options.encoding)
    text = _read_first_lines(file, encoding.name)
    if not text.strip():
        raise InitError("the file is empty; give a file with records")
    if kind == "jsonl" or (kind is None and delimiter is None and _JSON.match(text)):
        return _infer_json_settings(file, options)

    unsupported_lines = max(len(pattern.findall(text)) for pattern in (_VW, _LIBSVM_VARIANT))
    if not (kind or delimiter) and unsupported_lines > text.count("\n") / 2:
        raise InitError(
            "Trilith does not read Vowpal Wabbit's format, or libsvm lines other than `1 3:0.5 7:2`; convert the "
            "file to JSON lines, with a member for the label and each feature. If it is delimited text, give --delimiter"
        )

    delimiter = delimiter or ("\t" if kind == "tsv" else _infer_delimiter(text))
    settings: dict[str, Any] = {"format": "tsv" if delimiter == "\t" else "csv"}
    if delimiter not in ("\t", ","):
        settings["delimiter"] = delimiter
    settings["encoding"] = encoding.name

    is_quoted = not _has_stray_quotes(text, delimiter)
    rows = _split_rows(text, delimiter, quoted=is_quoted)
    if not is_quoted:
        settings["quote"] = None
    elif _has_multiline_values(text, delimiter):
        settings["newlines_in_values"] = True

    header = _infer_header(rows, delimiter, options)
    return header._replace(settings=settings | header.settings, encoding=encoding)


def _infer_json_settings(file: DataFile, options: FormatOptions) -> Inferred:
    reader = JsonLinesReader()
    members = reader.columns(file)
    if not members:
        raise unreadable_json_error(file)

    # A feature on a member such as `op` would make the job train on the deletes.
    envelope = options.envelope or recognize_envelope(reader.first_objects(file))
    columns = [
        name for name in members if name in options.named or not describes_deletes(name, envelope)
    ]
    return Inferred({"format": "jsonl", "envelope": envelope}, columns, [])


def has_quoted_fields(source: Mapping[str, Any]) -> bool:
    """Return whether these inferred source settings describe delimited text whose fields may be quoted."""
    is_delimited = source["format"] in ("csv", "tsv")
    return is_delimited and "quote" not in source and len(source.get("delimiter", ",")) == 1


def _infer_header(split_lines: list[list[str]], delimiter: str, options: FormatOptions) -> Inferred:
    """Infer the settings that name the columns. Raises InitError."""
    width = _modal_field_count(split_lines).width
    lines = [[cell.strip(" \ufeff") for cell in row] for row in split_lines]
    rows = [row for row in lines if len(row) == width]
    if not rows:
        raise InitError(f"no line contains the delimiter {delimiter!r}; give another --delimiter")

    first, body = _split_first_row(rows, width)
    looks_like_header = _is_header(first, body)
    # Both values are None if there is no evidence. The first line is then read as a header, with a note.
    has_header = looks_like_header if options.header is None else options.header
    # A header with one cell too few is not among `rows`, so `first` is then a record.
    may_have_short_header = not looks_like_header and options.header is not False

    settings: dict[str, Any] = {}
    if may_have_short_header and (names := _pad_header(lines[0], rows)):
        settings["columns"] = names
    elif has_header is False:
        settings |= {"header": False, "columns": _default_column_names([first, *body])}
    elif options.columns is None and all(map(_TYPED.fullmatch, first)):
        settings["typed_header"] = True
        first = [name.partition(":")[0] for name in first]

    if options.columns is not None:
        if len(options.columns) != width:
            raise InitError(
                f"--columns has {len(options.columns)} names, but records have {width} fields"
            )
        settings["columns"] = list(options.columns)

    notes = []
    if has_header is None:
        notes.append("the first line is read as a header; if it is a record, give --no-header")
    return Inferred(settings, settings.get("columns", first), notes)


def _split_first_row(rows: list[list[str]], width: int) -> tuple[list[str], list[list[str]]]:
    """Return the row that may be the header, and the later rows that do not repeat it."""
    # A spreadsheet pads its title and group headings with empty cells. So among the first five rows, take the first
    # in which more than half of the cells are filled and distinct.
    filled = [index for index, row in enumerate(rows[:5]) if len(set(row) - {""}) > width / 2]
    start = min(filled, default=0)
    names = [*map(normalize_name, rows[start])]
    return rows[start], [row for row in rows[start + 1 :] if [*map(normalize_name, row)] != names]


def infer_separators(file: DataFile, records: pa.RecordBatch, delimiter: str) -> dict[str, str]:
    """Return the `decimal` and `thousands` settings with which the most columns are numeric."""
    # Probe a few thousand records, and only the columns that have digits with a comma or a space between them.
    probes = records[:: max(1, len(records) // 2_000)]
    marked = [name for name in probes.schema.names if _contains(probes[name], _SEPARATED_DIGITS)]
    probes = probes.select(marked)

    # The first choice wins a tie. Files with a decimal comma rarely use it as their delimiter.
    english = [{"thousands": ","}]
    others = [
        {"decimal": ","},
        {"decimal": ",", "thousands": "."},
        {"decimal": ",", "thousands": " "},
    ]
    choices = english + others if delimiter == "," else others + english
    best = max(
        [{}, *choices] if marked else [{}],
        key=lambda marks: sum(map(_is_numeric, _normalize_numbers(probes, marks).columns)),
    )

    # A number such as 1.471,75 needs no setting, but it shows how to read 1.152.
    if best == {"decimal": ","} and any(_contains(c, r"^\d+\.\d{3},\d+$") for c in probes.columns):
        best |= {"thousands": "."}
    try:
        NumberNormalizer(records.schema.names, NumberSeparators(**best)).check(file, records)
    except SourceError:  # training would ask what the dot means
        return {"decimal": "."}
    return best


def to_plain_numbers(records: pa.RecordBatch, marks: dict[str, str]) -> pa.RecordBatch:
    """Rewrite the columns that are numeric with these separators as plain numbers."""
    pairs = zip(records.columns, _normalize_numbers(records, marks).columns, strict=True)
    columns = [plain if _is_numeric(plain) else written for written, plain in pairs]
    return pa.RecordBatch.from_arrays(columns, names=records.schema.names)


def _contains(column: Column, pattern: str) -> bool:
    return bool(pc.any(pc.match_substring_regex(column, pattern)).as_py())


def _normalize_numbers(records: pa.RecordBatch, marks: dict[str, str]) -> pa.RecordBatch:
    return NumberNormalizer(records.schema.names, NumberSeparators(**marks)).normalize_rows(records)


def _is_numeric(column: Column) -> bool:
    failed = parse_numbers(column).unreadable
    return failed is None or bool(failed.mean() < _INVALID_NUMBER_SHARE)


def _read_first_lines(file: DataFile, encoding: str) -> str:
    blocks: list[bytes] = []
    with TextContent(file, encoding) as content, suppress(BrokenStreamError):
        blocks.extend(islice(content.blocks(), _BLOCKS))
    data = b"".join(blocks)

    # If the data is cut, drop the incomplete last line, unless it is the only one.
    text = data[:_DECODED_BYTES].decode(content.encoding, "replace")
    end = len(text) if len(data) <= _DECODED_BYTES else text.rfind("\n") + 1
    return text[:end] or text


def _split_rows(text: str, delimiter: str, *, quoted: bool = True) -> list[list[str]]:
    if quoted and len(delimiter) == 1:
        with suppress(csv.Error):
            reader = csv.reader(
                io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True
            )
            return _padded(list(islice(filter(None, reader), _ROWS)))
    lines = (line.rstrip("\r") for line in text.split("\n", _ROWS)[:_ROWS])
    return [line.split(delimiter) for line in lines if line]


def _padded(rows: list[list[str]]) -> list[list[str]]:
    """Add the optional fields that rows lack, as the reader does. They are the last ones of a WooCommerce export."""
    required = required_fields(rows[0]) if rows else 0
    return [row + [""] * (len(rows[0]) - len(row)) if len(row) >= required else row for row in rows]


def _has_stray_quotes(text: str, delimiter: str) -> bool:
    """Return whether quotes are ordinary characters, because the lines are complete records without them."""
    if '"' not in text:
        return False
    rows = [line.rstrip("\r").split(delimiter) for line in text.split("\n") if line.strip()]
    share, width = _modal_field_count(rows)
    # A quote is stray if it opens a cell that it does not close, in a line that has the usual number of fields.
    opened = [(row, cell) for row in rows for cell in row if cell.startswith('"')]
    stray = sum(len(row) == width and not cell[1:].endswith('"') for row, cell in opened)
    return stray > len(opened) / 2 and share == 1


def _has_multiline_values(text: str, delimiter: str) -> bool:
    if len(delimiter) > 1 or '"' not in text:
        return False
    rows: list[list[str]] = []
    with suppress(csv.Error):
        rows.extend(csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, strict=True))
    rows = _padded([row for row in rows if row])
    width = _modal_field_count(rows).width
    return any(len(row) == width and "\n" in cell for row in rows for cell in row)


def _modal_field_count(rows: Sequence[Sequence[str]]) -> _FieldCount:
    """Return the most common number of fields above 1. If no row has several fields, the share is 0 and the width 1."""
    widths = Counter(len(row) for row in rows if len(row) > 1)
    if not widths:
        return _FieldCount(share=0.0, width=1)
    width, count = widths.most_common(1)[0]
    return _FieldCount(count / len(rows), width)


def _infer_delimiter(text: str) -> str:
    """Return the delimiter that splits the most lines evenly outside of brackets. Raises InitError."""
    outside = _without_lists(text)
    delimiter = _best_delimiter(outside)
    width = _modal_field_count(_split_rows(outside, delimiter)).width
    as_read = _modal_field_count(_split_rows(text, delimiter))
    if as_read.width != width and as_read.share >= _EVEN_SHARE:
        raise InitError(
            f"the delimiter {delimiter!r} also occurs inside of brackets, and would split those lists; quote the "
            "lists, or separate the columns with tabs. To split the lists, give --delimiter"
        )
    return delimiter


def _without_lists(text: str) -> str:
    """Replace each bracketed list with an underscore."""
    for _ in range(_DEEPEST_LIST):
        text = _INNERMOST_LIST.sub("_", text)
    return text


def _best_delimiter(text: str) -> str:
    """Return the delimiter that splits the most lines evenly. A space is the last resort."""
    first_line = text.strip().partition("\n")[0].strip()
    if " " not in first_line and not any(delimiter in text for delimiter in _DELIMITERS):
        return ","  # one column, such as a list of items

    for choices in (_DELIMITERS, (" ",)):
        # The largest share wins. In a tie, a tab or \x01 wins, because no list has them between its entries. Otherwise
        # the number of fields decides.
        ranks = {}
        for delimiter in choices:
            share, width = _modal_field_count(_split_rows(text, delimiter))
            is_invisible = not delimiter.isprintable() and delimiter in first_line
            ranks[delimiter] = share, is_invisible, width

        best = max(ranks, key=ranks.__getitem__)
        share, _, _ = ranks[best]
        if share >= _EVEN_SHARE:
            return best
    raise InitError(
        "no delimiter splits the lines into the same number of fields; give --delimiter or --format"
    )


def _is_header(first: Sequence[str], body: Sequence[Sequence[str]]) -> bool | None:
    """Return whether the first row differs in kind from the rows below it, or None without evidence."""
    has_usual_name = any(_NAME.fullmatch(re.sub(r"[\W_]", "", cell)) for cell in first)
    if len(first) == 1 and not all(_NUMBER.fullmatch(row[0]) for row in body):
        return has_usual_name

    # A word above numbers proves a header. Otherwise, one cell that looks like data refutes it: a
    # number, or a string that differs from one below it only in its digits.
    verdict = True if has_usual_name else None
    for index, cell in enumerate(first):
        if not cell or cell in USUAL:
            continue
        # This has one value for each shape, such as u0 for both u17 and u18.
        below = {_DIGITS.sub("0", row[index]): row[index] for row in body if row[index]}
        are_numbers = below and all(
            _NUMBER.fullmatch(value) or value in USUAL for value in below.values()
        )
        if _NUMBER.fullmatch(cell) or _DIGITS.sub("0", cell) in below:
            verdict = False
        elif are_numbers and cell != "NA" and any(map(str.isalpha, cell)):
            return True
    return verdict


def _pad_header(line: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the column names if `line` is a header with one cell fewer than the rows, or else an empty list.

    Either each row ends with a delimiter, which adds the column _empty, or it starts with a row name, as R writes it,
    which adds the column _row. _is_header() returns None without evidence, which counts as a header here.
    """
    are_distinct_names = len(set(line) - {""}) == len(line)
    if not are_distinct_names or len(line) != len(rows[0]) - 1:
        return []
    if not any(row[-1] for row in rows):
        return [] if _is_header(line, rows) is False else [*line, "_empty"]
    has_row_names = len({row[0] for row in rows}) == len(rows)
    is_header = has_row_names and _is_header(line, [row[1:] for row in rows]) is not False
    return ["_row", *line] if is_header else []


def _default_column_names(rows: Sequence[Sequence[str]]) -> list[str]:
    """Name the columns of a file without a header. Ratings and Criteo logs get their usual names."""
    width = len(rows[0])
    numbers = [parse_numbers(pa.array(cells, pa.string())) for cells in zip(*rows, strict=True)]
    if width == 1:
        return ["item"]

    # Criteo has a label, 13 numbers and then hexadecimal IDs.
    if width == len(CRITEO_COLUMNS) and set(numbers[0].values) <= {0, 1}:
        is_number = [column.unreadable is None or not column.unreadable.any() for column in numbers]
        continues_with_ids = not any(is_number[_CRITEO_NUMBERS : _CRITEO_NUMBERS + 2])
        if all(is_number[:_CRITEO_NUMBERS]) and continues_with_ids:
            return list(CRITEO_COLUMNS)

    if width in (3, 4):
        ratings = numbers[2].values
        is_rating = (
            (ratings >= 0) & (ratings <= _HIGHEST_RATING) & (ratings % _RATING_STEP == 0)
        ).all()
        has_flag = any(set(column.values) == {0, 1} for column in numbers)
        has_time_or_nothing = width == 3 or (numbers[3].values > _SECONDS_IN_1973).all()
        if is_rating and not has_flag and has_time_or_nothing:
            return list(_RATINGS[:width])
    return [f"c{index + 1}" for index in range(width)]
