"""JSON lines: one object per line, its members as columns."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ingest.errors import SourceSpecError
from trilith.ingest.sources.json_columns import member_names
from trilith.ingest.sources.json_records import ObjectParser, parsed_object
from trilith.ingest.sources.last_line import LastLines
from trilith.ingest.sources.records import PREVIEW_BYTES, Framing, Records
from trilith.ingest.stream.events import (
    DEFAULT_CHUNK_ROWS,
    PREVIEWED_RECORDS,
    EventChunk,
    quiet_chunk,
)
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.ingest.sources.files import DataFile
    from trilith.ingest.sources.json_types import JsonType
    from trilith.ingest.sources.records import RecordText

# How many records are looked at for the names of members.
_NAMED_RECORDS = 1_000


class JsonLinesReader:
    """Reads files of JSON lines, plain or compressed.

    A missing member is null, wherever in the stream it first turns up; a member given twice has its
    last value. json_columns says what type a column has. A line that is not one JSON object of UTF-8
    text is rejected. Memory: about chunk_rows records.

    select: the members to read, in this order; "user.id" is member id of object user. None: all
    members, those of nested objects under such names. types: what members must hold; a record with
    another value is rejected.
    """

    def __init__(
        self,
        *,
        select: Sequence[str] | None = None,
        types: Mapping[str, JsonType] | None = None,
        chunk_rows: int = DEFAULT_CHUNK_ROWS,
        max_record_bytes: int = 1 << 20,
        last_lines: LastLines | None = None,
    ) -> None:
        """last_lines: None: half a record waits for its end."""
        if chunk_rows < 1:
            raise SourceSpecError(f"chunk_rows must be at least 1, not {chunk_rows}")
        self._parser = ObjectParser(select, types)
        self._chunk_rows = chunk_rows
        self._last_lines = last_lines or LastLines()
        self._framing = Framing(max_record_bytes=max_record_bytes, objects=True)

    def columns(self, file: DataFile) -> Sequence[str]:
        """The names of members in the first records. See ingest.sources.reader.Reader."""
        names: dict[str, None] = {}
        with Records(file, self._framing) as records:
            for text in records.read(0, _NAMED_RECORDS):
                for line in text.data.split(b"\n"):
                    value = parsed_object(line)
                    names |= dict.fromkeys(member_names(value) if isinstance(value, dict) else ())
                break
        return list(names)

    def head(self, file: DataFile) -> EventChunk | None:
        with Records(file, self._framing, block_bytes=PREVIEW_BYTES) as records:
            text = next(records.read(0, PREVIEWED_RECORDS), None)
            return None if text is None or text.is_quiet else self._parsed(file.partition, text)

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        """Chunks of chunk_rows records from ordinal begin; see ingest.sources.reader.Reader."""
        with Records(file, self._framing) as records:
            for text in records.read(begin, self._chunk_rows):
                if text.is_quiet:
                    yield quiet_chunk(file.partition, text.end)
                    continue
                chunk = self._parsed(file.partition, text)
                if self._last_lines.count(file, text, chunk):
                    yield chunk

    def _parsed(self, partition: str, text: RecordText) -> EventChunk:
        span = Span(partition, text.begin, text.end)
        return self._parser.parse_lines(span, text.offsets, text.data, text.rejected)
