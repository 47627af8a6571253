"""Requests that no client of ours sends: valid ones with a few of their bytes, or of their values, changed."""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Any

import msgpack
from google.protobuf.descriptor import FieldDescriptor

from tests.ps.net.frames import described, received, with_checksum
from trilith.ps.exchange.frames import PRELUDE, Frame, write_frame
from trilith.ps.net.wire import MessageKind, encode_message

if TYPE_CHECKING:
    import random

    from google.protobuf.message import Message

_TEXTS = ["", " ", "\0", "é😀", "x" * 300, "😀" * 3_000, "nan", "-1", "9" * 400, "../../etc", "p", "item_id", "user_id", "a;b|c d"]  # fmt: skip
_WHOLE = [0, 1, 2, 7, 1_000, 1 << 31, (1 << 32) - 1, 1 << 48, 1 << 62, (1 << 63) - 1, 1 << 63, (1 << 64) - 1]  # fmt: skip
_NUMBERS = [0.0, -0.0, 1.5, -1e308, 1e38, 5e-324, float("nan"), float("inf"), float("-inf")]
_FLOATS = [0.0, 1e-45, 1e-20, 0.5, 1.0, 2.0, 1e3, 1e9, 1e15, 1e16, 3e38, float("nan"), float("inf")]
_VARINTS = [b"\xff" * 10, b"\x80" * 9 + b"\x01", b"\xff\xff\xff\xff\x0f", b"\x00", b"\x7f"]
_RANGES = {
    FieldDescriptor.CPPTYPE_INT32: (-(1 << 31), (1 << 31) - 1),
    FieldDescriptor.CPPTYPE_ENUM: (-(1 << 31), (1 << 31) - 1),
    FieldDescriptor.CPPTYPE_INT64: (-(1 << 63), (1 << 63) - 1),
    FieldDescriptor.CPPTYPE_UINT32: (0, (1 << 32) - 1),
    FieldDescriptor.CPPTYPE_UINT64: (0, (1 << 64) - 1),
}


def mutate_bytes(data: bytes, rng: random.Random) -> bytes:
    """One to four accidents to the bytes: flipped, dropped, repeated, cut short, lengths that lie."""
    out = bytearray(data)
    for _ in range(rng.randint(1, 4)):
        at = rng.randint(0, len(out))
        match rng.randrange(7):
            case 0 if at < len(out):
                out[at] ^= 1 << rng.randrange(8)
            case 1 if at < len(out):
                out[at] = rng.choice((0, 1, 0x7F, 0x80, 0xFF, rng.randrange(256)))
            case 2:
                out[at:at] = rng.choice(_VARINTS)
            case 3:
                del out[at : at + rng.randrange(1, 20)]
            case 4:
                out[at:at] = out[rng.randint(0, at) : at]
            case 5:
                del out[at:]
            case _:
                out[at:at] = rng.randbytes(rng.randrange(1, 9))
    return bytes(out)


def mutate_values(message: Message, rng: random.Random) -> None:
    """Change one to three values, counts or names somewhere in a message."""
    for _ in range(rng.randint(1, 3)):
        _change_one(message, rng)


def _change_one(message: Any, rng: random.Random) -> None:
    sent = [field for field, _ in message.ListFields()]
    anywhere = rng.random() < 0.2 or not sent
    fields = message.DESCRIPTOR.fields if anywhere else sent
    if not fields:
        return
    field: Any = rng.choice(fields)
    value = getattr(message, field.name)
    if rng.random() < 0.05:
        message.ClearField(field.name)
    elif field.message_type is not None and field.message_type.GetOptions().map_entry:
        _change_map(value, field.message_type.fields_by_name, rng)
    elif field.is_repeated:
        _change_list(value, field, rng)
    elif field.message_type is not None:
        value.SetInParent()
        _change_one(value, rng)
    else:
        setattr(message, field.name, _unusual_value(field, rng))


def _change_map(entries: Any, fields: Any, rng: random.Random) -> None:
    known = list(entries)
    key = rng.choice(known) if known and rng.random() < 0.7 else _unusual_value(fields["key"], rng)
    if fields["value"].message_type is None:
        entries[key] = _unusual_value(fields["value"], rng)
    elif key in entries and rng.random() < 0.1:
        del entries[key]
    else:
        _change_one(entries[key], rng)


def _change_list(values: Any, field: Any, rng: random.Random) -> None:
    at = rng.randrange(len(values)) if values else None
    if field.message_type is None:
        if at is not None and rng.random() < 0.5:
            values[at] = _unusual_value(field, rng)
        else:
            values.extend([_unusual_value(field, rng)] * rng.choice((1, 1, 2, 500)))
    elif at is None or rng.random() < 0.1:
        values.add()
    elif rng.random() < 0.15:
        values.add().CopyFrom(values[at])
    elif rng.random() < 0.1:
        del values[at]
    else:
        _change_one(values[at], rng)


def _unusual_value(field: Any, rng: random.Random) -> Any:
    """A value that the field can carry, and that few clients send."""
    kind = field.cpp_type
    if kind == FieldDescriptor.CPPTYPE_BOOL:
        return rng.random() < 0.5
    if kind in (FieldDescriptor.CPPTYPE_DOUBLE, FieldDescriptor.CPPTYPE_FLOAT):
        return rng.choice(_NUMBERS)
    if kind == FieldDescriptor.CPPTYPE_STRING:
        text = rng.choice(_TEXTS)
        return text.encode() if field.type == FieldDescriptor.TYPE_BYTES else text
    least, most = _RANGES[kind]
    return min(max(rng.choice(_WHOLE) * rng.choice((1, 1, -1)), least), most)


_PRELUDE = struct.Struct("<2sBBIQ")


def mutate_header(data: bytes, rng: random.Random) -> bytes:
    """A message of the data path whose head says something else, with a checksum that fits (ps.net.wire)."""
    _, _, kind, head_bytes, _ = _PRELUDE.unpack_from(data)
    head = msgpack.unpackb(data[_PRELUDE.size : _PRELUDE.size + head_bytes])
    _change_fields(head, rng)
    return encode_message(MessageKind(kind), head)


def mutate_frame(messages: list[Any], rng: random.Random) -> bytes:
    """Return a frame with a valid checksum, whose messages have another layout, other numbers or other bytes."""
    whole = received(write_frame(messages))
    layout = Frame(whole).layout
    description = msgpack.unpackb(whole[PRELUDE.size :][: PRELUDE.unpack_from(whole)[2]])
    numbers = bytes(whole[len(layout.prefix) : layout.rows_at])
    match rng.randrange(7):
        case 4 | 5 | 6 if len(whole) > layout.rows_at:
            return with_checksum(_change_words(whole, layout.rows_at, rng))
        case 0:
            _change_fields(description, rng)
        case 1:
            at = 8 * rng.randrange(len(numbers) // 8)
            odd = rng.choice((*_WHOLE, rng.randrange(64))) * rng.choice((1, 1, -1))
            numbers = numbers[:at] + struct.pack("<Q", odd % (1 << 64)) + numbers[at + 8 :]
        case 2 if len(numbers) > 8:  # swap two numbers
            at = 8 * rng.randrange(len(numbers) // 8 - 1)
            numbers = (
                numbers[:at] + numbers[at + 8 : at + 16] + numbers[at : at + 8] + numbers[at + 16 :]
            )
        case _:
            return with_checksum(mutate_bytes(bytes(whole), rng))
    return described(description, numbers + whole[layout.rows_at :])


def _change_words(frame: memoryview, begin: int, rng: random.Random) -> bytes:
    """Overwrite a few values of a frame's arrays, which start at `begin`. The frame keeps its size."""
    out = bytearray(frame)
    for _ in range(rng.choice((1, 1, 2, 8))):
        at = rng.randrange(begin, len(out), 4)
        match rng.randrange(4):
            case 0:
                out[at + rng.randrange(4)] ^= 1 << rng.randrange(8)
            case 1:  # this can repeat a feature ID
                at &= -8
                out[at : at + 8] = out[at - 8 : at]
            case 2:
                struct.pack_into("<I", out, at, rng.choice(_WHOLE) % (1 << 32))
            case _:
                struct.pack_into("<f", out, at, rng.choice(_FLOATS) * rng.choice((1, -1)))
    return bytes(out)


def damage_frame(frame: bytes, rng: random.Random) -> bytes:
    """Return a frame as a faulty network or sender might deliver it. The result never begins with the intact frame."""
    out = bytearray(frame)
    match rng.randrange(6):
        case 0:
            for _ in range(rng.randint(1, 3)):
                out[rng.randrange(len(out))] ^= 1 << rng.randrange(8)
        case 1:
            del out[rng.randrange(1, len(out)) :]
        case 2:
            out += rng.choice((frame, bytes(8), rng.randbytes(rng.randint(1, 64))))
            struct.pack_into("<Q", out, 0, len(out))
        case 3:
            first, second = rng.sample(range(len(out)), 2)
            out[first], out[second] = out[second], out[first]
        case 4:  # the size of the frame, or that of its description
            size = rng.choice((*_WHOLE, rng.randrange(2 * len(out))))
            struct.pack_into("<Q", out, rng.choice((0, 0, 16)), size)
        case _:
            out[:] = mutate_bytes(frame, rng)
    return damage_frame(frame, rng) if not out or out.startswith(frame) else bytes(out)


def _change_fields(head: list[Any], rng: random.Random) -> None:
    for _ in range(rng.randint(1, 2)):
        inner = head
        while True:
            at = rng.randrange(len(inner)) if inner else None
            if at is None or not isinstance(inner[at], list) or rng.random() < 0.2:
                break
            inner = inner[at]
        match rng.randrange(4):
            case 0 if at is not None:
                del inner[at]
            case 1 if at is not None:
                inner.append(inner[at])
            case _ if at is not None:
                inner[at] = _unusual_field(rng)
            case _:
                inner.append(_unusual_field(rng))


def _unusual_field(rng: random.Random) -> Any:
    whole = rng.choice(_WHOLE) * rng.choice((1, 1, -1))
    return rng.choice(
        [max(whole, -(1 << 63)), rng.choice(_NUMBERS), rng.choice(_TEXTS), None, True, [], b"\xff", {"a": 1}, [[[]]]]
    )  # fmt: skip
