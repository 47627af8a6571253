"""Pass messages through the bytes of a frame, and forge frames with a valid checksum."""

import struct

import msgpack

from trilith.ps.exchange.frames import PRELUDE, Frame, seal, write_frame


def received(pieces):
    """Return a frame's bytes as a channel delivers them."""
    return memoryview(bytearray().join(pieces))


def decoded(pieces):
    return Frame(received(pieces)).messages()


def round_trip(message):
    [found] = decoded(write_frame([message]))
    return found


def with_checksum(frame):
    """Return a frame of any content whose size and checksum are right."""
    [sealed] = seal([bytearray(frame).ljust(PRELUDE.size + 1, b"\0")])
    return bytes(sealed)


def described(description, rest):
    """Return a frame with any description, followed by `rest`."""
    packed = msgpack.packb(description)
    return with_checksum(PRELUDE.pack(0, 0, len(packed)) + padded(packed) + rest)


def dense_part(entries, values):
    """Return the last part of a frame, with any head."""
    packed = msgpack.packb(entries)
    return struct.pack("<Q", len(packed)) + padded(packed) + values


def padded(data):
    return data + bytes(-len(data) % 8)
