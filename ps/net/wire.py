"""The format of the data service's gRPC messages. Decoding uses no pickle, and verifies checksums and sizes first.

magic 2 | version u8 | kind u8 | head bytes u32 | zero u64 | msgpack head | xxh3-64
"""

from __future__ import annotations

import struct
from contextlib import contextmanager
from enum import IntEnum
from typing import TYPE_CHECKING

import msgpack
import xxhash

from trilith.base.errors import CorruptFileError, CorruptMessageError, ShapeError
from trilith.ps.block.codec import padded_size, padding_bytes
from trilith.ps.block.fields import FieldReader

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

MAGIC = b"TN"
VERSION = 1

_PRELUDE = struct.Struct("<2sBBIQ")  # magic, version, kind, head bytes, zero
_CHECKSUM = struct.Struct("<Q")


class MessageKind(IntEnum):
    """The type of a data service message. The numbers are part of the wire format."""

    # Requests.
    FENCE = 3
    POSITIONS = 4
    READ = 5
    BASE = 6
    READ_SELECTED = 7
    BASE_SELECTED = 8
    OPEN = 10
    MEET = 11

    # Responses.
    FENCED = 19
    REACHED = 20
    BLOCK = 21
    OPENED = 23
    ROTATION = 24
    REJECTION = 32


def encode_message(kind: MessageKind, head: Sequence[object]) -> bytes:
    """Serialize a message. Raises ShapeError if the head contains a value that msgpack cannot encode."""
    packed = _pack_head(kind, head)
    whole = (
        _PRELUDE.pack(MAGIC, VERSION, kind, len(packed), 0) + packed + padding_bytes(len(packed))
    )
    return whole + _CHECKSUM.pack(xxhash.xxh3_64_intdigest(whole))


class Message:
    """A checksum-verified message of the shard data service. Its fields are read in order.

    Raises CorruptMessageError if the bytes are invalid or the message is of an unexpected kind.
    """

    def __init__(self, data: bytes | memoryview, *expected: MessageKind) -> None:
        view = memoryview(data)
        head_bytes, kind = _parse_prelude(view)
        declared_bytes = padded_size(_PRELUDE.size + head_bytes) + _CHECKSUM.size
        if len(view) != declared_bytes:
            raise CorruptMessageError(
                f"corrupt message: it has {len(view)} bytes, but declares {declared_bytes}"
            )
        [checksum] = _CHECKSUM.unpack(view[-_CHECKSUM.size :])
        _verify_checksum(view[: -_CHECKSUM.size], checksum)

        if kind not in expected:
            names = " or ".join(allowed.name.lower() for allowed in expected)
            raise CorruptMessageError(f"received a message of kind {kind}, expected {names}")
        self.kind = expected[expected.index(kind)]  # the MessageKind that equals this integer
        self._head = _unpack_head(view[_PRELUDE.size : _PRELUDE.size + head_bytes])

    @contextmanager
    def header_reader(self, length: int) -> Iterator[FieldReader]:
        """Yield a reader of the header, which has `length` fields."""
        name = self.kind.name.lower()
        try:
            yield FieldReader(name, self._head, "head", length)
        except CorruptFileError as error:
            raise CorruptMessageError(f"invalid {name} message: its {error.fault}") from error
        except ValueError as error:
            raise CorruptMessageError(f"invalid {name} message: {error}") from error


def _verify_checksum(data: memoryview, checksum: int) -> None:
    actual = xxhash.xxh3_64_intdigest(data)
    if actual != checksum:
        raise CorruptMessageError(
            f"a message of {len(data)} bytes has checksum {actual:016x}, expected {checksum:016x}"
        )


def _pack_head(kind: MessageKind, head: object) -> bytes:
    try:
        packed: bytes = msgpack.packb(head)
    except (OverflowError, ValueError, TypeError) as error:
        raise ShapeError(f"cannot encode a {kind.name.lower()} message ({error})") from error
    return packed


def _unpack_head(packed: memoryview) -> object:
    try:
        head: object = msgpack.unpackb(packed, use_list=True, strict_map_key=True)
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise CorruptMessageError(f"a message's head is not valid msgpack ({error})") from error
    return head


def _parse_prelude(view: memoryview) -> tuple[int, int]:
    """Check the magic number and version, and return the head size and the kind."""
    if len(view) < _PRELUDE.size + _CHECKSUM.size:
        raise CorruptMessageError(f"a message is truncated: it has only {len(view)} bytes")
    magic, version, kind, head_bytes, _ = _PRELUDE.unpack_from(view)
    if magic != MAGIC:
        raise CorruptMessageError(f"corrupt message: it begins with {magic!r}, expected {MAGIC!r}")
    if version != VERSION:
        raise CorruptMessageError(
            f"received a message of protocol version {version}, but this process uses version "
            f"{VERSION}; run the same release everywhere"
        )
    return head_bytes, kind
