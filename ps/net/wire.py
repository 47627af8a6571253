"""The wire format of the shard data service. Decoding uses no pickle, and verifies checksums and sizes first.

A gRPC call carries messages with a msgpack head:

    magic 2 | version u8 | kind u8 | head bytes u32 | zero u64 | head | xxh3-64

Pushes, pulls and their responses are array messages, which travel in frames (docs/design/rpc.md#frames):

    frame    body bytes u64 | xxh3-64 of the body | array messages
    message  layout number u32 | description bytes u32 | description | numbers | dimensions | arrays

An array message has a kind, string labels, numbers, and groups of named arrays. For example, a push has a label for
each of its partitions, and its group of gradients has an array for each table. A message's *layout* is its kind, its
labels, and the group, name and rank of each array. Only the first message with a layout on a connection has the msgpack
description, and later ones have 0 description bytes. All parts are little-endian and aligned to 8 bytes.
"""

from __future__ import annotations

import struct
from contextlib import contextmanager
from enum import IntEnum
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

import msgpack
import numpy as np
import xxhash

from trilith.base.errors import CorruptFileError, CorruptMessageError, ShapeError
from trilith.ps.block.codec import padded_size, padding_bytes
from trilith.ps.block.fields import FieldReader
from trilith.ps.net.connection import MOST_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    import numpy.typing as npt

MAGIC = b"TN"
VERSION = 1

_PRELUDE = struct.Struct("<2sBBIQ")  # magic, version, kind, head bytes, zero
_CHECKSUM = struct.Struct("<Q")
FRAME = struct.Struct("<QQ")  # body bytes, checksum
_LAYOUT = struct.Struct("<II")  # layout number, description bytes
# The layouts that each end of a connection remembers. A sender that needs more reuses their numbers.
_MOST_LAYOUTS = 64
_MAX_RANK = 32
# An array of this size is sent from its own memory, because a copy would cost more than another system call.
_LARGE_BYTES = 1 << 20
# The padding after an array, by its size modulo 8.
_PADDING = [padding_bytes(size) for size in range(8)]


class MessageKind(IntEnum):
    """The type of a data service message. The numbers are part of the wire format."""

    # Requests.
    PULL = 1
    PUSH = 2
    FENCE = 3
    POSITIONS = 4
    READ = 5
    BASE = 6
    READ_SELECTED = 7
    BASE_SELECTED = 8
    ALIGN = 9
    OPEN = 10
    MEET = 11

    # Responses.
    PULLED = 17
    RECEIPT = 18
    FENCED = 19
    REACHED = 20
    BLOCK = 21
    WINDOW = 22
    OPENED = 23
    ROTATION = 24
    REJECTION = 32


class _ArrayGroup(NamedTuple):
    """The type of a group of named arrays. `title` is for error messages, and a rank of None allows any rank."""

    title: str
    dtype: np.dtype[Any]
    rank: int | None


class _MessageFormat(NamedTuple):
    """The contents of one kind of array message.

    numbers: The struct format of the numbers that every such message has. Each number takes 8 bytes.
    per_label: The struct format of the numbers that follow those, once for each label.
    """

    numbers: str
    per_label: str = ""
    groups: tuple[_ArrayGroup, ...] = ()


_FIDS = _ArrayGroup("fids of table", np.dtype("<u8"), rank=1)
_GRADIENTS = _ArrayGroup("gradients of table", np.dtype("<f4"), rank=2)
_COUNTS = _ArrayGroup("counts of table", np.dtype("<u4"), rank=1)
_PROJECTIONS = _ArrayGroup("projections of table", np.dtype("<f4"), rank=1)
_OCCURRENCES = _ArrayGroup("occurrences of table", np.dtype("<u4"), rank=1)
_ROW_KINDS = _ArrayGroup("row kinds of table", np.dtype("u1"), rank=1)
_ROWS = _ArrayGroup("rows of table", np.dtype("<f4"), rank=2)
_DENSE = _ArrayGroup("dense variable", np.dtype("<f4"), rank=None)

# The encoders in ps.net.messages name the numbers of each kind.
_FORMATS: dict[int, _MessageFormat] = {
    MessageKind.PULL: _MessageFormat("q", groups=(_FIDS,)),
    MessageKind.PUSH: _MessageFormat(
        "6qd6q",
        per_label="2q",  # the first and the end offset in a partition
        # The second _FIDS and _ROWS are the updates of state tables.
        groups=(
            _FIDS,
            _GRADIENTS,
            _COUNTS,
            _PROJECTIONS,
            _DENSE,
            _FIDS,
            _ROWS,
            _OCCURRENCES,
            _ROW_KINDS,
        ),
    ),
    MessageKind.PULLED: _MessageFormat(
        "q",
        per_label="q",  # the offset of the layers in a partition in which they lag
        groups=(_ROWS, _DENSE, _ROW_KINDS),
    ),
    MessageKind.RECEIPT: _MessageFormat("4q"),
    MessageKind.REJECTION: _MessageFormat(""),
}

# A kind, labels, and the group, name and rank of each array.
Description = tuple[int, tuple[str, ...], tuple[tuple[int, str, int], ...]]
# An array message's description, and the buffers that follow it.
Packed = tuple[Description, list[Any]]


class ArrayMessage(NamedTuple):
    """A decoded array message. `groups` has arrays by name, which are views of the frame."""

    kind: int
    labels: tuple[str, ...]
    numbers: tuple[Any, ...]
    groups: list[dict[str, npt.NDArray[Any]]]


def pack_message(
    kind: MessageKind,
    numbers: Sequence[float],
    groups: Sequence[Mapping[str, npt.NDArray[Any]]] = (),
    labels: tuple[str, ...] = (),
) -> Packed:
    """Encode an array message without copying its arrays. Raises ShapeError."""
    form = _FORMATS[kind]
    array_entries = []
    header_values = [*numbers]
    parts: list[Any] = [b""]  # the first part is replaced by the header below
    for group, arrays in enumerate(groups):
        for name, array in arrays.items():
            title, dtype, rank = form.groups[group]
            has_valid_rank = rank is None or rank == array.ndim
            if array.dtype != dtype or not has_valid_rank:
                raise ShapeError(
                    f"{title} {name!r}: got {array.dtype.name}{list(array.shape)}, expected "
                    f"{dtype.name}{'' if rank is None else f' of rank {rank}'}"
                )
            array_entries.append((group, name, array.ndim))
            header_values += array.shape
            parts += np.ascontiguousarray(array), _PADDING[array.nbytes % 8]

    dimension_count = len(header_values) - len(numbers)
    try:
        parts[0] = _header_struct(kind, len(labels), dimension_count).pack(*header_values)
    except struct.error as error:
        raise ShapeError(f"cannot encode a {kind.name.lower()} message ({error})") from error
    return (kind, labels, tuple(array_entries)), parts


@lru_cache(1_024)
def _header_struct(kind: int, labels: int, dimensions: int) -> struct.Struct:
    """Return the struct of a message's numbers and array shapes, given its counts of labels and of dimensions."""
    form = _FORMATS[kind]
    return struct.Struct(f"<{form.numbers}{form.per_label * labels}{dimensions}Q")


def _join_small(buffers: list[Any]) -> list[Any]:
    """Join each run of small buffers into a new bytearray, and keep the large arrays between them as views of bytes.

    The result alternates between the two, and begins and ends with a bytearray, which may be empty.
    """
    pieces: list[Any] = []
    begin = 0
    for position, buffer in enumerate(buffers):
        if type(buffer) is np.ndarray and buffer.nbytes >= _LARGE_BYTES:
            pieces += bytearray().join(buffers[begin:position]), buffer.reshape(-1).view(np.uint8)
            begin = position + 1
    return [*pieces, bytearray().join(buffers[begin:])]


def detach_message(message: Packed) -> Packed:
    """Return a message that no later write to its arrays changes. Large read-only arrays are not copied."""
    description, buffers = message
    pieces = _join_small(buffers)
    # The pieces alternate between new bytearrays and large arrays.
    pieces[1::2] = [array.copy() if array.flags.writeable else array for array in pieces[1::2]]
    return description, pieces


def frame_messages(messages: Iterable[Packed], sent: dict[Description, int]) -> list[Any]:
    """Return the buffers of a frame with these messages. Raises ShapeError.

    sent: The number of each layout that the receiver knows. This function adds the frame's new layouts. It is safe to
        clear, because the receiver replaces a layout whenever its number arrives with a description.
    """
    # The frame's size and checksum are written into this space at the end.
    parts = [bytes(FRAME.size)]
    for description, buffers in messages:
        number = sent.get(description)
        if number is not None:
            parts.append(_LAYOUT.pack(number, 0))  # a known layout needs no description
        else:
            packed = _pack_head(MessageKind(description[0]), description)
            if len(sent) == _MOST_LAYOUTS:
                sent.clear()
            number = sent[description] = len(sent)
            parts += _LAYOUT.pack(number, len(packed)), packed, padding_bytes(len(packed))
        parts += buffers

    pieces = _join_small(parts)
    size = sum(map(len, pieces)) - FRAME.size
    if size > MOST_BYTES:
        sent.clear()  # the receiver will not get this frame's layouts
        raise ShapeError(
            f"a message of {size:,} bytes exceeds the limit of {MOST_BYTES:,}; use smaller batches"
        )

    checksum = xxhash.xxh3_64(memoryview(pieces[0])[FRAME.size :])
    for piece in pieces[1:]:
        checksum.update(piece)
    FRAME.pack_into(pieces[0], 0, size, checksum.intdigest())
    return [piece for piece in pieces if len(piece)]


def read_size_and_checksum(prelude: memoryview) -> tuple[int, int]:
    """Return the size and checksum of a frame's body. Raises CorruptMessageError."""
    size, checksum = FRAME.unpack(prelude)
    if not 0 < size <= MOST_BYTES:
        raise CorruptMessageError(f"a frame declares {size:,} bytes, expected 1 to {MOST_BYTES:,}")
    return size, checksum


def split_messages(
    body: memoryview, checksum: int, layouts: dict[int, MessageLayout]
) -> list[ArrayMessage]:
    """Decode a frame's body, and add new layouts to those of its connection. Raises CorruptMessageError."""
    _verify_checksum(body, checksum)

    messages = []
    offset = 0
    try:
        while offset < len(body):
            number, description_bytes = _LAYOUT.unpack_from(body, offset)
            offset += _LAYOUT.size
            if description_bytes and number < _MOST_LAYOUTS:
                layouts[number] = MessageLayout(
                    _unpack_head(body[offset : offset + description_bytes])
                )
                offset += padded_size(description_bytes)
            if number not in layouts:
                raise CorruptMessageError(f"a message has the unknown layout {number}")
            message, offset = layouts[number].read(body, offset)
            messages.append(message)
    except CorruptFileError as error:
        raise CorruptMessageError(f"invalid message: its {error.fault}") from error
    except (struct.error, TypeError, ValueError, OverflowError) as error:
        raise CorruptMessageError(f"a message does not fit into its frame ({error})") from error

    if offset != len(body):
        raise CorruptMessageError("the last message of a frame is truncated")
    return messages


def is_pull(message: ArrayMessage) -> bool:
    return message.kind == MessageKind.PULL


class MessageLayout:
    """A validated description of array messages, which decodes them without further checks in Python."""

    def __init__(self, description: object) -> None:
        """Validate a Description that msgpack has decoded. Raises CorruptFileError."""
        fields = FieldReader("message", description, "layout", 3)
        self._kind = fields.read_int()
        labels = fields.read_nested("labels")
        form = _FORMATS.get(self._kind)
        if form is None:
            raise fields.corruption_error(f"has the unknown kind {self._kind}")
        self._labels = tuple(labels.read_str() for _ in range(labels.length))
        # These are only templates, which read() copies, so they can be one object.
        self._groups: list[dict[str, npt.NDArray[Any]]] = [{}] * len(form.groups)

        # The header has the kind's 8-byte numbers, and then the dimensions of all arrays.
        numbers_bytes = _header_struct(self._kind, labels.length, dimensions=0).size
        self._number_count = numbers_bytes // 8
        # Each array's group, name and dtype, and the part of the header that holds its shape.
        self._arrays: list[tuple[int, str, np.dtype[Any], slice]] = []
        header_length = self._number_count
        for entry in fields.read_entries("arrays", 3):
            group = entry.read_int(most=len(form.groups) - 1)
            name = entry.read_str()
            _, dtype, group_rank = form.groups[group]
            # An array must have the rank of its group, if the group has one.
            rank = entry.read_int(least=group_rank or 0, most=group_rank or _MAX_RANK)
            self._arrays.append((group, name, dtype, slice(header_length, header_length + rank)))
            header_length += rank

        distinct_arrays = {(group, name) for group, name, _, _ in self._arrays}
        if len(distinct_arrays) < len(self._arrays):
            raise fields.corruption_error("lists an array twice")
        dimension_count = header_length - self._number_count
        self._head = _header_struct(self._kind, labels.length, dimension_count)

    def read(self, body: memoryview, offset: int) -> tuple[ArrayMessage, int]:
        """Return the message at an offset, and its end. struct and NumPy reject sizes that overrun `body`."""
        header = self._head.unpack_from(body, offset)
        offset += self._head.size
        groups = [*map(dict.copy, self._groups)]
        for group, name, dtype, shape_slice in self._arrays:
            groups[group][name] = array = np.ndarray(header[shape_slice], dtype, body, offset)
            offset += (array.nbytes + 7) & -8  # padded_size(), inlined for speed
        return ArrayMessage(self._kind, self._labels, header[: self._number_count], groups), offset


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
