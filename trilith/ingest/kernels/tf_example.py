"""Kernels that split TFRecord files and parse tf.train.Example (https://protobuf.dev/programming-guides/encoding).

A record is: length (8 bytes) | checksum of the length (4) | message | checksum of the message (4). The
messages have these fields:

    Example    1: Features (a SequenceExample also has field 2)
    Features   1: map entry, repeated
    map entry  1: name, 2: Feature
    Feature    1: list of strings, 2: list of floats, or 3: list of integers
    list       1: value, repeated or packed

Each field starts with a tag, which is its number << 3 | its wire type.
"""

import numpy as np

from trilith.base.arrays import I64, U8, Int
from trilith.base.jit.decorators import inlined, kernel, with_signature
from trilith.model.kernels.xxh3 import LONGEST, xxh3_of_text
from trilith.ps.kernels.intrinsics import load, load_bytes, store

BYTES, FLOATS, INTS = 1, 2, 3  # the field numbers in a Feature
CHECKSUM, INVALID, SEQUENCE = 1, 2, 3  # the faults of a record
# The tags of the length-delimited fields 1 to 3.
_FIRST = 10
_SECOND = 18
_THIRD = 26
# The tag of one unpacked value, indexed by kind: field 1 as a string (10), 4 bytes (13) or a varint (8).
_UNPACKED = (0, 10, 13, 8)
# The tables for computing CRC-32C eight bytes at a time (slicing-by-8). Entry 256 * k + b is the CRC of the
# byte b followed by k zero bytes, so table k takes 8 * (k + 1) steps of division by the polynomial.
_CRC = np.tile(np.arange(256, dtype=np.uint32), 8)
for _bit in range(64):
    _rest = _CRC[_bit // 8 * 256 :]
    _rest[:] = _rest >> 1 ^ (_rest & 1) * np.uint32(0x82F63B78)

_CRC_MASK_DELTA = 0xA282EAD8
_HEADER = 12  # the bytes before a message
_FRAMING = 16  # the bytes of the header and of the message's checksum
_WIRE_TYPE_MASK = 7
_LENGTH_DELIMITED = 2
_LONGEST_VARINT = 10

# The fields of a slot in the table of names.
_HASH = 0
_COLUMN = 1  # counts from 1, and is 0 in an empty slot
_NAME_AT = 2
_NAME_END = 3


@inlined
def _matches_checksum(data: U8, at: Int, end: Int) -> bool:
    """Return whether the four bytes after data[at:end] are its masked CRC-32C."""
    crc = np.int64(0xFFFFFFFF)
    while at + 8 <= end:
        word = np.int64(load_bytes(data, at)) ^ crc
        crc = np.int64(0)
        at = at + 8
        for byte in range(8):
            crc ^= load(_CRC, (7 - byte) * 256 + ((word >> (8 * byte)) & 255))
    for rest in range(at, end):
        crc = crc >> 8 ^ load(_CRC, (crc ^ load(data, rest)) & 255)
    crc ^= 0xFFFFFFFF

    # TFRecord masks a CRC by rotating it right by 15 bits and adding a constant.
    # load_bytes() reads 8 bytes, so read the ones that end with the checksum, and keep their high half.
    stored = np.int64(load_bytes(data, end - 4)) >> 32
    return not (((crc >> 15 | crc << 17) + _CRC_MASK_DELTA) ^ stored) & 0xFFFFFFFF


@kernel
def find_records(data: U8, bounds: I64, faults: U8, count: Int) -> Int:
    """Find the records that follow the first `count`, and return the new count.

    Record i is data[bounds[i] : bounds[i + 1]]. faults[i] becomes 0, or CHECKSUM if its message is corrupt. The search
    stops at an incomplete record, at a length with a wrong checksum, or once `faults` is full.
    """
    while count < len(faults) and bounds[count] + _FRAMING <= len(data):
        at = bounds[count]
        size = np.int64(load_bytes(data, at))
        if not 0 <= size <= len(data) - at - _FRAMING or not _matches_checksum(data, at, at + 8):
            break
        faults[count] = (
            0 if _matches_checksum(data, at + _HEADER, at + _HEADER + size) else CHECKSUM
        )
        count += 1
        bounds[count] = at + _FRAMING + size
    return count


@inlined
def _read_varint(data: U8, at: Int, end: Int) -> tuple[Int, Int]:
    """Return a varint and its end, which is beyond `end` if the varint is invalid."""
    value = np.int64(0)
    for digit in range(min(_LONGEST_VARINT, end - at)):
        value |= np.int64(load(data, at + digit) & 127) << 7 * digit
        if load(data, at + digit) < 128:
            return value, at + digit + 1
    return value, end + 1


@inlined
def _read_field(data: U8, at: Int, end: Int) -> tuple[np.int64, Int, Int]:
    """Return a field's one-byte tag and the range of its value. The tag is 0 if the field is truncated."""
    tag = np.int64(load(data, at))
    size, begin = _read_varint(data, at + 1, end)
    if tag & _WIRE_TYPE_MASK != _LENGTH_DELIMITED:
        # The value has no length prefix. It is a float of 4 bytes, or (wire type 0) the varint just read.
        size = 4 if tag & _WIRE_TYPE_MASK else begin - at - 1
        begin = at + 1
    return (tag, begin, begin + size) if 0 <= size <= end - begin else (np.int64(0), end, end)


@inlined
def _read_entry(data: U8, at: Int, end: Int) -> tuple[Int, Int, Int, Int]:
    """Return the ranges of a map entry's name and Feature. The first number is 0 if the entry is invalid."""
    name = name_end = feature = feature_end = np.int64(0)
    while at < end:
        tag, begin, at = _read_field(data, at, end)
        if tag == _FIRST and not name:
            name, name_end = np.int64(begin), np.int64(at)
        elif tag == _SECOND and not feature:
            feature, feature_end = np.int64(begin), np.int64(at)
        else:
            return np.int64(0), end, end, end
    return name, name_end, feature, feature_end


@with_signature(matrices="spans table cells sizes")
@kernel
def find_features(data: U8, spans: I64, faults: U8, table: I64, cells: I64, sizes: I64) -> bool:
    """Locate the features of the records in `spans`, and set their faults. Return False if `table` is half full.

    table: int64[2**k, 4], a hash table of names: hash, column + 1, begin, end. It gains names if `cells` is empty.
        The last two are the range of the name in the data from which it was added.
    cells: cells[column, record] receives the position of the Feature in `data`. It is 0 if the list is empty.
    sizes: sizes[column, kind] is increased by the size of each list, in bytes.
    """
    added = 0
    mask = len(table) - 1
    for row in range(len(spans)):
        at = spans[row, 0]
        map_end = spans[row, 0]
        end = spans[row, 1]
        while at < end and not faults[row]:
            if at == map_end:  # concatenated examples have several maps
                tag, at, map_end = _read_field(data, at, end)
                # Only Features may follow, or the empty field 2 of a SequenceExample without lists.
                if tag != _FIRST and (tag != _SECOND or at < map_end):
                    faults[row] = SEQUENCE if tag == _SECOND else INVALID
                continue

            # Read one map entry. An empty Feature counts as an empty list of strings.
            tag, begin, at = _read_field(data, at, map_end)
            name, name_end, feature, feature_end = _read_entry(data, begin, at)
            list_tag = np.int64(_FIRST)
            list_at = feature
            list_end = feature
            if feature < feature_end:
                list_tag, list_at, list_end = _read_field(data, feature, feature_end)
            if (
                tag != _FIRST
                or not name
                or list_end != feature_end
                or list_tag not in (_FIRST, _SECOND, _THIRD)
            ):
                faults[row] = INVALID
                break

            # Hash the name, and find its slot by linear probing.
            # xxh3_of_text() takes at most LONGEST bytes, so a longer name is hashed in parts.
            name_hash = np.int64(0)
            for part in range(name, name_end, LONGEST):
                part_end = min(part + LONGEST, int(name_end))
                name_hash = name_hash >> 1 ^ np.int64(xxh3_of_text(data, part, part_end))
            slot = name_hash & mask
            while table[slot, _COLUMN] and table[slot, _HASH] != name_hash:
                slot = (slot + 1) & mask

            # Either collect a new name, or record the position and size of a known feature.
            if not len(cells) and not table[slot, _COLUMN]:
                added += 1
                table[slot, _HASH], table[slot, _COLUMN] = name_hash, added
                table[slot, _NAME_AT], table[slot, _NAME_END] = name, name_end
                if 2 * added > mask:
                    return False
            elif len(cells) and table[slot, _COLUMN]:
                cells[table[slot, _COLUMN] - 1, row] = feature if list_at < list_end else 0
                sizes[table[slot, _COLUMN] - 1, list_tag >> 3] += list_end - list_at
    return True


@kernel
def read_values(data: U8, cells: I64, kind: Int, faults: U8, ends: I64, words: I64, out: U8) -> Int:
    """Read a column's lists of one kind, with their offsets in `ends`, and return the bytes written to `out`.

    Floats and strings go to `out`. Integers, or the ends of the strings, go to words[1:]. ends[r + 1] is the number
    of values up to and including record r. A record with a malformed list gets the fault INVALID.

    cells: The column's row of the `cells` of find_features().
    """
    count = size = words[0] = ends[0] = np.int64(0)
    for row in range(len(faults)):
        if cells[row] and not faults[row] and data[cells[row]] >> 3 == kind:
            _, at, end = _read_field(data, cells[row], len(data))
            while at < end:
                tag, begin, at = _read_field(data, at, end)
                if tag == _FIRST or tag == _UNPACKED[kind]:
                    # Consume data[begin:at], which holds varints, one string, or floats of 4 bytes each.
                    while kind == INTS and begin < at:
                        count += 1
                        words[count], begin = _read_varint(data, begin, at)
                    # `& 3` and `>> 2` are the remainder and the quotient of a division by the size of a float.
                    if kind == BYTES or (kind == FLOATS and not (at - begin) & 3):
                        count += 1 if kind == BYTES else (at - begin) >> 2
                        while begin < at:
                            store(out, size, load(data, begin))
                            size = size + 1
                            begin = begin + 1
                        words[count] = size

                    # The field is valid only if its values fill it exactly.
                    if begin == at:
                        continue
                faults[row] = INVALID
        ends[row + 1] = count
    return size
