"""Encode and decode the gRPC requests and responses of the shard data service.

Decoders raise CorruptMessageError for malformed input, and response decoders raise the error that the server sent.

A message is a list of fields, and each request starts with the three fields of its TargetShard. Every read_*() call of a
decoder consumes the next field, so the calls must have the order of the encoder's list.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.ps.exchange.errors import deserialize_error, serialize_error
from trilith.ps.messages import Arrival, Rotation
from trilith.ps.net.selection import Selection
from trilith.ps.net.wire import Message, MessageKind, encode_message
from trilith.ps.store.formats.rows import BUCKETS, BucketRange

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.errors import PsError
    from trilith.ps.block.block import Cursor
    from trilith.ps.block.fields import FieldReader
    from trilith.ps.stream import Positions


class TargetShard(NamedTuple):
    """The shard that a request addresses, and the total number of shards.

    generation: The fencing token that the shard's leader must have, or None to accept any leader.
    """

    shard: int
    shards: int
    generation: int | None = None


class ReadRequest(NamedTuple):
    """A request for the model updates after version `after`, optionally filtered by `selection`."""

    target: TargetShard
    after: Cursor
    wait_ms: int
    selection: Selection | None


def encode_open_request(requested: TargetShard) -> bytes:
    """Encode a request for a connection, all of whose frames address one shard."""
    return encode_message(MessageKind.OPEN, [*requested])


def decode_open_request(data: bytes) -> TargetShard:
    with Message(data, MessageKind.OPEN).header_reader(length=3) as head:
        return _target_shard(head)


def encode_open_response(port: int, ticket: bytes) -> bytes:
    return encode_message(MessageKind.OPENED, [port, ticket])


def decode_open_response(data: bytes) -> tuple[int, bytes]:
    with _decode_response(data, MessageKind.OPENED).header_reader(length=2) as head:
        port = head.read_int(least=1, most=65_535)
        ticket = head.read_bytes()
        return port, ticket


def encode_fence_request(requested: TargetShard, owners: Mapping[str, int]) -> bytes:
    """Encode a request that gives a shard each partition's fencing token, to reject replaced workers."""
    return encode_message(MessageKind.FENCE, [*requested, sorted(owners.items())])


def decode_fence_request(data: bytes) -> tuple[TargetShard, dict[str, int]]:
    with Message(data, MessageKind.FENCE).header_reader(length=4) as head:
        return _target_shard(head), head.read_ints_by_name("owners")


def encode_fence_response() -> bytes:
    return encode_message(MessageKind.FENCED, [])


def decode_fence_response(data: bytes) -> None:
    with _decode_response(data, MessageKind.FENCED).header_reader(length=0):
        pass


def encode_positions_request(requested: TargetShard) -> bytes:
    return encode_message(MessageKind.POSITIONS, [*requested])


def decode_positions_request(data: bytes) -> TargetShard:
    with Message(data, MessageKind.POSITIONS).header_reader(length=3) as head:
        return _target_shard(head)


def encode_positions_response(positions: Positions) -> bytes:
    """Encode a shard's training progress: the next offset to train on in each stream partition."""
    return encode_message(MessageKind.REACHED, [sorted(positions.items())])


def decode_positions_response(data: bytes) -> Positions:
    with _decode_response(data, MessageKind.REACHED).header_reader(length=1) as head:
        return head.read_ints_by_name("positions")


def encode_meet_request(requested: TargetShard, arrival: Arrival, wait_ms: int) -> bytes:
    """Encode a worker's request to take turns with others, and how long it will wait for them."""
    fields = [
        arrival.generation,
        arrival.member,
        arrival.members,
        arrival.attempt,
        arrival.start,
        sorted(arrival.counted.items()),
    ]
    return encode_message(MessageKind.MEET, [*requested, *fields, wait_ms])


def decode_meet_request(data: bytes) -> tuple[TargetShard, Arrival, int]:
    with Message(data, MessageKind.MEET).header_reader(length=10) as head:
        requested = _target_shard(head)
        arrival = Arrival(
            generation=head.read_int(),
            member=head.read_int(),
            members=head.read_int(least=1),
            attempt=head.read_int(),
            start=head.read_optional_int(),
            counted=head.read_ints_by_name("counted"),
        )
        wait_ms = head.read_int()
        return requested, arrival, wait_ms


def encode_meet_response(rotation: Rotation | None) -> bytes:
    """Encode a worker's place among those that take turns, or None if it must ask again."""
    fields = None
    if rotation is not None:
        counted = sorted(rotation.counted.items())
        fields = [rotation.number, rotation.rank, rotation.workers, rotation.is_over, counted]
    return encode_message(MessageKind.ROTATION, [fields])


def decode_meet_response(data: bytes) -> Rotation | None:
    with _decode_response(data, MessageKind.ROTATION).header_reader(length=1) as head:
        fields = head.read_optional_nested("rotation")
        if fields is None:
            return None
        return Rotation(
            number=fields.read_int(),
            rank=fields.read_int(),
            workers=fields.read_int(least=1),
            is_over=fields.read_bool(),
            counted=fields.read_ints_by_name("counted"),
        )


def encode_read_request(
    requested: TargetShard, after: Cursor, wait_ms: int, selection: Selection | None = None
) -> bytes:
    """Encode a request for the model updates after version `after`, optionally filtered by `selection`."""
    head = [*requested, list(after), wait_ms]
    if selection is None:
        return encode_message(MessageKind.READ, head)
    return encode_message(MessageKind.READ_SELECTED, [*head, selection.tables, selection.buckets])


def decode_read_request(data: bytes) -> ReadRequest:
    message = Message(data, MessageKind.READ, MessageKind.READ_SELECTED)
    has_selection = message.kind is MessageKind.READ_SELECTED
    with message.header_reader(length=7 if has_selection else 5) as head:
        target = _target_shard(head)
        after = head.read_nested("cursor", 2).read_cursor()
        wait_ms = head.read_int()
        selection = _decode_selection(head) if has_selection else None
        return ReadRequest(target, after, wait_ms, selection)


def encode_base_request(requested: TargetShard, selection: Selection | None = None) -> bytes:
    """Encode a request for a shard's full snapshot, or for the selected part of it."""
    if selection is None:
        return encode_message(MessageKind.BASE, [*requested])
    return encode_message(
        MessageKind.BASE_SELECTED, [*requested, selection.tables, selection.buckets]
    )


def decode_base_request(data: bytes) -> tuple[TargetShard, Selection | None]:
    message = Message(data, MessageKind.BASE, MessageKind.BASE_SELECTED)
    has_selection = message.kind is MessageKind.BASE_SELECTED
    with message.header_reader(length=5 if has_selection else 3) as head:
        target = _target_shard(head)
        selection = _decode_selection(head) if has_selection else None
        return target, selection


def encode_block_response(n_bytes: int) -> bytes:
    """Encode a message that announces the size in bytes of the model update or snapshot that follows."""
    return encode_message(MessageKind.BLOCK, [n_bytes])


def decode_block_response(data: bytes) -> int:
    with _decode_response(data, MessageKind.BLOCK).header_reader(length=1) as head:
        return head.read_int()


def encode_error_response(error: PsError) -> bytes:
    """Encode an error message, which a shard sends instead of the normal response to a failed request."""
    kind, facts = serialize_error(error)
    return encode_message(MessageKind.REJECTION, [kind, str(error), facts])


def _decode_response(data: bytes, kind: MessageKind) -> Message:
    """Parse a response, or raise the error that was sent instead."""
    message = Message(data, kind, MessageKind.REJECTION)
    if message.kind is not MessageKind.REJECTION:
        return message
    with message.header_reader(length=3) as head:
        error = deserialize_error(
            kind=head.read_str(), message=head.read_str(), facts=head.read_bytes()
        )
    raise error


def _target_shard(head: FieldReader) -> TargetShard:
    return TargetShard(
        shard=head.read_int(), shards=head.read_int(least=1), generation=head.read_optional_int()
    )


def _decode_selection(head: FieldReader) -> Selection:
    tables = []
    for name, entry in head.read_named_entries("tables", 2):
        fields = entry.read_nested("columns")
        columns = tuple(fields.read_int() for _ in range(fields.length))
        if len(set(columns)) < len(columns):
            raise fields.corruption_error("lists a column twice")
        tables.append((name, columns))
    buckets = head.read_nested("buckets", 2)
    first = buckets.read_int(most=BUCKETS)
    end = buckets.read_int(least=first, most=BUCKETS)
    return Selection(tuple(tables), BucketRange(first, end))
