"""A reader for JSON lines, with one object per line and its members as columns."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ingest.errors import SourceSpecError
from trilith.ingest.sources.file_access.constant_columns import needed_columns
from trilith.ingest.sources.formats.change_records import DeleteFilter
from trilith.ingest.sources.formats.json_records import ObjectParser, parse_object_leniently
from trilith.ingest.sources.formats.json_skimming import LineSkimmer
from trilith.ingest.sources.nested.json_columns import member_names
from trilith.ingest.sources.text.last_line import LastLinePolicy
from trilith.ingest.sources.text.records import PREVIEW_BYTES, Framing, RecordScanner
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS, EventChunk, idle_marker_chunk
from trilith.ingest.stream.source import PREVIEWED_RECORDS
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from typing import Any

    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.formats.json_types import JsonType
    from trilith.ingest.sources.text.records import RecordText

# The number of records to sample for member names.
_NAMED_RECORDS = 1_000
# Objects with no more distinct keys than this are taken for records with fixed fields.
_MOST_FIXED_FIELDS = 8


def _are_maps(values: Sequence[object]) -> bool:
    """Return whether a member's values are maps from IDs to numbers, rather than records with fixed fields.

    Such maps have many distinct keys in all, and on average each has fewer than half of them.
    """
    maps = [value for value in values if value and isinstance(value, dict)]
    types = {type(number) for value in maps for number in value.values() if number is not None}
    distinct_keys = len({name for value in maps for name in value})
    if not types <= {int, float} or distinct_keys <= _MOST_FIXED_FIELDS:
        return False
    mean_keys = sum(map(len, maps)) / len(maps)
    return mean_keys < distinct_keys / 2


class JsonLinesReader:
    """A reader for plain or compressed JSON lines files.

    A missing member is null, and a repeated one has its last value. Column types follow json_columns. A line
    that is not one UTF-8 JSON object is rejected. About `chunk_rows` records are held in memory.

    select: The members to read, in order, such as "user.id" for a nested one. None reads all.
    types: The required types of members. Records with other values are rejected.
    deletes: The job's rule for the deletes of a change stream, as in ObjectParser.
    """

    def __init__(
        self,
        *,
        select: Sequence[str] | None = None,
        types: Mapping[str, JsonType] | None = None,
        chunk_rows: int = DEFAULT_CHUNK_ROWS,
        max_record_bytes: int = 1 << 20,
        last_lines: LastLinePolicy | None = None,
        deletes: DeleteFilter | None = None,
    ) -> None:
        """Create the reader. `last_lines` decides whether a last line without a newline is read or awaited."""
        if chunk_rows < 1:
            raise SourceSpecError(f"chunk_rows must be at least 1, not {chunk_rows}")
        self._parser = ObjectParser(select, types, deletes=deletes)
        self._select = select
        self._types = types or {}
        self._deletes = deletes or DeleteFilter(columns=frozenset(select or ()))
        self._chunk_rows = chunk_rows
        self._last_lines = last_lines or LastLinePolicy()
        self._framing = Framing(max_record_bytes=max_record_bytes, objects=True)

    def first_objects(self, file: DataFile) -> list[dict[str, Any]]:
        """Return the valid ones among a file's first records, whole."""
        with RecordScanner(file, self._framing) as records:
            text = next(records.read(0, _NAMED_RECORDS), None)
            values = map(parse_object_leniently, text.data.split(b"\n") if text else ())
            return [value for value in values if isinstance(value, dict)]

    def columns(self, file: DataFile) -> Sequence[str]:
        """Return the member names found in a file's first records. Without `select`, a map is one column."""
        objects = self.first_objects(file)
        nested = {name for value in objects for name in value if isinstance(value[name], dict)}
        if self._select is None:
            maps = [name for name in sorted(nested) if _are_maps([o.get(name) for o in objects])]
            # A null in place of each map keeps its keys from being listed as members.
            objects = [value | dict.fromkeys(maps) for value in objects]

        names = [name for value in objects for name in member_names(value)]
        selected_objects = sorted(nested.intersection(self._select or ()))
        return list(dict.fromkeys(names + selected_objects))

    def head(self, file: DataFile) -> EventChunk | None:
        with RecordScanner(file, self._framing, block_bytes=PREVIEW_BYTES) as records:
            text = next(records.read(0, PREVIEWED_RECORDS), None)
            if text is None or text.is_idle_marker:
                return None
            return self._parse_text(file.partition, text)

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        skimmer = self._make_skimmer(file)
        with RecordScanner(file, self._framing) as records:
            for text in records.read(begin, self._chunk_rows):
                if text.is_idle_marker:
                    yield idle_marker_chunk(file.partition, text.end)
                    continue
                chunk = None
                # The first chunk is parsed whole, because it shows which members the file has.
                if skimmer is not None and text.begin > begin:
                    chunk = skimmer.skim(file.partition, text)
                if chunk is None:
                    chunk = self._parse_text(file.partition, text)
                if self._last_lines.is_complete_chunk(file, text, chunk):
                    yield chunk
                del chunk  # a followed file may stay idle for good

    def _make_skimmer(self, file: DataFile) -> LineSkimmer | None:
        """Return the skimmer of a file's chunks, or None if all members must be parsed at once."""
        if file.skim is None or self._select is None:
            return None
        # A member with a declared type can make its record invalid.
        needed = needed_columns(file).union(self._types)
        if needed.issuperset(self._select):
            return None
        return LineSkimmer(file.skim, self._select, needed, self._types, self._deletes)

    def _parse_text(self, partition: str, text: RecordText) -> EventChunk:
        span = Span(partition, text.begin, text.end)
        return self._parser.parse_lines(span, text.offsets, text.data, text.rejected)
