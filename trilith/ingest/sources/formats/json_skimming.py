"""Parse a few members of JSON lines immediately, and the others on demand (docs/design/sources.md#skimming)."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, cast

import numpy as np
import pyarrow as pa

from trilith.ingest.sources.formats.change_records import KEEP_ALL
from trilith.ingest.sources.formats.fast_json import is_plain_text
from trilith.ingest.sources.formats.json_records import ObjectParser
from trilith.ingest.sources.formats.json_types import find_type_errors
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from trilith.ingest.arrow import ArrowArray
    from trilith.ingest.sources.formats.change_records import DeleteFilter
    from trilith.ingest.sources.formats.json_types import JsonType
    from trilith.ingest.sources.text.records import RecordText
    from trilith.ingest.stream.events import EventChunk
    from trilith.ingest.stream.skimming import Skim

# msgspec checks the syntax of a member that it skips, but not whether a number has more than Python's 4,300 digits.
# A line of this length cannot hold such a number.
_LONGEST_LINE_BYTES = 4_096


class LineSkimmer:
    """A parser of the `needed` members, which rejects and skips the same records as a parser of all in `select`.

    types, deletes: As in ObjectParser. `needed` must include the members that have a type.
    """

    def __init__(
        self,
        skim: Skim,
        select: Sequence[str],
        needed: Collection[str],
        types: Mapping[str, JsonType],
        deletes: DeleteFilter,
    ) -> None:
        skimmed = [name for name in select if name in needed]
        deferred = [name for name in select if name not in needed]
        self._parser = ObjectParser(skimmed, deletes=deletes, expects_rows=True)
        self._types = types

        parse = partial(_parse_deferred, ObjectParser(deferred, deletes=KEEP_ALL), select)
        self._line_column = skim.add_parser((tuple(select), tuple(deferred)), parse)

    def skim(self, partition: str, text: RecordText) -> EventChunk | None:
        """Return the needed members and the lines of a chunk, or None if the chunk must be parsed in full."""
        lines = text.data.split(b"\n")[:-1]
        if max(map(len, lines), default=0) > _LONGEST_LINE_BYTES or not is_plain_text(text.data):
            return None

        span = Span(partition, text.begin, text.end)
        chunk = self._parser.parse(span, text.offsets, lines, text.rejected)
        if find_type_errors(chunk.columns, self._types):
            return None  # a rejected record is reported with all its members

        if len(chunk.offsets) < len(lines):
            lines = [lines[index] for index in text.offsets.searchsorted(chunk.offsets).tolist()]
        columns = dict(zip(chunk.columns.schema.names, chunk.columns.columns, strict=True))
        columns[self._line_column] = pa.array(lines, pa.binary())
        return replace(chunk, columns=pa.RecordBatch.from_pydict(columns))


def _parse_deferred(
    parser: ObjectParser, select: Sequence[str], lines: ArrowArray
) -> pa.RecordBatch:
    """Return the columns `select` of valid lines. Those that `parser` does not read are null."""
    count = len(lines)
    records = cast("list[bytes]", lines.to_pylist())
    data = b"\n".join([*records, b""])
    parsed = parser.parse_lines(Span("", 0, count), np.arange(count), data, ()).columns
    columns = dict(zip(parsed.schema.names, parsed.columns, strict=True))
    return pa.RecordBatch.from_pydict(dict.fromkeys(select, pa.nulls(count)) | columns)
