"""Kernels that write serving rows under concurrent readers. Each change is published by one 64-bit store.

The writer copies a row to an unused storage slot, points the row's index entry at that slot, and frees the
old slot. If the writer crashes at any point, it only leaks slots, which readers cannot see. Only one writer
may run at a time.

The index consists of *lines* of PLACES entries (serving.kernels.layout). A *place* is an entry's offset in
`arrays.entries`. An entry is 0 if it was never used, REMOVED, or else holds a version, a *tag* of 16 hash bits, and a
*slot*. header[INDEX] selects the active one of two index areas, whose offset is `area`, and holds its number of `lines`.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import U32, U64, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.intrinsics import copy_words, load, lowest_bit, prefetch_line, store
from trilith.serving.kernels.intrinsics import (
    fence_release,
    match_entries,
    store_release,
)
from trilith.serving.kernels.layout import (
    ANY_PLACE,
    FREE_SLOT,
    GENERATIONS,
    INDEX,
    LINES_BITS,
    LINES_MASK,
    LIVE,
    NEXT_SLOT,
    PLACES,
    REMOVED,
    TAG_BITS,
    USED,
    WRITES,
    RowArrays,
    RowFormat,
    entry_slot,
    hash_fid,
    hash_tag,
    home_line,
    index_offset,
    pack_index_entry,
    slot_fid,
)

# Prefetch distances for index lines and for rows. See sync_cost in benchmarks.staleness.
_AHEAD = 32
_ROW_AHEAD = 16
_WORDS_PER_LINE = 16
_NOTHING = np.uint64(0)
_SHIFT_32 = np.uint64(32)
_LOW_32 = np.uint64(0xFFFF_FFFF)


@inlined
def _prefetch(
    arrays: RowArrays, form: RowFormat, area: Int, lines: Int, fids: U64, ahead: Int
) -> None:
    """Prefetch the index line of fids[ahead], and the row of an ID that is written sooner."""
    if ahead < fids.shape[0]:
        home = home_line(hash_fid(arrays, load(fids, ahead)), lines)
        prefetch_line(arrays.entries, area + home * PLACES)

    # The index line of a nearer ID was prefetched earlier, so its row can be located now.
    ahead -= _AHEAD - _ROW_AHEAD
    if ahead < fids.shape[0]:
        mixed = hash_fid(arrays, load(fids, ahead))
        line = area + home_line(mixed, lines) * PLACES
        hits = match_entries(arrays.entries, line, TAG_BITS, hash_tag(mixed)) & ANY_PLACE
        if hits != 0:
            row = entry_slot(load(arrays.entries, line + lowest_bit(hits))) * form.stride
            # The next row is written to this row's slot, so all of its lines are needed.
            for word in range(0, form.stride - 1, _WORDS_PER_LINE):
                prefetch_line(arrays.words, row + word)
            prefetch_line(arrays.words, row + form.stride - 1)
        else:
            # The ID may have overflowed into the next line.
            prefetch_line(arrays.entries, line + PLACES)


@inlined
def _find_entry(
    arrays: RowArrays, form: RowFormat, area: Int, lines: Int, fid: np.uint64, mixed: np.uint64
) -> Int:
    """Return the position of a feature ID's index entry, or -1 - (insert position) if it has none."""
    tag = hash_tag(mixed)
    line = home_line(mixed, lines)
    free = np.int64(-1)  # the place of the first removed entry, or -1
    for _ in range(lines):
        begin = area + line * PLACES

        # The low PLACES bits mark entries with this tag, and the higher bits mark never-used entries.
        matches = match_entries(arrays.entries, begin, TAG_BITS, tag)
        hits = matches & ANY_PLACE
        while hits != 0:
            place: Int = begin + lowest_bit(hits)
            if slot_fid(arrays, form, entry_slot(load(arrays.entries, place))) == fid:
                return place
            hits &= hits - 1  # clears the lowest bit

        # An insert reuses the first removed entry on the way. The mask ~_NOTHING compares whole entries.
        if free < 0:
            removed = match_entries(arrays.entries, begin, ~_NOTHING, REMOVED) & ANY_PLACE
            if removed != 0:
                free = begin + lowest_bit(removed)

        # A never-used entry ends the search.
        if matches > ANY_PLACE:
            return -1 - (free if free >= 0 else begin + lowest_bit(matches >> PLACES))
        line = line + 1 if line + 1 < lines else 0
    return -1 - free  # reached only if no line has a never-used entry


@inlined
def _allocate_slot(arrays: RowArrays, form: RowFormat) -> Int:
    """Allocate a storage slot that no index entry references.

    A freed slot holds the number of the next free slot in place of its feature ID.
    """
    slot: Int = load(arrays.header, FREE_SLOT)
    if slot == 0:
        slot = load(arrays.header, NEXT_SLOT)
        store(arrays.header, NEXT_SLOT, slot + 1)
    else:
        store(arrays.header, FREE_SLOT, np.int64(slot_fid(arrays, form, slot)))
    return slot


@inlined
def _write_key(arrays: RowArrays, form: RowFormat, slot: Int, key: np.uint64) -> None:
    store(arrays.words, slot * form.stride, np.uint32(key & _LOW_32))
    store(arrays.words, slot * form.stride + 1, np.uint32(key >> _SHIFT_32))


@inlined
def _free_slot(arrays: RowArrays, form: RowFormat, slot: Int) -> None:
    """Put a row's storage slot on the free list, after a memory fence that publishes its removal."""
    fence_release()
    _write_key(arrays, form, slot, np.uint64(load(arrays.header, FREE_SLOT)))
    store(arrays.header, FREE_SLOT, slot)


@inlined
def _next_write_version(arrays: RowArrays) -> Int:
    """Increment the table's write counter, and return the new value as the version of the next index entry."""
    writes: Int = load(arrays.header, WRITES) + 1
    store_release(arrays.header, WRITES, writes)
    return writes


@kernel
def upsert_rows(
    arrays: RowArrays,
    form: RowFormat,
    fids: U64,
    last_seen_s: U32,
    encoded: U32,
    begin: Int,
    most_used: Int,
    capacity_rows: Int,
) -> Int:
    """Insert or update the rows of fids[begin:]. Return len(fids), or the first index that did not fit.

    encoded: Each row's encoded weights, in whole words.
    most_used: The maximum number of used index entries.
    """
    n: Int = fids.shape[0]
    word = load(arrays.header, INDEX)
    lines = word & LINES_MASK
    area = index_offset(arrays, word)
    weight_words = encoded.shape[0] // max(n, 1)

    for i in range(begin, n):
        _prefetch(arrays, form, area, lines, fids, i + _AHEAD)
        fid = load(fids, i)
        mixed = hash_fid(arrays, fid)
        place = _find_entry(arrays, form, area, lines, fid, mixed)
        is_new = place < 0
        if is_new:
            if load(arrays.header, USED) >= most_used or load(arrays.header, LIVE) >= capacity_rows:
                return i
            place = -1 - place  # the insert position

        # Write the row to a slot that no reader can reach.
        old_entry = load(arrays.entries, place)
        slot = _allocate_slot(arrays, form)
        version = _next_write_version(arrays)
        _write_key(arrays, form, slot, fid)
        row_at = slot * form.stride
        if form.seen_at > 0:
            store(arrays.words, row_at + form.seen_at, load(last_seen_s, i))
        copy_words(arrays.words, row_at + form.weights_at, encoded, i * weight_words, weight_words)

        # Publish the row, and only then free the old one.
        store_release(arrays.entries, place, pack_index_entry(version, hash_tag(mixed), slot))
        if is_new:
            store(arrays.header, LIVE, load(arrays.header, LIVE) + 1)
            if old_entry == _NOTHING:
                store(arrays.header, USED, load(arrays.header, USED) + 1)
        else:
            _free_slot(arrays, form, entry_slot(old_entry))
    return n


@kernel
def remove_rows(arrays: RowArrays, form: RowFormat, fids: U64) -> None:
    """Remove the rows of the given feature IDs, ignoring IDs that have no row."""
    word = load(arrays.header, INDEX)
    lines = word & LINES_MASK
    area = index_offset(arrays, word)
    for i in range(fids.shape[0]):
        _prefetch(arrays, form, area, lines, fids, i + _AHEAD)
        fid = load(fids, i)
        place = _find_entry(arrays, form, area, lines, fid, hash_fid(arrays, fid))
        if place >= 0:
            slot = entry_slot(load(arrays.entries, place))
            _next_write_version(arrays)
            store_release(arrays.entries, place, REMOVED)
            _free_slot(arrays, form, slot)
            store(arrays.header, LIVE, load(arrays.header, LIVE) - 1)


@kernel
def rebuild_index(arrays: RowArrays, form: RowFormat, lines: Int) -> None:
    """Rebuild the index with `lines` lines in the spare area, which must be zeroed, and activate it.

    Line numbers increase with the hash, so both areas are accessed sequentially. Removed entries are dropped.
    """
    word = load(arrays.header, INDEX)
    old_lines = word & LINES_MASK
    old_area = index_offset(arrays, word)
    # The generation's lowest bit selects the area, so the next generation uses the other one.
    generation = ((word >> LINES_BITS) + 1) % GENERATIONS
    new_word = generation << LINES_BITS | lines
    area = index_offset(arrays, new_word)

    end = old_area + old_lines * PLACES
    used = np.int64(0)
    for at in range(old_area, end):
        if at + 2 * _AHEAD < end:
            prefetch_line(
                arrays.words, entry_slot(load(arrays.entries, at + 2 * _AHEAD)) * form.stride
            )
        entry = load(arrays.entries, at)
        if entry_slot(entry) == 0:
            continue

        # Copy the entry to the first empty place from its new home line on.
        line = home_line(hash_fid(arrays, slot_fid(arrays, form, entry_slot(entry))), lines)
        while True:
            begin = area + line * PLACES
            # Only the result's higher bits are used, which mark the never-used entries whatever the tag.
            empty = match_entries(arrays.entries, begin, TAG_BITS, TAG_BITS) >> PLACES
            if empty != 0:
                store(arrays.entries, begin + lowest_bit(empty), entry)
                break
            line = line + 1 if line + 1 < lines else 0
        used += 1

    store(arrays.header, USED, used)
    store_release(arrays.header, INDEX, new_word)
