"""The records in the messages of a partition, by position.

A position counts from the message at which the partition was begun. A message with a batch of Arrow has room for
ROWS_A_MESSAGE of them; positions without a record are skipped, as are offsets that hold no message.
"""

from __future__ import annotations

from dataclasses import replace
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Literal, Protocol

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import concatenated
from trilith.ingest.sources.json_records import ObjectParser
from trilith.ingest.sources.stored_columns import locate, project
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS, EventChunk, Rejected, lost_chunks
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from confluent_kafka import Message

    from trilith.base.arrays import I64

PayloadFormat = Literal["json", "msgpack", "arrow"]

ROWS_A_MESSAGE = 4_096
_OFFSET: Callable[[Message], int] = methodcaller("offset")
_VALUE: Callable[[Message], bytes | None] = methodcaller("value")
# Columns of the message itself, beside those of its payload.
KEY, TIMESTAMP, HEADER = "kafka.key", "kafka.timestamp_ms", "kafka.headers."
# What serializers of schema registries write before a message's own bytes: by the first byte, how many there may be.
# Confluent's: a zero and four bytes of the schema's id. Apicurio's: a zero and eight bytes. That of AWS Glue: a three, the
# compression, and sixteen bytes. No JSON text begins with one of these.
_HEADS = {b"\x00": (5, 9), b"\x03": (18,)}
_BINARY = (
    "Avro or Protobuf behind the id of a schema registry, not JSON; set payload: avro or payload: protobuf, and "
    "registry: {url: …}"
)


class Payload(Protocol):
    """Makes records of messages. stride: positions that a message takes. columns: those that were asked for."""

    stride: int
    columns: tuple[str, ...]

    def chunks(
        self, partition: str, first: int, begin: int, messages: Sequence[Message]
    ) -> Iterator[EventChunk]:
        """The records of messages that follow one another, gapless from position begin on.

        first: the offset of the message at position 0.
        """
        ...


def payload_of(kind: PayloadFormat, columns: Sequence[str] | None) -> Payload:
    """How messages of a kind are read. columns: to read; None: all of the payload, and none of the message."""
    own, meta = parted(columns)
    if kind == "arrow":
        return _ArrowPayload(own, meta)
    return _ObjectPayload(kind, own, meta)


def parted(columns: Sequence[str] | None) -> tuple[Sequence[str] | None, Sequence[str]]:
    """Columns of the payload, and those of the message itself."""
    own = None if columns is None else [name for name in columns if not is_of_message(name)]
    return own, () if columns is None else tuple(filter(is_of_message, columns))


class _ObjectPayload:
    """A message is a record, an object of JSON or msgpack."""

    stride = 1

    def __init__(
        self,
        encoding: Literal["json", "msgpack"],
        columns: Sequence[str] | None,
        meta: Sequence[str],
    ) -> None:
        self.columns = (*(columns or ()), *meta)
        self._parser = ObjectParser(columns, encoding=encoding)
        self._is_json = encoding == "json"
        self._meta = meta

    def chunks(
        self, partition: str, first: int, begin: int, messages: Sequence[Message]
    ) -> Iterator[EventChunk]:
        for at in range(0, len(messages), DEFAULT_CHUNK_ROWS):
            part = messages[at : at + DEFAULT_CHUNK_ROWS]
            start, end = _OFFSET(part[0]) - first, _OFFSET(part[-1]) - first + 1
            yield from lost_chunks(partition, begin, start, self.columns)
            values: Any = list(map(_VALUE, part))
            if None in values:
                # Tombstones say that a key is gone, and are no records.
                part = [one for one, value in zip(part, values, strict=True) if value is not None]
                values = list(map(_VALUE, part))
            offsets = np.fromiter(map(_OFFSET, part), np.int64, len(part)) - first
            chunk = self._parsed(Span(partition, start, end), offsets, values)
            if self._meta:
                kept = part
                if len(chunk.offsets) < len(part):
                    good = np.isin(offsets, chunk.offsets)
                    kept = [one for one, is_good in zip(part, good, strict=True) if is_good]
                chunk = replace(chunk, columns=with_meta(chunk.columns, self._meta, kept))
            yield replace(chunk, skipped=chunk.skipped + end - start - len(part))
            begin = end

    def _parsed(self, span: Span, offsets: I64, values: Sequence[bytes]) -> EventChunk:
        """The records of messages, also where the id of a schema comes before them."""
        if not self._is_json:
            return self._parser.parse(span, offsets, values)
        if values and _has_head(values[0]):
            values = list(map(_without_head, values))
        chunk = self._parser.parse(span, offsets, values)
        if not chunk.rejected:
            return chunk
        bare = list(map(_without_head, values))
        if bare != values:
            chunk = self._parser.parse(span, offsets, bare)
        binary = {at for at, value in zip(offsets.tolist(), bare, strict=True) if _has_head(value)}
        rejected = [
            replace(one, reason=_BINARY) if one.offset in binary else one for one in chunk.rejected
        ]
        return replace(chunk, rejected=rejected)


class _ArrowPayload:
    """A message is a stream or file of Arrow IPC, each row of it a record."""

    stride = ROWS_A_MESSAGE

    def __init__(self, columns: Sequence[str] | None, meta: Sequence[str]) -> None:
        self.columns = (*(columns or ()), *meta)
        self._columns = columns
        self._meta = meta

    def chunks(
        self, partition: str, first: int, begin: int, messages: Sequence[Message]
    ) -> Iterator[EventChunk]:
        held: list[pa.RecordBatch] = []
        offsets: list[I64] = []
        rejected: list[Rejected] = []
        start = begin

        def chunk() -> EventChunk:
            rows = np.concatenate([*offsets, np.empty(0, np.int64)]).astype(np.int64)
            columns = concatenated(held) if held else _nothing(self.columns)
            skipped = begin - start - len(rows) - len(rejected)
            return EventChunk(Span(partition, start, begin), rows, columns, rejected, skipped)

        for message in messages:
            at = (_OFFSET(message) - first) * self.stride
            if at > begin:
                if start < begin:
                    yield chunk()
                yield from lost_chunks(partition, begin, at, self.columns)
                held, offsets, rejected, start = [], [], [], at
                begin = at
            try:
                records = self._records(message.value())
            except (pa.ArrowException, OSError, ValueError) as error:
                reason = str(error) if isinstance(error, _TooManyRowsError) else "not Arrow IPC"
                rejected.append(Rejected(partition, begin, reason, ""))
            else:
                # Whoever reads on within a message has had its first rows.
                records = records.slice(begin - at)
                if records.num_rows:
                    held.append(with_meta(records, self._meta, [message] * records.num_rows))
                    offsets.append(np.arange(begin, begin + records.num_rows))
            begin = at + self.stride
            if sum(map(len, offsets)) >= DEFAULT_CHUNK_ROWS:
                yield chunk()
                held, offsets, rejected, start = [], [], [], begin
        if start < begin:
            yield chunk()

    def _records(self, value: bytes | None) -> pa.RecordBatch:
        if value is None:
            return _nothing(self.columns)
        opened: Any = (
            pa.ipc.open_file(value) if value.startswith(b"ARROW1") else pa.ipc.open_stream(value)
        )
        table = opened.read_all()
        if table.num_rows > ROWS_A_MESSAGE:
            raise _TooManyRowsError(f"a message of more than {ROWS_A_MESSAGE} rows")
        batches = table.combine_chunks().to_batches()
        records: pa.RecordBatch = (
            batches[0] if batches else pa.RecordBatch.from_pylist([], schema=table.schema)
        )
        records.validate(full=True)
        if self._columns is None:
            return records
        schema: Any = records.schema
        return project(records, [locate(schema, name) for name in self._columns], self._columns)


class _TooManyRowsError(ValueError):
    """A message has more rows than there are positions for."""


def is_of_message(name: str) -> bool:
    """Whether a column is of the message itself, not of its payload."""
    return name in (KEY, TIMESTAMP) or name.startswith(HEADER)


def with_meta(
    columns: pa.RecordBatch, names: Sequence[str], messages: Sequence[Message]
) -> pa.RecordBatch:
    """With columns of the messages that the rows are of."""
    values: Any = ([_meta(one, name) for one in messages] for name in names)
    added: Any = map(pa.array, values)
    return pa.RecordBatch.from_arrays([*columns.columns, *added], [*columns.schema.names, *names])


def time_ms_of(message: Message) -> int | None:
    """When a message was written, since the Unix epoch; None: it does not say."""
    kind, at_ms = message.timestamp()
    # A producer that knows no time writes -1.
    return at_ms if kind and at_ms != -1 else None


def _meta(message: Message, name: str) -> str | int | None:
    if name == TIMESTAMP:
        return time_ms_of(message)
    value = (
        message.key()
        if name == KEY
        else dict(message.headers() or ()).get(name.removeprefix(HEADER))
    )
    return value.decode("utf-8", "backslashreplace") if isinstance(value, bytes) else value


def _nothing(columns: Sequence[str]) -> pa.RecordBatch:
    return pa.RecordBatch.from_pydict({name: pa.nulls(0) for name in columns or ["nothing"]})


def _has_head(value: bytes) -> bool:
    """Whether a message begins with what a schema registry needs."""
    return value[:1] in _HEADS


def _without_head(value: bytes) -> bytes:
    """The JSON object of a message; the message as it is where it holds none behind such bytes."""
    for length in _HEADS.get(value[:1], ()):
        if value[length : length + 1] == b"{":
            return value[length:]
    return value
