"""The wire format of the shard data service: a msgpack head, raw little-endian arrays and a checksum.

    magic 2 | version u8 | kind u8 | head bytes u32 | body bytes u64 | head | body | xxh3-64

Arrays are aligned to 8 bytes. Decoding uses no pickle, and verifies the checksum and sizes first.
"""

from __future__ import annotations

import math
import struct
from contextlib import contextmanager
from enum import IntEnum
from typing import TYPE_CHECKING, Any

import msgpack
import numpy as np
import xxhash

from trilith.base.errors import CorruptFileError, CorruptMessageError, ShapeError
from trilith.ps.block.codec import padded, padding
from trilith.ps.block.fields import Fields
from trilith.ps.table.arrays import for_kernel

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    import numpy.typing as npt

MAGIC = b"TN"
VERSION = 1

U64 = np.dtype("<u8")
U32 = np.dtype("<u4")
F32 = np.dtype("<f4")

_PRELUDE = struct.Struct("<2sBBIQ")
_CHECKSUM = struct.Struct("<Q")
_KIND_AT = 3
# Up to this size, it is cheaper to copy bytes than to avoid the copy.
_SMALL_BYTES = 1 << 16


class MessageKind(IntEnum):
    """The type of a data service message. The numbers are part of the wire format."""

    PULL = 1
    PUSH = 2
    FENCE = 3
    POSITIONS = 4
    READ = 5
    BASE = 6
    READ_SELECTED = 7
    BASE_SELECTED = 8
    ALIGN = 9
    PULLED = 17
    RECEIPT = 18
    FENCED = 19
    REACHED = 20
    BLOCK = 21
    WINDOW = 22
    REJECTION = 32


_NAMES = {kind: kind.name.lower() for kind in MessageKind}


def seal_message(
    kind: MessageKind, head: Sequence[object], arrays: Sequence[npt.NDArray[Any]] = ()
) -> bytes:
    """Serialize a message. The arrays must be C-contiguous and little-endian (see little()).

    Raises ShapeError if the head contains a value that msgpack cannot encode.
    """
    try:
        packed: bytes = msgpack.packb(head)
    except (OverflowError, ValueError, TypeError) as error:
        raise ShapeError(f"cannot encode a {kind.name.lower()} message ({error})") from error
    body: list[Any] = []
    body_bytes = 0
    for array in arrays:
        gap = padding(array.nbytes)
        body += array, gap
        body_bytes += array.nbytes + len(gap)
    prelude = _PRELUDE.pack(MAGIC, VERSION, kind, len(packed), body_bytes)
    parts = [prelude, packed, padding(_PRELUDE.size + len(packed)), *body]
    if body_bytes <= _SMALL_BYTES:
        whole = b"".join(parts)
        return whole + _CHECKSUM.pack(xxhash.xxh3_64_intdigest(whole))
    checksum = xxhash.xxh3_64()
    for part in parts:
        checksum.update(part)
    parts.append(_CHECKSUM.pack(checksum.intdigest()))
    return b"".join(parts)


def split_messages(bundle: bytes) -> Iterator[memoryview]:
    """Yield writable views of concatenated messages, without verifying them. They may alias `bundle`."""
    is_small = len(bundle) <= _SMALL_BYTES
    rest = (
        memoryview(bytearray(bundle)) if is_small else for_kernel(np.frombuffer(bundle, "u1")).data
    )
    while len(rest) >= _PRELUDE.size:
        _, _, _, head_bytes, body_bytes = _PRELUDE.unpack_from(rest)
        size = padded(_PRELUDE.size + head_bytes) + body_bytes + _CHECKSUM.size
        if size >= len(rest):
            break
        yield rest[:size]
        rest = rest[size:]
    yield rest


def is_pull(message: memoryview) -> bool:
    return len(message) > _KIND_AT and message[_KIND_AT] == MessageKind.PULL


def little(array: npt.NDArray[Any], dtype: np.dtype[Any], what: str) -> npt.NDArray[Any]:
    """Return a contiguous version of the array. Raises ShapeError if it does not have `dtype`."""
    if array.dtype != dtype:
        raise ShapeError(f"{what}: got dtype {array.dtype.name}, expected {dtype.name}")
    return np.ascontiguousarray(array)


class Message:
    """A checksum-verified message of the shard data service. Its fields and arrays are read in order.

    Raises CorruptMessageError if the bytes are invalid or the message is of an unexpected kind.
    """

    def __init__(self, data: bytes | memoryview, *expected: MessageKind) -> None:
        """Verify and parse `data`, which must not change afterward because arrays are views of it."""
        view = memoryview(data)
        head_bytes, body_bytes, kind = _prelude(view)
        body_at = padded(_PRELUDE.size + head_bytes)
        whole = body_at + body_bytes + _CHECKSUM.size
        if len(view) != whole:
            raise CorruptMessageError(
                f"corrupt message: it has {len(view)} bytes, but declares {whole}"
            )
        (said,) = _CHECKSUM.unpack_from(view, whole - _CHECKSUM.size)
        found = xxhash.xxh3_64_intdigest(view[: whole - _CHECKSUM.size])
        if found != said:
            raise CorruptMessageError(
                f"a message of {len(view)} bytes has checksum {found:016x}, expected {said:016x}"
            )
        if kind not in expected:
            names = " or ".join(one.name.lower() for one in expected)
            raise CorruptMessageError(f"received a message of kind {kind}, expected {names}")
        self.kind = expected[expected.index(kind)]
        self._head = _unpacked(view[_PRELUDE.size : _PRELUDE.size + head_bytes])
        self._body = view[body_at : body_at + body_bytes]
        self._at = 0

    def array(self, dtype: np.dtype[Any], *shape: int) -> npt.NDArray[Any]:
        """Return the next array of the body, as a view of the message's bytes."""
        count = math.prod(shape)
        size = count * dtype.itemsize
        if size > len(self._body) - self._at:
            raise CorruptMessageError(
                f"a {self.kind.name.lower()} message has an array of {size} bytes at offset {self._at}, "
                f"which overruns its body of {len(self._body)} bytes"
            )
        if count == 0:
            return np.empty(shape, dtype=dtype)
        at, self._at = self._at, self._at + padded(size)
        return np.ndarray(shape, dtype, self._body, at)

    @contextmanager
    def reading(self, length: int) -> Iterator[Fields]:
        """Yield a reader of the header, which has `length` fields. On exit, check all arrays were read."""
        name = _NAMES[self.kind]
        try:
            yield Fields(name, self._head, "head", length)
        except CorruptFileError as error:
            raise CorruptMessageError(f"invalid {name} message: its {error.fault}") from error
        except ValueError as error:
            raise CorruptMessageError(f"invalid {name} message: {error}") from error
        if self._at != len(self._body):
            raise CorruptMessageError(
                f"invalid {name} message: its arrays end at offset {self._at}, but its body ends at "
                f"{len(self._body)}"
            )


def _unpacked(packed: memoryview) -> object:
    try:
        head: object = msgpack.unpackb(packed, use_list=True, strict_map_key=True)
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise CorruptMessageError(f"a message's head is not valid msgpack ({error})") from error
    return head


def _prelude(view: memoryview) -> tuple[int, int, int]:
    """Check the magic number and version, and return the head size, body size and kind."""
    if len(view) < _PRELUDE.size + _CHECKSUM.size:
        raise CorruptMessageError(f"a message is truncated: it has only {len(view)} bytes")
    magic, version, kind, head_bytes, body_bytes = _PRELUDE.unpack_from(view)
    if magic != MAGIC:
        raise CorruptMessageError(f"corrupt message: it begins with {magic!r}, expected {MAGIC!r}")
    if version != VERSION:
        raise CorruptMessageError(
            f"received a message of protocol version {version}, but this process uses version "
            f"{VERSION}; run the same release everywhere"
        )
    return head_bytes, body_bytes, kind
