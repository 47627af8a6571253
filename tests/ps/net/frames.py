"""Pass array messages through their bytes, and forge frames with a valid checksum."""

from __future__ import annotations

import struct

import msgpack
import xxhash

from trilith.base.errors import CorruptMessageError
from trilith.ps.net import wire


def frame_of(*messages: wire.Packed) -> bytes:
    """Return the first frame of a connection."""
    return b"".join(wire.frame_messages(messages, {}))


def decoded(
    frame: bytes, layouts: dict[int, wire.MessageLayout] | None = None
) -> list[wire.ArrayMessage]:
    """Decode a frame as a channel does. A channel would wait for missing bytes instead."""
    head, body = frame[: wire.FRAME.size], memoryview(bytearray(frame[wire.FRAME.size :]))
    size, checksum = wire.read_size_and_checksum(memoryview(head))
    if len(body) < size:
        raise CorruptMessageError("the frame is incomplete")
    return wire.split_messages(body[:size], checksum, {} if layouts is None else layouts)


def round_trip(message: wire.Packed) -> wire.ArrayMessage:
    [found] = decoded(frame_of(message))
    return found


def with_checksum(body: bytes) -> bytes:
    return wire.FRAME.pack(len(body), xxhash.xxh3_64_intdigest(body)) + body


def described(description: object, rest: bytes, number: int = 0) -> bytes:
    """Return the bytes of a message with any description."""
    packed = msgpack.packb(description)
    return struct.pack("<II", number, len(packed)) + packed + bytes(-len(packed) % 8) + rest
