"""Find the field at which a protobuf request fails to decode. Protobuf reports only the message type."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError

if TYPE_CHECKING:
    from google.protobuf.descriptor import Descriptor
    from google.protobuf.message import Message

# Protobuf's wire types. A field's tag is its number << 3 | its wire type.
_VARINT, _EIGHT_BYTES, _LENGTH, _GROUP, _GROUP_END, _FOUR_BYTES = range(6)
_SIZES = {_EIGHT_BYTES: 8, _FOUR_BYTES: 4}
_LONGEST_VARINT = 10
# The byte sizes of the fixed-width number types.
_WIDTHS: dict[int, int] = {
    FieldDescriptor.TYPE_DOUBLE: 8,
    FieldDescriptor.TYPE_FIXED64: 8,
    FieldDescriptor.TYPE_SFIXED64: 8,
    FieldDescriptor.TYPE_FLOAT: 4,
    FieldDescriptor.TYPE_FIXED32: 4,
    FieldDescriptor.TYPE_SFIXED32: 4,
}
# Matches a varint that is too long or cut off. The top bit of a byte says that another follows.
_INVALID_VARINT = re.compile(rb"[\x80-\xff]{10}|[\x80-\xff]\Z")

# Each field takes about 3 us to check, and untrusted clients control the number of fields.
_MOST_FIELDS = 500


class _BrokenError(Exception):
    """A decoding error at the current field."""


def parse_message[M: Message](kind: type[M], data: bytes) -> M:
    """Parse a protobuf message. Raises DecodeError with the name of the invalid field."""
    try:
        return kind.FromString(data)
    except DecodeError as error:
        descriptor: Any = kind.DESCRIPTOR
        raise DecodeError(find_invalid_field(data, descriptor) or str(error)) from error


def find_invalid_field(data: bytes, kind: Descriptor) -> str | None:
    """Return the path and problem of the first invalid field, or None if the first 500 are valid."""
    walk = _WireWalker(data)
    try:
        walk.read_message(0, len(data), kind)
    except _BrokenError as error:
        return f"{'.'.join(walk.path) or 'its first field'}: {error}"
    return None


class _WireWalker:
    """A walker over protobuf wire data. `path` is the path of the current field."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._fields_left = _MOST_FIELDS
        self.path: list[str] = []

    def read_message(self, offset: int, end: int, kind: Descriptor) -> None:
        """Read the fields of a message, data[offset:end]. Raises _BrokenError."""
        counts: dict[int, int] = {}  # the occurrences of each repeated field so far
        while offset < end and self._fields_left:
            self._fields_left -= 1
            tag, offset = self._read_varint(offset, end)
            number = tag >> 3
            wire_type = tag & 7

            field = kind.fields_by_number.get(number)
            name = f"field {number}" if field is None else field.name
            if field is not None and field.is_repeated:
                name = f"{name}[{counts.get(number, 0)}]"
                counts[number] = counts.get(number, 0) + 1
            self.path.append(name)

            if not number:
                raise _BrokenError("invalid field number")
            offset = self._read_value(offset, end, wire_type, field)
            self.path.pop()

    def _read_value(
        self, offset: int, end: int, wire_type: int, field: FieldDescriptor | None
    ) -> int:
        """Read a field's value, and return the offset of the next field."""
        if wire_type == _VARINT:
            return self._read_varint(offset, end)[1]
        if wire_type == _LENGTH:
            size, offset = self._read_varint(offset, end)
        elif wire_type in _SIZES:
            size = _SIZES[wire_type]
        elif wire_type in (_GROUP, _GROUP_END):
            # Protobuf accepts complete groups as unknown fields, but they have been deprecated for years.
            raise _BrokenError("protobuf groups are not supported")
        else:
            raise _BrokenError(f"invalid wire type {wire_type}")

        if size > end - offset:
            raise _BrokenError(f"the field declares {size} bytes, but only {end - offset} are left")
        if wire_type == _LENGTH and field is not None:
            self._check_content(offset, offset + size, field)
        return offset + size

    def _check_content(self, offset: int, end: int, field: FieldDescriptor) -> None:
        """Check the bytes of a length-delimited field against its type. Raises _BrokenError."""
        if field.type == FieldDescriptor.TYPE_MESSAGE:
            assert field.message_type is not None  # noqa: S101  # it is a message
            self.read_message(offset, end, field.message_type)
        elif field.type == FieldDescriptor.TYPE_STRING:
            try:
                self._data[offset:end].decode()
            except UnicodeDecodeError as error:
                raise _BrokenError(f"invalid UTF-8: {error.reason}") from error
        elif field.type == FieldDescriptor.TYPE_BYTES or not field.is_repeated:
            return  # protobuf treats a length-delimited scalar as an unknown field
        # The remaining fields are packed lists, of fixed-width numbers or else of varints.
        elif field.type in _WIDTHS:
            if (end - offset) % _WIDTHS[field.type]:
                raise _BrokenError(f"{end - offset} bytes are not a multiple of the element size")
        elif _INVALID_VARINT.search(self._data, offset, end):
            raise _BrokenError("the field contains an unterminated varint")

    def _read_varint(self, offset: int, end: int) -> tuple[int, int]:
        """Return a varint and the offset after it. Each byte holds 7 bits, the lowest first."""
        value = 0
        for shift in range(0, 7 * _LONGEST_VARINT, 7):
            if offset >= end:
                raise _BrokenError("the request ends in the middle of this field")
            byte = self._data[offset]
            offset += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:  # no continuation bit
                return value, offset
        raise _BrokenError("unterminated varint")
