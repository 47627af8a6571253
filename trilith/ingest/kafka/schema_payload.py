"""Conversion of Avro and Protobuf messages in Confluent's wire format to records.

The schema ID is a zero and 4 bytes before the record, or a one and a UUID in a header. Plain JSON objects are
also accepted, because Trilith writes impressions as JSON and a topic may have started with JSON.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime
from typing import TYPE_CHECKING, Any
from uuid import UUID

import numpy as np

from trilith.base.reasons import Reason, ReasonCode
from trilith.ingest.kafka.decoding import MOST_VALUES, UndecodableError, ValueBudget, datetime_to_us
from trilith.ingest.kafka.payload import split_metadata, timestamp_ms, with_metadata
from trilith.ingest.kafka.registry import RegistryError
from trilith.ingest.kafka.schemas import UnusableMessage
from trilith.ingest.sources.formats.json_records import ObjectParser, parse_json_object
from trilith.ingest.sources.text.records import printable_text
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS, RejectedRecord, chunks_for_lost_range
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from confluent_kafka import Message

    from trilith.ingest.kafka.decoding import Decoder
    from trilith.ingest.kafka.schemas import SchemaCache
    from trilith.ingest.sources.formats.change_records import DeleteFilter
    from trilith.ingest.stream.events import EventChunk

_HEADER = "__value_schema_id"
# The end of the schema ID, by the message's first byte.
_ID_ENDS = {b"\x00": 5, b"\x01": 17}
_NO_ID = "without the id of a schema, as Confluent's serializers write it"
# A chunk ends at this many bytes plus values, because one byte may decode to a 200-byte object.
_CHUNK_WEIGHT = MOST_VALUES


class _NotYetError(Exception):
    """A message's schema is not available yet."""


class SchemaPayload:
    """A converter of Avro or Protobuf messages to records, using the schemas in a schema registry.

    Conversion stops before a message whose schema is still being fetched. Raises RegistryError if the first
    message's schema cannot be fetched.
    """

    stride = 1

    def __init__(
        self,
        schemas: SchemaCache,
        columns: Sequence[str] | None,
        most_bytes: int,
        counted_us: str | None,
        deletes: DeleteFilter | None = None,
    ) -> None:
        """Create the converter. Messages larger than `most_bytes` are rejected.

        counted_us: The column, if any, whose timestamps are converted to microseconds since the Unix epoch.
        """
        payload_columns, self._meta = split_metadata(columns)
        self.columns = (*(payload_columns or ()), *self._meta)
        self._parser = ObjectParser(payload_columns, deletes=deletes)
        self._schemas = schemas
        self._most_bytes = most_bytes
        self._counted_us = counted_us
        # Keyed by the bytes of the schema ID.
        self._decoders: dict[bytes, Decoder] = {}
        self._unusable: dict[bytes, UnusableMessage] = {}

    def has_column(self, column: str) -> bool:
        """Return whether the schema of any message read so far has this column."""
        return any(decoder.has_column(column) for decoder in list(self._decoders.values()))

    def chunks(
        self, partition: str, first: int, begin: int, messages: Sequence[Message]
    ) -> Iterator[EventChunk]:
        """Yield chunks as PayloadDecoder.chunks() does, but stop before a message whose schema is pending."""
        start = 0
        while start < len(messages):
            part = messages[start : start + DEFAULT_CHUNK_ROWS]
            chunk, count = self._decode_chunk(partition, first, part)
            if chunk is None:
                return
            yield from chunks_for_lost_range(partition, begin, chunk.span.begin, self.columns)
            yield chunk
            start = start + count
            begin = chunk.span.end

    def _decode_chunk(
        self, partition: str, first: int, messages: Sequence[Any]
    ) -> tuple[EventChunk | None, int]:
        """Decode the leading messages into a chunk. Return it and the number of messages consumed.

        The result is (None, 0) if the first message's schema is still being fetched.
        """
        records = []
        offsets = []
        rejected = []
        budget = ValueBudget()
        weight = 0
        consumed = 0

        for message in messages:
            value = message.value()
            budget.taken = 0
            # Tombstones mark deleted keys and are not records.
            if value is not None:
                try:
                    decoded = self._decode_record(message, value, budget)
                except UndecodableError as error:
                    decoded = UnusableMessage(str(error))
                except (_NotYetError, RegistryError) as error:
                    # Return the messages decoded so far. The next call starts at this message, and raises the
                    # registry's error if it persists.
                    if consumed or isinstance(error, _NotYetError):
                        break
                    raise

                offset = message.offset() - first
                if isinstance(decoded, UnusableMessage):
                    text = printable_text(value)
                    rejected.append(
                        RejectedRecord(partition, offset, decoded.reason, text, decoded.value)
                    )
                else:
                    records.append(decoded)
                    offsets.append(offset)
                    weight += len(value) + budget.taken

            consumed += 1
            if weight >= _CHUNK_WEIGHT:
                break
        if not consumed:
            return None, 0

        begin = messages[0].offset() - first
        end = messages[consumed - 1].offset() - first + 1
        span = Span(partition, begin, end)
        time_column = self._counted_us
        if time_column is not None:
            for record in records:
                if isinstance(record.get(time_column), datetime):
                    record[time_column] = datetime_to_us(record[time_column])

        chunk = self._parser.from_objects(span, np.array(offsets, np.int64), records, rejected)
        if self._meta:
            by_offset = {message.offset() - first: message for message in messages[:consumed]}
            kept = [by_offset[offset] for offset in chunk.offsets.tolist()]
            chunk = replace(chunk, columns=with_metadata(chunk.columns, self._meta, kept))
        return chunk, consumed

    def _decode_record(
        self, message: Any, value: bytes, budget: ValueBudget
    ) -> dict[str, Any] | UnusableMessage:
        if len(value) > self._most_bytes:
            reason = Reason(f"longer than {self._most_bytes} bytes", ReasonCode.TOO_LONG)
            return UnusableMessage(reason)

        headers = message.headers()
        header = dict(headers).get(_HEADER) if headers else None
        # The schema ID is head[:end], including the first byte, which tells its kind.
        head = value if header is None else header
        end = _ID_ENDS.get(head[:1], 0)
        # Without a complete schema ID (`end` is 0 for an unknown first byte), only plain JSON is accepted.
        if not 0 < end <= len(head):
            if header is not None or not value.lstrip().startswith(b"{"):
                raise UndecodableError(_NO_ID)
            decoded = parse_json_object(value)
            return UnusableMessage(decoded) if isinstance(decoded, str) else decoded

        decoder = self._decoders.get(head[:end]) or self._get_decoder(head[:end], message)
        if isinstance(decoder, UnusableMessage):
            return decoder
        if header is None:
            return decoder.decode(value, end, budget)
        # Protobuf's message index is in the header as well.
        return decoder.decode(head[end:] + value, 0, budget)

    def _get_decoder(self, head: bytes, message: Message) -> Decoder | UnusableMessage:
        """Create and cache the decoder of a schema ID. Raises _NotYetError while it is pending, or RegistryError."""
        if head in self._unusable:
            return self._unusable[head]
        is_uuid = head[0] == 1
        schema_id = UUID(bytes=head[1:]) if is_uuid else int.from_bytes(head[1:], "big")
        at_ms = timestamp_ms(message)
        written_us = None if at_ms is None else at_ms * 1_000
        decoder = self._schemas.make_decoder(schema_id, self._parser.members, written_us)

        if decoder is None:
            raise _NotYetError
        if not isinstance(decoder, UnusableMessage):
            self._decoders[head] = decoder
        elif decoder.is_permanent:
            self._unusable[head] = decoder
        return decoder
