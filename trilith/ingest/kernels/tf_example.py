"""Kernels that split TFRecord files and parse tf.train.Example (https://protobuf.dev/programming-guides/encoding)."""

import numpy as np

from trilith.base.arrays import I64, U8, Int
from trilith.base.jit.decorators import inlined, kernel, with_signature
from trilith.model.kernels.xxh3 import LONGEST, xxh3_of_text
from trilith.ps.kernels.intrinsics import load, load_bytes, store

BYTES, FLOATS, INTS = 1, 2, 3  # the field numbers in a Feature
CHECKSUM, INVALID, SEQUENCE = 1, 2, 3  # the faults of a record
# The tags of the length-delimited fields 1 and 2, and of an unpacked value by its kind.
_FIRST, _SECOND, _UNPACKED = 10, 18, (0, 10, 13, 8)
# The tables for computing CRC-32C eight bytes at a time.
_CRC = np.tile(np.arange(256, dtype=np.uint32), 8)
for _bit in range(64):
    _rest = _CRC[_bit // 8 * 256 :]
    _rest[:] = _rest >> 1 ^ (_rest & 1) * np.uint32(0x82F63B78)


@inlined
def _matches_checksum(data: U8, at: Int, end: Int) -> bool:
    crc = np.int64(0xFFFFFFFF)
    while at + 8 <= end:
        word, crc, at = np.int64(load_bytes(data, at)) ^ crc, np.int64(0), at + 8
        for byte in range(8):
            crc ^= load(_CRC, (7 - byte) * 256 + (word >> 8 * byte & 255))
    for rest in range(at, end):
        crc = crc >> 8 ^ load(_CRC, (crc ^ load(data, rest)) & 255)
    crc ^= 0xFFFFFFFF
    stored = np.int64(load_bytes(data, end - 4)) >> 32
    return not ((crc >> 15 | crc << 17) + 0xA282EAD8 ^ stored) & 0xFFFFFFFF


@kernel
def find_records(data: U8, bounds: I64, faults: U8, count: Int) -> Int:
    """Extend `bounds`, which has `count` records, up to an incomplete one or a bad length. Return the new count."""
    while count < len(faults) and bounds[count] + 16 <= len(data):
        at = bounds[count]
        size = np.int64(load_bytes(data, at))
        if not 0 <= size <= len(data) - at - 16 or not _matches_checksum(data, at, at + 8):
            break
        faults[count] = 0 if _matches_checksum(data, at + 12, at + 12 + size) else CHECKSUM
        count += 1
        bounds[count] = at + 16 + size
    return count


@inlined
def _read_varint(data: U8, at: Int, end: Int) -> tuple[Int, Int]:
    """Return a varint and its end, which is beyond `end` if the varint is invalid."""
    value = np.int64(0)
    for digit in range(min(10, end - at)):
        value |= np.int64(load(data, at + digit) & 127) << 7 * digit
        if load(data, at + digit) < 128:
            return value, at + digit + 1
    return value, end + 1


@inlined
def _read_field(data: U8, at: Int, end: Int) -> tuple[np.int64, Int, Int]:
    """Return a field's one-byte tag and the range of its value. The tag is 0 if the field is truncated."""
    tag = np.int64(load(data, at))
    size, begin = _read_varint(data, at + 1, end)
    if tag & 7 != 2:
        size, begin = (4 if tag & 7 else begin - at - 1), at + 1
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
    cells, sizes: For each column, the position of each record's list, and the total bytes by kind.
    """
    added, mask = 0, len(table) - 1
    for row in range(len(spans)):
        at, stop, end = spans[row, 0], spans[row, 0], spans[row, 1]
        while at < end and not faults[row]:
            if at == stop:  # concatenated examples have several maps
                tag, at, stop = _read_field(data, at, end)
                if tag != _FIRST and (tag != _SECOND or at < stop):
                    faults[row] = SEQUENCE if tag == _SECOND else INVALID
                continue
            tag, begin, at = _read_field(data, at, stop)
            name, name_end, feature, feature_end = _read_entry(data, begin, at)
            kind, first, last = np.int64(_FIRST), feature, feature
            if feature < feature_end:
                kind, first, last = _read_field(data, feature, feature_end)
            if tag != _FIRST or not name or last != feature_end or kind not in (10, 18, 26):
                faults[row] = INVALID
                break
            key = np.int64(0)
            for part in range(name, name_end, LONGEST):
                part_end = min(part + LONGEST, int(name_end))
                key = key >> 1 ^ np.int64(xxh3_of_text(data, part, part_end))
            slot = key & mask
            while table[slot, 1] and table[slot, 0] != key:
                slot = slot + 1 & mask
            if not len(cells) and not table[slot, 1]:
                added += 1
                table[slot, 0], table[slot, 1] = key, added
                table[slot, 2], table[slot, 3] = name, name_end
                if 2 * added > mask:
                    return False
            elif len(cells) and table[slot, 1]:
                cells[table[slot, 1] - 1, row] = feature if first < last else 0
                sizes[table[slot, 1] - 1, kind >> 3] += last - first
    return True


@kernel
def read_values(data: U8, cells: I64, kind: Int, faults: U8, ends: I64, words: I64, out: U8) -> Int:
    """Read a column's lists of one kind, with their offsets in `ends`, and return the bytes written to `out`.

    Floats and strings go to `out`. Integers, or the ends of the strings, go to words[1:].
    """
    count = size = words[0] = ends[0] = np.int64(0)
    for row in range(len(faults)):
        if cells[row] and not faults[row] and data[cells[row]] >> 3 == kind:
            _, at, end = _read_field(data, cells[row], len(data))
            while at < end:
                tag, begin, at = _read_field(data, at, end)
                if tag == _FIRST or tag == _UNPACKED[kind]:
                    while kind == INTS and begin < at:
                        count += 1
                        words[count], begin = _read_varint(data, begin, at)
                    if kind == BYTES or (kind == FLOATS and not (at - begin) & 3):
                        count += 1 if kind == BYTES else (at - begin) >> 2
                        while begin < at:
                            store(out, size, load(data, begin))
                            size, begin = size + 1, begin + 1
                        words[count] = size
                    if begin == at:
                        continue
                faults[row] = INVALID
        ends[row + 1] = count
    return size
