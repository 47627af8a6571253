"""Parsing of delimited text into columns with Arrow's CSV parser.

To skim a chunk is to parse only the columns that are needed at once, and to keep each record's line in an extra
column, from which parse_lines() gets the rest later. `indices` always gives, for each record in `data`, its row in
the original chunk, and `bad` collects the rejected rows.
"""

from __future__ import annotations

import codecs
import re
from dataclasses import replace
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as compute
import pyarrow.csv as pc

from trilith.base.reasons import Reason, ReasonCode
from trilith.ingest.arrow import as_arrow_file, filter_rows, table_to_batch
from trilith.ingest.sources.csv.delimited_format import DelimitedFormat
from trilith.ingest.sources.csv.headers import normalize_name, split_fields
from trilith.ingest.sources.text.quoting import FieldRewriter, without_quoted_values
from trilith.ingest.sources.text.records import printable_text, split_records
from trilith.ingest.stream.events import EventChunk, RejectedRecord
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from trilith.base.arrays import I64
    from trilith.ingest.sources.csv.id_fields import IdColumns
    from trilith.ingest.sources.text.records import RecordText

__all__ = ["DelimitedFormat", "RecordParser", "arrow_parse_options"]

# Replaces a multi-character delimiter before parsing, because Arrow accepts only one character.
_UNIT_SEPARATOR = "\x1f"
# Smaller chunks keep their strings, because they have little time to save.
_LEAST_FOR_IDS = 1_024
_LINE_ENDS = re.compile(rb"\r+\n")


class _Bad(NamedTuple):
    """A rejected record. `row` is its index within the chunk."""

    row: int
    reason: str
    text: str


class RecordParser:
    """A parser that converts RecordText to EventChunks with a fixed schema.

    Arrow parses a chunk in one call. If a stray quote swallows line ends and changes the record count, the
    chunk is bisected until each bad record is isolated and rejected.
    """

    def __init__(
        self,
        file_format: DelimitedFormat,
        encoding: str,
        names: Sequence[str],
        select: Sequence[str],
        ids: IdColumns | None = None,
    ) -> None:
        """`names` lists all fields, and `select` the ones to return as columns."""
        self._format = file_format
        self._ids = None if file_format.is_spaced else ids
        self._encoding = encoding
        self._is_utf8 = codecs.lookup(encoding).name == "utf-8"
        self._all_names = list(names)
        # The arguments (delimiter, quote, fields) of IdColumns.parse() and skim_fields().
        self._syntax = _char_delimiter(file_format.delimiter), file_format.quote, self._all_names
        # Arrow requires unique names, even for columns that are not read.
        self._names = [name if name in select else f"\0{i}" for i, name in enumerate(names)]

        self._quote = file_format.quote.encode() if file_format.quote is not None else None
        # A valid record, such as "0,0,0\n", with which _try_arrow_parse() detects an unclosed quote.
        self._sentinel = (
            _char_delimiter(file_format.delimiter).join("0" * len(names)).encode() + b"\n"
        )
        self._rewriter: FieldRewriter | None = None
        if file_format.quote is not None and file_format.delimiter.isascii():
            self._rewriter = FieldRewriter(
                file_format.delimiter, file_format.quote, names, is_spaced=file_format.is_spaced
            )

        self._select = select
        self._found_columns = [name for name in select if name in names]
        self._empty_table = pa.schema(
            [pa.field(name, pa.string()) for name in self._found_columns]
        ).empty_table()
        self._convert_options = pc.ConvertOptions(
            check_utf8=False,  # _filter_parsable has checked it
            column_types=dict.fromkeys(self._names, pa.string()),
            strings_can_be_null=False,
            include_columns=self._found_columns,
        )

    def parse(
        self,
        partition: str,
        text: RecordText,
        needed: Collection[str] = (),
        lines: str | None = None,
    ) -> EventChunk:
        """Parse records into a chunk. Invalid records are rejected instead of raising an error.

        lines: If set, the chunk is skimmed if possible. It then has the columns `needed`, the last selected column
            that the file has, and a column with this name, which holds the lines for parse_lines().
        """
        bad: list[_Bad] = []
        data, kept = self._filter_parsable(text.data, len(text.offsets), bad)
        batch = None
        if lines is not None and data:
            batch = self._skim(data, kept, bad, needed, lines)
        if batch is None:
            # A file's first chunk keeps its strings, which the checks before training inspect.
            parse = self._parse_columns if text.begin else self._parse_string_columns
            batch = parse(data, kept, bad)

        offsets = text.offsets
        rejected = text.rejected
        if bad:
            good = np.ones(len(offsets), np.bool_)
            good[[record.row for record in bad]] = False
            invalid = (
                RejectedRecord(partition, int(offsets[record.row]), record.reason, record.text)
                for record in bad
            )
            rejected = sorted([*rejected, *invalid], key=attrgetter("offset"))
            offsets = offsets[good]

        span = Span(partition, text.begin, text.end)
        chunk = EventChunk(span, offsets, batch, rejected)
        return self._drop_repeated_headers(chunk, text)

    def parse_lines(self, lines: Any) -> pa.RecordBatch:
        """Return all columns of the records that parse() has left in an array of lines."""
        return self._parse_columns(_join_lines(lines), np.arange(len(lines)), [])

    def _parse_columns(self, data: bytes, indices: I64, bad: list[_Bad]) -> pa.RecordBatch:
        """Parse records with their IDs as integers if that is possible and worthwhile, or else as strings."""
        if self._ids is not None and len(indices) >= _LEAST_FOR_IDS:
            columns = self._ids.parse(data, len(indices), *self._syntax, self._found_columns)
            if columns is not None:
                return self._select_columns(columns, len(indices))
        return self._parse_string_columns(data, indices, bad)

    def _skim(
        self, data: bytes, indices: I64, bad: list[_Bad], needed: Collection[str], lines: str
    ) -> pa.RecordBatch | None:
        """Return the valid records' needed columns and lines, or None if only Arrow can tell which are valid."""
        from trilith.ingest.sources.csv.id_fields import skim_fields

        # Repeated headers are found by the last column.
        names = [name for name in self._select if name in needed or name == self._found_columns[-1]]
        skimmed = skim_fields(data, len(indices), *self._syntax, names)
        if skimmed is None:
            return None
        columns, texts, is_valid = skimmed
        if not is_valid.all():
            # Parse the invalid lines only to add them to `bad`, with their reasons.
            self._parse(_join_lines(texts.filter(~is_valid)), indices[~is_valid], bad)
            texts = texts.filter(is_valid)
        return pa.RecordBatch.from_pydict(columns | {lines: texts})

    def _drop_repeated_headers(self, chunk: EventChunk, text: RecordText) -> EventChunk:
        """Skip records that repeat the header, as in concatenated files."""
        if not self._found_columns or not len(chunk.offsets):
            return chunk

        # Only the records that may have the column's name as their value are compared in full.
        name = self._found_columns[-1]
        rows = _find_name(chunk.columns[name], name)
        if not len(rows):
            return chunk

        # `rows` index the chunk, which lacks the rejected records. Their offsets locate them in the text.
        records = split_records(text.data, self._format.framing)
        record_indices = np.searchsorted(text.offsets, chunk.offsets[rows]).tolist()
        headers = [
            row
            for row, number in zip(rows.tolist(), record_indices, strict=True)
            if self._is_header(records[number])
        ]
        kept = np.ones(len(chunk.offsets), np.bool_)
        kept[headers] = False
        return replace(
            chunk,
            offsets=chunk.offsets[kept],
            columns=filter_rows(chunk.columns, kept),
            skipped=len(headers),
        )

    def _is_header(self, record: bytes) -> bool:
        line = record.decode(self._encoding).rstrip("\r\n").lstrip("\ufeff")
        fields = split_fields(line, self._format)
        return [*map(normalize_name, fields)] == [*map(normalize_name, self._all_names)]

    def _parse_string_columns(self, data: bytes, indices: I64, bad: list[_Bad]) -> pa.RecordBatch:
        """Parse records with Arrow, and add the invalid ones to `bad`."""
        tables = self._parse(data, indices, bad)
        if len(tables) == 1 and tables[0].num_rows:
            columns = table_to_batch(tables[0])
        else:
            columns = table_to_batch(pa.concat_tables([self._empty_table, *tables]))
        if self._format.is_spaced:
            columns = _trim_spaces(columns)
        if len(self._found_columns) == len(self._select):
            return columns
        return self._select_columns(
            dict(zip(self._found_columns, columns.columns, strict=True)), columns.num_rows
        )

    def _select_columns(self, columns: dict[str, Any], size: int) -> pa.RecordBatch:
        """Return the selected columns in order, with nulls for those that the file lacks, and then any others."""
        return pa.RecordBatch.from_pydict(dict.fromkeys(self._select, pa.nulls(size)) | columns)

    def _filter_parsable(self, data: bytes, n: int, bad: list[_Bad]) -> tuple[bytes, I64]:
        """Return the parsable records as UTF-8, and their indices. The others are added to `bad`."""
        if self._is_utf8 and data.isascii() and self._find_forbidden_byte(data) is None:
            return self._prepare_for_arrow(data), np.arange(n)
        try:
            decoded = data.decode(self._encoding)
            encoded = data if self._is_utf8 else decoded.encode()
            if self._find_forbidden_byte(encoded) is None:
                return self._prepare_for_arrow(encoded), np.arange(n)
        except UnicodeDecodeError:
            pass

        # Some record is at fault, so check them one by one.
        lines: list[bytes] = []
        kept: list[int] = []
        for i, record in enumerate(split_records(data, self._format.framing)):
            try:
                line = self._recode_to_utf8(record)
            except UnicodeDecodeError:
                reason = f"not {self._encoding} text; is source.encoding that of the file?"
                bad.append(_Bad(i, Reason(reason, ReasonCode.ENCODING), printable_text(record)))
                continue
            if forbidden := self._find_forbidden_byte(line):
                bad.append(_Bad(i, forbidden, printable_text(record)))
                continue
            lines.append(line)
            kept.append(i)
        return self._prepare_for_arrow(b"".join(lines)), np.array(kept, np.int64)

    def _recode_to_utf8(self, data: bytes) -> bytes:
        return data.decode(self._encoding).encode()

    def _find_forbidden_byte(self, text: bytes) -> str | None:
        if b"\0" in text:
            return Reason("NUL byte", ReasonCode.ENCODING)
        if len(self._format.delimiter) > 1 and _UNIT_SEPARATOR.encode() in text:
            return "unit separator in the data"
        return None

    def _prepare_for_arrow(self, text: bytes) -> bytes:
        delimiter = self._format.delimiter
        if len(delimiter) > 1:
            text = text.replace(delimiter.encode(), _UNIT_SEPARATOR.encode())
        if self._rewriter is not None and self._rewriter.may_need_rewrite(text):
            records = split_records(text, self._format.framing)
            text = b"".join(map(self._rewriter.rewrite, records))
        return text

    def _parse(self, data: bytes, indices: I64, bad: list[_Bad]) -> list[pa.Table]:
        """Return tables of the valid records, in order. Record k of `data` has the index indices[k]."""
        n = len(indices)
        if n == 0:
            return []

        wrong: list[_Bad] = []
        table = self._try_arrow_parse(data, indices, wrong)
        if table is not None and table.num_rows + len(wrong) == n:
            bad += wrong
            return [table]

        # Some record hides or adds a line end. Reject it if it is alone, and otherwise bisect.
        if n == 1:
            text = self._restore_delimiter(printable_text(data))
            bad.append(
                _Bad(
                    int(indices[0]),
                    Reason("unclosed quote or stray carriage return", ReasonCode.QUOTING),
                    text,
                )
            )
            return []
        records = split_records(data, self._format.framing)
        half = n // 2
        return [
            *self._parse(b"".join(records[:half]), indices[:half], bad),
            *self._parse(b"".join(records[half:]), indices[half:], bad),
        ]

    def _try_arrow_parse(self, data: bytes, indices: I64, wrong: list[_Bad]) -> pa.Table | None:
        """Call Arrow's parser once. Return None if it fails or the data has a stray carriage return.

        If the data has quotes, a sentinel record is appended and must come out as the last row. Otherwise the
        last record has an unclosed quote, which Arrow would silently close. Records with the wrong number of fields
        are added to `wrong`.
        """
        has_quotes = self._quote is not None and self._quote in data
        if has_quotes:
            data += self._sentinel
        if self._has_stray_return(data):
            # Line ends that were written in text mode on Windows have an extra carriage return.
            data = _LINE_ENDS.sub(b"\n", data)
            if self._has_stray_return(data):
                return None

        def skip(row: pc.InvalidRow) -> Literal["skip", "error"]:
            # Arrow numbers rows from 1. A row beyond the records shows that they were split differently.
            if row.number is None or row.number > len(indices):
                return "error"
            has_too_few = row.actual_columns < row.expected_columns
            comparison = "fewer" if has_too_few else "more"
            reason = Reason(
                f"{comparison} than {row.expected_columns} fields", ReasonCode.FIELD_COUNT
            )
            text = self._restore_delimiter(printable_text((row.text or "").encode()))
            wrong.append(_Bad(int(indices[row.number - 1]), reason, text))
            return "skip"

        try:
            table = pc.read_csv(
                as_arrow_file(data),
                read_options=pc.ReadOptions(
                    use_threads=False,
                    column_names=self._names,
                    block_size=len(data) + 1,  # row numbers are known within one block only
                ),
                parse_options=arrow_parse_options(self._format, skip),
                convert_options=self._convert_options,
            )
        except pa.ArrowInvalid:
            return None
        if not has_quotes:
            return table
        has_sentinel = table.num_rows + len(wrong) == len(indices) + 1
        return table.slice(0, table.num_rows - 1) if has_sentinel else None

    def _has_stray_return(self, data: bytes) -> bool:
        """Return whether a carriage return outside quotes lacks its newline."""
        if b"\r" not in data or data.count(b"\r") == data.count(b"\r\n"):
            return False
        if self._quote is not None:
            data = without_quoted_values(data, self._quote, self._format.delimiter.encode())
        return data.count(b"\r") != data.count(b"\r\n")

    def _restore_delimiter(self, text: str) -> str:
        delimiter = self._format.delimiter
        return text.replace(_UNIT_SEPARATOR, delimiter) if len(delimiter) > 1 else text


def arrow_parse_options(
    file_format: DelimitedFormat,
    on_invalid: Callable[[pc.InvalidRow], Literal["skip", "error"]] | None = None,
) -> pc.ParseOptions:
    """Return Arrow's parse options for a format. The caller has already found the record ends."""
    return pc.ParseOptions(
        delimiter=_char_delimiter(file_format.delimiter),
        quote_char=file_format.quote if file_format.quote is not None else False,
        newlines_in_values=True,
        ignore_empty_lines=False,
        invalid_row_handler=on_invalid,
    )


def _find_name(column: Any, name: str) -> I64:
    """Return the rows of a string column whose value is a spelling of a column's name."""
    _, starts, text = column.buffers()
    bounds = np.frombuffer(starts, np.int32)[column.offset : column.offset + len(column) + 1]
    # Nearly all values are ruled out by their length and their last byte.
    rows = np.flatnonzero(np.diff(bounds) >= max(1, len(normalize_name(name))))
    if not len(rows):
        return rows
    last_bytes = np.frombuffer(text, np.uint8)[bounds[rows + 1] - 1]
    is_ending = np.zeros(256, np.bool_)
    is_ending[[*name.lower().encode()[-1:], *name.upper().encode()[-1:]]] = True
    rows = rows[is_ending[last_bytes]]
    if not len(rows):
        return rows

    letters = map(re.escape, re.sub(r"[\s_-]", "", name))
    spelling = r"[\s_\x{feff}-]*".join(["^", *letters, "$"])
    is_name = compute.match_substring_regex(column.take(rows), spelling, ignore_case=True)
    return rows.compress(np.asarray(is_name))


def _join_lines(lines: Any) -> bytes:
    """Return the concatenated values of an Arrow string or binary array, from its offsets and data buffers."""
    _, starts, text = lines.buffers()
    begin, end = np.frombuffer(starts, np.int32)[[lines.offset, lines.offset + len(lines)]]
    return bytes(text[begin:end])


def _trim_spaces(columns: pa.RecordBatch) -> pa.RecordBatch:
    names = columns.schema.names
    trimmed = [compute.utf8_trim(columns[name], " ") for name in names]
    return pa.RecordBatch.from_arrays(trimmed, names=names)


def _char_delimiter(delimiter: str) -> str:
    return delimiter if len(delimiter) == 1 else _UNIT_SEPARATOR
