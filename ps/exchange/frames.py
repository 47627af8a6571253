"""Write and read one frame, which carries several messages to or from a shard (docs/design/rpc.md#frames).

    prelude      frame bytes u64 | xxh3-64 of the rest | description bytes u64
    description  msgpack: each message's kind and labels, and each section's key, width and array names
    numbers      those of every message, and then the number of rows of every section
    rows         the arrays of every section
    dense        absent, or: head bytes u64 | msgpack: each variable's message, name and shape | the variables

A *section* is one table's part of a message. Its arrays have one row for each feature ID. A job uses few descriptions,
so each is validated once, as a Layout. All parts are little-endian, and are padded to 8 bytes.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

import msgpack
import numpy as np
from xxhash import xxh3_64, xxh3_64_intdigest

from trilith.base.errors import CorruptMessageError, ShapeError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    import numpy.typing as npt

    from trilith.base.arrays import F32

type Array = npt.NDArray[Any]
# A table's key, the width of its matrix, and its arrays by name. A plain tuple is created ten times as fast as a named one.
type Section = tuple[str, int, Mapping[str, Array]]
# The buffers of a frame, in order. Each is a bytearray, a memoryview of bytes, or a large uint8 array.
type Pieces = list[Any]
type Description = tuple[Any, ...]

# The size limit of a frame, enough for the rows of several million feature IDs.
MOST_BYTES = 1 << 30
PRELUDE = struct.Struct("<3Q")
_SEAL = struct.Struct("<2Q")  # the frame's size and checksum
_LENGTH = struct.Struct("<Q")
# An array of this size is sent from its own memory, because a copy would cost more than another system call.
_LARGE_BYTES = 1 << 20
# The padding after an array, by its size modulo 8.
_PADDING = [bytes(-size % 8) for size in range(8)]
# The descriptions to remember. Each worker adds a few, because they name its partitions.
_MOST_LAYOUTS = 4_096
_FLOAT32 = np.dtype("<f4")

# The type of each array that a section can have. The two in MATRICES have the section's width.
DTYPES: dict[str, np.dtype[Any]] = {
    "fids": np.dtype("<u8"),
    "rows": _FLOAT32,
    "grads": _FLOAT32,
    "counts": np.dtype("<u4"),
    "projections": _FLOAT32,
    "occurrences": np.dtype("<u4"),
    "row_kinds": np.dtype("u1"),
}
MATRICES = ("rows", "grads")


class Kind(IntEnum):
    """The type of a message. The numbers are part of the wire format."""

    PULL = 1
    PUSH = 2
    REPORT = 3
    LOOP_READ = 4
    LOOP_STEP = 5

    PULLED = 17
    RECEIPT = 18
    WINDOW = 19
    REJECTION = 32


# The struct format of each kind's numbers, and of those that follow once for each label. ps.exchange.messages names them.
_FORMATS: dict[int, tuple[str, str]] = {
    Kind.PULL: ("q", ""),
    Kind.PUSH: ("9q2d", "2q"),
    Kind.REPORT: ("42qd", ""),
    Kind.LOOP_READ: ("3q", ""),
    Kind.LOOP_STEP: ("5q", "q8d"),
    Kind.PULLED: ("q", "q"),
    Kind.RECEIPT: ("4q", ""),
    Kind.WINDOW: ("5q", ""),
    Kind.REJECTION: ("", ""),
}


class Message(NamedTuple):
    """A request or a response. The arrays of a received message are views of its frame."""

    kind: int
    numbers: Sequence[Any]
    labels: tuple[str, ...] = ()
    sections: Sequence[Section] = ()
    dense: Mapping[str, F32] = {}


class ArrayLayout(NamedTuple):
    """One array of a section. `row_shape` is empty for a vector."""

    name: str
    dtype: np.dtype[Any]
    row_shape: tuple[int, ...]
    row_bytes: int


class SectionLayout(NamedTuple):
    """A section without its rows."""

    key: str
    width: int
    arrays: tuple[ArrayLayout, ...]


class MessageLayout(NamedTuple):
    """A message without its values. `numbers` is its part of the frame's numbers."""

    kind: int
    labels: tuple[str, ...]
    numbers: slice
    sections: tuple[SectionLayout, ...]


class Layout:
    """A validated description. `prefix` has the bytes before the numbers, without the frame's size and checksum."""

    def __init__(self, packed: bytes) -> None:
        """Validate a packed description. Raises CorruptMessageError."""
        self.messages: list[MessageLayout] = []
        formats = ["<"]
        begin = 0
        for entry in _unpack_entries(packed):
            match entry:
                case (int(kind), tuple(labels), tuple(sections)) if kind in _FORMATS:
                    fixed, per_label = _FORMATS[kind]
                case _:
                    raise CorruptMessageError("a frame describes an unknown kind of message")
            if not all(isinstance(label, str) for label in labels):
                raise CorruptMessageError("a message has a label that is not a string")

            formats.append(fixed + per_label * len(labels))
            end = begin + struct.calcsize(formats[-1]) // 8
            layouts = tuple(map(_section_layout, sections))
            _check_distinct(layouts)
            self.messages.append(MessageLayout(kind, labels, slice(begin, end), layouts))
            begin = end
        if not self.messages:
            raise CorruptMessageError("a frame has no messages")

        self.sections = [section for message in self.messages for section in message.sections]
        self.first_count = begin
        self.numbers = struct.Struct("".join(formats) + f"{len(self.sections)}Q")
        self.prefix = PRELUDE.pack(0, 0, len(packed)) + packed + _PADDING[len(packed) % 8]
        self.rows_at = len(self.prefix) + self.numbers.size

    def pack_numbers(self, numbers: Sequence[Any]) -> bytes:
        """Return the bytes of all messages' numbers and the sections' counts. Raises ShapeError."""
        try:
            return self.numbers.pack(*numbers)
        except struct.error as error:
            raise ShapeError(f"cannot encode the numbers of a message ({error})") from error


def _section_layout(entry: object) -> SectionLayout:
    match entry:
        case (str(key), int(width), tuple(names)) if 0 <= width <= MOST_BYTES:
            pass
        case _:
            raise CorruptMessageError("a frame describes an invalid section")

    arrays = []
    for name in names:
        if not isinstance(name, str) or name not in DTYPES:
            raise CorruptMessageError(f"table {key!r:.80} has an unknown array")
        dtype = DTYPES[name]
        if name in MATRICES:
            arrays.append(ArrayLayout(name, dtype, (width,), width * dtype.itemsize))
        else:
            arrays.append(ArrayLayout(name, dtype, (), dtype.itemsize))
    return SectionLayout(key, width, tuple(arrays))


def _check_distinct(sections: Sequence[SectionLayout]) -> None:
    """Raise CorruptMessageError if decoding a message would replace one of its arrays with another."""
    seen = set()
    for key, _, arrays in sections:
        names = {array.name for array in arrays}
        # A push may have both gradients and a state update for one table.
        identity = key, "grads" in names
        if identity in seen or len(names) < len(arrays):
            raise CorruptMessageError(f"a message lists an array of table {key!r:.80} twice")
        seen.add(identity)


def _unpack_entries(packed: bytes | memoryview) -> tuple[Any, ...]:
    try:
        entries = msgpack.unpackb(packed, use_list=False)
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise CorruptMessageError(f"a frame has invalid msgpack ({error})") from error
    if type(entries) is not tuple:
        raise CorruptMessageError("a frame has msgpack that is not a list")
    return entries


_parse_layout = lru_cache(_MOST_LAYOUTS)(Layout)


@lru_cache(_MOST_LAYOUTS)
def _described_layout(description: Description) -> Layout:
    try:
        return Layout(msgpack.packb(description))
    except ValueError as error:  # such as a lone surrogate in a name
        raise ShapeError(f"cannot encode the names of a message ({error})") from error


def layout_of(messages: Sequence[Message]) -> Layout:
    """Return the layout of a frame with these messages. Raises ShapeError."""
    description = []
    for kind, _, labels, sections, _ in messages:
        names = [(key, width, tuple(arrays)) for key, width, arrays in sections]
        description.append((kind, labels, tuple(names)))
    return _described_layout(tuple(description))


def write_frame(messages: Sequence[Message]) -> Pieces:
    """Return the frame of messages whose arrays have the right types. Large arrays are not copied. Raises ShapeError."""
    layout = layout_of(messages)
    numbers: list[Any] = []
    counts = []
    parts: list[Any] = [layout.prefix, None]
    dense = []
    for message in messages:
        numbers += message.numbers
        dense.append(message.dense)
        for _, _, arrays in message.sections:
            for array in arrays.values():
                parts += np.ascontiguousarray(array), _PADDING[array.nbytes % 8]
            counts.append(len(array))

    parts[1] = layout.pack_numbers(numbers + counts)
    if any(dense):
        parts += dense_parts(dense)
    return seal(join_small_parts(parts))


def dense_parts(dense: Sequence[Mapping[str, F32]]) -> list[Any]:
    """Return the buffers of a frame's last part, given the float32 variables of each message."""
    entries = []
    parts: list[Any] = []
    for message, variables in enumerate(dense):
        for name, array in variables.items():
            entries.append((message, name, array.shape))
            parts += np.ascontiguousarray(array), _PADDING[array.nbytes % 8]
    head = msgpack.packb(entries)
    return [_LENGTH.pack(len(head)), head, _PADDING[len(head) % 8], *parts]


def join_small_parts(parts: list[Any]) -> Pieces:
    """Join each run of small buffers into a new bytearray, and keep the large arrays between them as views of bytes."""
    pieces: Pieces = []
    begin = 0
    for position, part in enumerate(parts):
        if type(part) is np.ndarray and part.nbytes >= _LARGE_BYTES:
            pieces += bytearray().join(parts[begin:position]), part.reshape(-1).view(np.uint8)
            begin = position + 1
    pieces.append(bytearray().join(parts[begin:]))
    return pieces


def seal(pieces: Pieces) -> Pieces:
    """Write a frame's size and checksum into its first piece, and return the pieces. Raises ShapeError."""
    first = memoryview(pieces[0])
    if len(pieces) == 1:
        size = len(first)
        checksum = xxh3_64_intdigest(first[_SEAL.size :])
    else:
        size = sum(map(len, pieces))
        hashing = xxh3_64(first[_SEAL.size :])
        for piece in pieces[1:]:
            hashing.update(piece)
        checksum = hashing.intdigest()

    if size > MOST_BYTES:
        raise ShapeError(
            f"a message of {size:,} bytes exceeds the limit of {MOST_BYTES:,}; use smaller batches"
        )
    _SEAL.pack_into(first, 0, size, checksum)
    return pieces


def declared_size(start: memoryview) -> int:
    """Return the size of the frame that begins with this prelude. Raises CorruptMessageError."""
    size: int = _LENGTH.unpack_from(start)[0]
    if not PRELUDE.size < size <= MOST_BYTES:
        raise CorruptMessageError(
            f"a frame declares {size:,} bytes, expected {PRELUDE.size + 1} to {MOST_BYTES:,}"
        )
    return size


class Frame:
    """A received frame with a valid checksum and layout. `numbers` ends with the number of rows of each section."""

    __slots__ = ("data", "layout", "numbers")

    def __init__(self, data: memoryview) -> None:
        """Verify the bytes of a frame, which must be aligned to 8. Raises CorruptMessageError."""
        try:
            size, checksum, description_bytes = PRELUDE.unpack_from(data)
            if size != len(data) or checksum != xxh3_64_intdigest(data[_SEAL.size :]):
                raise CorruptMessageError(f"a frame of {len(data)} bytes has a wrong checksum")
            layout = _parse_layout(bytes(data[PRELUDE.size : PRELUDE.size + description_bytes]))
            self.numbers = layout.numbers.unpack_from(data, len(layout.prefix))
        except struct.error as error:
            raise CorruptMessageError(f"a frame is truncated ({error})") from error
        self.data = data
        self.layout = layout

    def messages(self) -> list[Message]:
        """Return the frame's messages. NumPy rejects arrays that overrun the frame. Raises CorruptMessageError."""
        data = self.data
        numbers = self.numbers
        counts = iter(numbers[self.layout.first_count :])
        offset = self.layout.rows_at

        messages = []
        try:
            for kind, labels, own_numbers, section_layouts in self.layout.messages:
                sections: list[Section] = []
                for key, width, array_layouts in section_layouts:
                    count = next(counts)
                    arrays: dict[str, Array] = {}
                    for name, dtype, row_shape, row_bytes in array_layouts:
                        arrays[name] = np.ndarray((count, *row_shape), dtype, data, offset)
                        offset += (count * row_bytes + 7) & -8
                    sections.append((key, width, arrays))
                messages.append(Message(kind, numbers[own_numbers], labels, sections, {}))
        except (TypeError, ValueError, OverflowError) as error:
            raise CorruptMessageError(f"a message does not fit its frame ({error})") from error

        if offset != len(data):
            self.read_dense(offset, [message.dense for message in messages])
        return messages

    def read_dense(self, offset: int, targets: Sequence[Any]) -> None:
        """Add the variables that begin at `offset` to each message's dict in `targets`. Raises CorruptMessageError."""
        data = self.data
        try:
            [head_bytes] = _LENGTH.unpack_from(data, offset)
            offset += _LENGTH.size
            entries = _unpack_entries(data[offset : offset + head_bytes])
            offset += (head_bytes + 7) & -8
            for message, name, shape in entries:
                if type(name) is not str:
                    raise CorruptMessageError("the name of a dense variable is not a string")
                array = targets[message][name] = np.ndarray(shape, _FLOAT32, data, offset)
                offset += (array.nbytes + 7) & -8
        except (struct.error, TypeError, ValueError, OverflowError, IndexError) as error:
            raise CorruptMessageError(f"a variable does not fit its frame ({error})") from error

        if offset != len(data):
            raise CorruptMessageError("a frame does not end with its last array")
