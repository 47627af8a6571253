"""Convert Kafka messages to records, and give each record a number (its position) in the partition.

Numbering starts at the first message that was read. Each Arrow message reserves ROWS_A_MESSAGE numbers.
Unused numbers, and Kafka offsets without a message, are skipped.

Row r of the message at Kafka offset k has the number (k - first) * stride + r, where `first` is the Kafka offset at
which numbering starts. With first = 100 and stride = 4,096, row 5 of message 102 is record 8,197. The spans and
offsets of chunks are record numbers, not Kafka offsets.
"""

from __future__ import annotations

from dataclasses import replace
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Literal, Protocol

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import concat_batches, table_to_batch
from trilith.ingest.sources.formats.json_records import ObjectParser
from trilith.ingest.sources.nested.stored_columns import ColumnSelector
from trilith.ingest.stream.events import (
    DEFAULT_CHUNK_ROWS,
    EventChunk,
    RejectedRecord,
    chunks_for_lost_range,
)
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from confluent_kafka import Message

    from trilith.base.arrays import I64
    from trilith.ingest.sources.formats.change_records import DeleteFilter

_ObjectFormat = Literal["json", "msgpack", "tf_example"]
PayloadFormat = Literal[_ObjectFormat, "arrow"]

ROWS_A_MESSAGE = 4_096
_OFFSET: Callable[[Message], int] = methodcaller("offset")
_VALUE: Callable[[Message], bytes | None] = methodcaller("value")
# Columns that come from the message's metadata instead of its payload.
KEY = "kafka.key"
TIMESTAMP = "kafka.timestamp_ms"
HEADER = "kafka.headers."
# The possible lengths of a schema registry's message prefix, by first byte. Confluent: 0 and a 4-byte schema
# ID. Apicurio: 0 and 8 bytes. AWS Glue: 3, a compression byte and 16 bytes. JSON never starts with these
# bytes.
_HEADS = {b"\x00": (5, 9), b"\x03": (18,)}
_BINARY = (
    "Avro or Protobuf behind the id of a schema registry, not JSON; set payload: avro or payload: protobuf, and "
    "registry: {url: …}"
)


class PayloadDecoder(Protocol):
    """A decoder of Kafka messages into records. Each message reserves `stride` record numbers."""

    stride: int
    columns: tuple[str, ...]

    def chunks(
        self, partition: str, first: int, begin: int, messages: Sequence[Message]
    ) -> Iterator[EventChunk]:
        """Yield the records of consecutive Kafka messages, from record number `begin` without gaps.

        first: The Kafka offset of the message at which record numbering starts.
        """
        ...


def make_payload_decoder(
    kind: PayloadFormat, columns: Sequence[str] | None, deletes: DeleteFilter | None = None
) -> PayloadDecoder:
    """Return the message decoder for a payload format. `columns=None` selects all fields but no metadata."""
    payload_columns, meta = split_metadata(columns)
    if kind == "arrow":
        return _ArrowPayload(payload_columns, meta)
    return _ObjectPayload(kind, payload_columns, meta, deletes)


def split_metadata(columns: Sequence[str] | None) -> tuple[Sequence[str] | None, Sequence[str]]:
    """Split column names into payload columns and message metadata columns."""
    if columns is None:
        return None, ()
    payload_columns = [name for name in columns if not is_metadata_column(name)]
    return payload_columns, tuple(filter(is_metadata_column, columns))


class _ObjectPayload:
    stride = 1

    def __init__(
        self,
        encoding: _ObjectFormat,
        columns: Sequence[str] | None,
        meta: Sequence[str],
        deletes: DeleteFilter | None,
    ) -> None:
        self.columns = (*(columns or ()), *meta)
        if encoding == "tf_example":
            from trilith.ingest.sources.formats.tf_example import ExampleParser

            self._parser: ExampleParser | ObjectParser = ExampleParser(columns)
        else:
            self._parser = ObjectParser(columns, encoding=encoding, deletes=deletes)
        self._is_json = encoding == "json"
        self._meta = meta

    def chunks(
        self, partition: str, first: int, begin: int, messages: Sequence[Message]
    ) -> Iterator[EventChunk]:
        for index in range(0, len(messages), DEFAULT_CHUNK_ROWS):
            part = messages[index : index + DEFAULT_CHUNK_ROWS]
            start = _OFFSET(part[0]) - first
            end = _OFFSET(part[-1]) - first + 1
            yield from chunks_for_lost_range(partition, begin, start, self.columns)

            values: Any = list(map(_VALUE, part))
            if None in values:
                # Tombstones mark deleted keys and are not records.
                part = [
                    message
                    for message, value in zip(part, values, strict=True)
                    if value is not None
                ]
                values = list(map(_VALUE, part))
            offsets = np.fromiter(map(_OFFSET, part), np.int64, len(part)) - first
            chunk = self._parse_values(Span(partition, start, end), offsets, values)

            if self._meta:
                kept = part
                if len(chunk.offsets) < len(part):
                    # Only the messages that became rows get metadata.
                    good = np.isin(offsets, chunk.offsets)
                    kept = [message for message, is_good in zip(part, good, strict=True) if is_good]
                chunk = replace(chunk, columns=with_metadata(chunk.columns, self._meta, kept))
            # The span has end - start numbers. Those without a message in `part` are tombstones or gaps.
            yield replace(chunk, skipped=chunk.skipped + end - start - len(part))
            begin = end

    def _parse_values(self, span: Span, offsets: I64, values: Sequence[bytes]) -> EventChunk:
        """Parse message values. JSON may follow a schema registry's prefix, which is removed."""
        if not self._is_json:
            return self._parser.parse(span, offsets, values)
        if values and _has_prefix(values[0]):
            values = list(map(_strip_registry_prefix, values))
        chunk = self._parser.parse(span, offsets, values)
        if not chunk.rejected:
            return chunk

        # Only some messages may have a prefix. One that keeps it is not JSON, and gets a more helpful reason.
        stripped = list(map(_strip_registry_prefix, values))
        if stripped != values:
            chunk = self._parser.parse(span, offsets, stripped)
        binary_offsets = {
            offset
            for offset, value in zip(offsets.tolist(), stripped, strict=True)
            if _has_prefix(value)
        }
        rejected = [
            replace(record, reason=_BINARY) if record.offset in binary_offsets else record
            for record in chunk.rejected
        ]
        return replace(chunk, rejected=rejected)


class _ArrowPayload:
    """A payload format in which each message is an Arrow IPC stream or file of records."""

    stride = ROWS_A_MESSAGE

    def __init__(self, columns: Sequence[str] | None, meta: Sequence[str]) -> None:
        self.columns = (*(columns or ()), *meta)
        self._select = None if columns is None else ColumnSelector(columns)
        self._meta = meta

    def chunks(
        self, partition: str, first: int, begin: int, messages: Sequence[Message]
    ) -> Iterator[EventChunk]:
        # `begin` advances with each message. The pending chunk covers the record numbers [start, begin), and these
        # lists hold its batches, their record numbers and its rejected messages.
        held: list[pa.RecordBatch] = []
        offsets: list[I64] = []
        rejected: list[RejectedRecord] = []
        start = begin

        def build_chunk() -> EventChunk:
            rows = np.concatenate([*offsets, np.empty(0, np.int64)]).astype(np.int64)
            columns = concat_batches(held) if held else _empty_batch(self.columns)
            skipped = begin - start - len(rows) - len(rejected)
            return EventChunk(Span(partition, start, begin), rows, columns, rejected, skipped)

        for message in messages:
            message_begin = (_OFFSET(message) - first) * self.stride
            if message_begin > begin:
                # Kafka offsets are missing before this message. End the pending chunk, and cover the gap.
                if start < begin:
                    yield build_chunk()
                yield from chunks_for_lost_range(partition, begin, message_begin, self.columns)
                held = []
                offsets = []
                rejected = []
                start = message_begin
                begin = message_begin

            try:
                records = self._decode_records(message.value())
            except (pa.ArrowException, OSError, ValueError) as error:
                reason = str(error) if isinstance(error, _TooManyRowsError) else "not Arrow IPC"
                rejected.append(RejectedRecord(partition, begin, reason, ""))
            else:
                # When resuming within a message, skip the rows that were already read.
                records = records.slice(begin - message_begin)
                if records.num_rows:
                    if self._meta:
                        records = with_metadata(records, self._meta, [message] * records.num_rows)
                    held.append(records)
                    offsets.append(np.arange(begin, begin + records.num_rows))

            begin = message_begin + self.stride
            if sum(map(len, offsets)) >= DEFAULT_CHUNK_ROWS:
                yield build_chunk()
                held = []
                offsets = []
                rejected = []
                start = begin

        if start < begin:
            yield build_chunk()

    def _decode_records(self, value: bytes | None) -> pa.RecordBatch:
        if value is None:  # a tombstone
            return _empty_batch(self.columns)
        opened: Any = (
            pa.ipc.open_file(value) if value.startswith(b"ARROW1") else pa.ipc.open_stream(value)
        )
        table = opened.read_all()
        if table.num_rows > ROWS_A_MESSAGE:
            raise _TooManyRowsError(f"a message of more than {ROWS_A_MESSAGE} rows")

        records = table_to_batch(table)
        records.validate(full=True)
        return records if self._select is None else self._select(records)


class _TooManyRowsError(ValueError):
    """A message has more than ROWS_A_MESSAGE rows."""


def is_metadata_column(name: str) -> bool:
    """Return whether a column comes from the message's metadata instead of its payload."""
    return name in (KEY, TIMESTAMP) or name.startswith(HEADER)


def with_metadata(
    columns: pa.RecordBatch, names: Sequence[str], messages: Sequence[Message]
) -> pa.RecordBatch:
    """Add metadata columns, given the message of each row."""
    values: Any = ([_metadata_value(message, name) for message in messages] for name in names)
    added: Any = map(pa.array, values)
    return pa.RecordBatch.from_arrays([*columns.columns, *added], [*columns.schema.names, *names])


def timestamp_ms(message: Message) -> int | None:
    """Return a message's timestamp in milliseconds since the Unix epoch, or None if it has none."""
    kind, at_ms = message.timestamp()
    # The kind is 0 if no timestamp is available. A producer writes -1 if it has no timestamp.
    return at_ms if kind and at_ms != -1 else None


def _metadata_value(message: Message, name: str) -> str | int | None:
    if name == TIMESTAMP:
        return timestamp_ms(message)
    value = (
        message.key()
        if name == KEY
        else dict(message.headers() or ()).get(name.removeprefix(HEADER))
    )
    return value.decode("utf-8", "backslashreplace") if isinstance(value, bytes) else value


def _empty_batch(columns: Sequence[str]) -> pa.RecordBatch:
    return pa.RecordBatch.from_pydict({name: pa.nulls(0) for name in columns or ["nothing"]})


def _has_prefix(value: bytes) -> bool:
    return value[:1] in _HEADS


def _strip_registry_prefix(value: bytes) -> bytes:
    """Remove a schema registry prefix if a JSON object follows it."""
    for length in _HEADS.get(value[:1], ()):
        if value[length : length + 1] == b"{":
            return value[length:]
    return value
