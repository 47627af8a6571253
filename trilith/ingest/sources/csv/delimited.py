"""A reader for CSV, TSV and other delimited files."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.ingest.errors import SourceError, SourceSpecError
from trilith.ingest.sources.csv.delimited_format import DelimitedFormat
from trilith.ingest.sources.csv.delimited_text import RecordParser
from trilith.ingest.sources.csv.headers import MOST_LINES, find_header, header_names, split_fields
from trilith.ingest.sources.csv.localized_numbers import CHECKED_RECORDS
from trilith.ingest.sources.file_access.content import BLOCK_BYTES
from trilith.ingest.sources.text.last_line import LastLinePolicy
from trilith.ingest.sources.text.records import PREVIEW_BYTES, RecordScanner
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS, EventChunk, idle_marker_chunk
from trilith.ingest.stream.source import PREVIEWED_RECORDS
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.ingest.arrow import ArrowArray
    from trilith.ingest.sources.csv.id_fields import IdColumns
    from trilith.ingest.sources.csv.localized_numbers import NumberNormalizer
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.text.records import RecordText


class DelimitedReader:
    """A reader for plain or compressed delimited files, in which every column is a string.

    An empty field is an empty string, never null. A record with the wrong number of fields, an undecodable
    byte, a NUL byte or an unclosed quote is rejected. About `chunk_rows` records are held in memory.

    select: The columns to read, in order, or None for all. A column that a file lacks is null, but a file
        must have at least one.
    """

    def __init__(
        self,
        file_format: DelimitedFormat | None = None,
        *,
        select: Sequence[str] | None = None,
        chunk_rows: int = DEFAULT_CHUNK_ROWS,
        known: Sequence[str] = (),
        numbers: NumberNormalizer | None = None,
        last_lines: LastLinePolicy | None = None,
        ids: IdColumns | None = None,
    ) -> None:
        """Create the reader. `known` lists column names, besides `select`, that help to find the header.

        numbers: Converts localized number formats.
        last_lines: Decides how to handle a last line without a newline.
        ids: The columns that may be read as integers with the same feature IDs, instead of as strings.
        """
        if chunk_rows < 1:
            raise SourceSpecError(f"chunk_rows must be at least 1, not {chunk_rows}")
        self._format = file_format or DelimitedFormat()
        self._select = select
        self._known = frozenset([*known, *(select or ())])
        self._chunk_rows = chunk_rows
        self._numbers = numbers
        self._ids = ids
        self._last_lines = last_lines or LastLinePolicy()
        # The last parser, with the format, encoding and header that it is for. Most files share them.
        self._parser: tuple[object, RecordParser] | None = None

    def columns(self, file: DataFile) -> Sequence[str]:
        with self._open_records(file) as records:
            return self._read_header(file, records)[0]

    def head(self, file: DataFile) -> EventChunk | None:
        """Return the first records as strings, without those that have the wrong number of fields."""
        with self._open_records(file, PREVIEW_BYTES) as records:
            names, file_format = self._read_header(file, records)
            text = next(records.read(0, PREVIEWED_RECORDS), None)
            if text is None or text.is_idle_marker:
                return None
            lines = text.data.decode(records.encoding, "replace").splitlines()

        rows = [split_fields(line, file_format) for line in lines]
        rows = [row for row in rows if len(row) == len(names)]
        columns = {
            name: pa.array([row[i] for row in rows], pa.string())
            for i, name in enumerate(names)
            if self._select is None or name in self._select
        }
        chunk = EventChunk(
            Span(file.partition, 0, len(rows)),
            np.arange(len(rows)),
            pa.RecordBatch.from_pydict(columns),
        )
        return chunk if self._numbers is None else self._numbers.normalize(chunk)

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        with self._open_records(file) as records:
            names, file_format = self._read_header(file, records)
            parse: Callable[[RecordText], EventChunk] | None = None
            for text in records.read(begin, self._chunk_rows):
                if text.is_idle_marker:
                    yield idle_marker_chunk(file.partition, text.end)
                    continue

                is_first = parse is None
                if parse is None:  # the encoding is known now
                    parse = self._chunk_parser(file, file_format, records.encoding, names)
                chunk = parse(text)

                if self._numbers is not None:
                    if is_first:
                        self._numbers.check(file, file.complete(chunk.columns[:CHECKED_RECORDS]))
                    chunk = self._numbers.normalize(chunk)
                if self._last_lines.is_complete_chunk(file, text, chunk):
                    yield chunk
                del chunk  # a followed file may stay idle for good

    def _chunk_parser(
        self, file: DataFile, file_format: DelimitedFormat, encoding: str, names: Sequence[str]
    ) -> Callable[[RecordText], EventChunk]:
        """Return the function that parses a file's chunks, or skims them if that is wanted and possible."""
        parser = self._parser_for(file, file_format, encoding, names)
        # Without a selection, the caller derives its own columns from all fields.
        if file.skim is None or not self._select or file_format.is_spaced:
            return partial(parser.parse, file.partition)

        # Register the parser that completes skimmed records. The result names the column that holds their lines.
        layout = (repr(file_format), *names)
        line_column = file.skim.add_parser(layout, partial(self._parse_lines, parser))
        return partial(parser.parse, file.partition, needed=file.skim.needed, lines=line_column)

    def _parse_lines(self, parser: RecordParser, lines: ArrowArray) -> pa.RecordBatch:
        rows = parser.parse_lines(lines)
        return rows if self._numbers is None else self._numbers.normalize_rows(rows)

    def _open_records(self, file: DataFile, block_bytes: int = BLOCK_BYTES) -> RecordScanner:
        return RecordScanner(file, self._format.framing, self._format.encoding, block_bytes)

    def _parser_for(
        self, file: DataFile, file_format: DelimitedFormat, encoding: str, names: Sequence[str]
    ) -> RecordParser:
        key = (file_format, encoding, list(names))
        cached = self._parser
        if cached is not None and cached[0] == key:
            return cached[1]
        parser = RecordParser(
            file_format, encoding, names, self._selected_columns(file, names), self._ids
        )
        self._parser = (key, parser)
        return parser

    def _selected_columns(self, file: DataFile, names: Sequence[str]) -> Sequence[str]:
        selected = self._select if self._select is not None else names
        if twice := sorted({name for name in selected if names.count(name) > 1}):
            raise SourceError(
                file.partition,
                0,
                f"{file} has duplicate column names: "
                f"{', '.join(name or '(unnamed)' for name in twice)}. If its first line is not a "
                "header, set header: false and list the columns",
            )
        if not set(selected) & set(names):
            raise SourceError(
                file.partition,
                0,
                f"{file} has no column {', '.join(selected)}; it has {', '.join(names)}. If its first "
                "line is not a header, set header: false and list the columns",
            )
        return selected

    def _read_header(
        self, file: DataFile, records: RecordScanner
    ) -> tuple[Sequence[str], DelimitedFormat]:
        """Consume the header, and return the field names (none for an empty file) and the detected format."""
        columns = self._format.columns
        if not self._format.header:
            return columns or (), self._format
        lines = records.peek(MOST_LINES)
        if columns is not None or not lines:  # configured names replace those of the header line
            records.drop(1)
            return columns or (), self._format

        try:
            header = lines[0].decode(records.encoding)
        except UnicodeDecodeError as error:
            raise SourceError(
                file.partition,
                0,
                f"the header of {file} is not {records.encoding} text; set source.encoding to the "
                "file's encoding, such as latin-1",
            ) from error
        if "\0" in header:
            raise SourceError(
                file.partition,
                0,
                f"{file} is not text; check source.format, or set source.encoding to utf-16 if the file "
                "is UTF-16",
            )

        names = header_names(header, self._format)
        # The first line is the header if it has all the known names. Otherwise, search further lines and formats.
        if self._known and self._known.issubset(names):
            records.drop(1)
            return names, self._format
        texts = [header, *(line.decode(records.encoding, "replace") for line in lines[1:])]
        detected = find_header(texts, self._format, self._known)
        records.drop(detected.before + 1)
        return detected.names, detected.file_format
