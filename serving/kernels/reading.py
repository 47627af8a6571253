"""Lock-free row reads that see each row either before or after a concurrent write by any process.

A reader copies a row and then rereads its index entry. If the entry is unchanged, the copy is valid, because
writers never modify a row that the index references. Otherwise the reader retries. The entries' version
numbers wrap after 2^16 writes, so the reader also retries if too many writes happen during its read.

Readers write no shared state, so a crashed reader blocks no other process.

The index consists of *lines* of PLACES entries (serving.kernels.layout). A *place* is an entry's offset in
`arrays.entries`. An entry holds a version, a *tag* of 16 hash bits, and the *slot* in which the row is stored. `word` is
header[INDEX], which selects the active one of two index *areas*, and holds its number of lines.
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, U8, U16, U32, U64, Bool, Int
from trilith.base.jit.decorators import BRIEF, gil_kernel, inlined, out_of_line
from trilith.ps.kernels.intrinsics import (
    load,
    lowest_bit,
    prefetch_line,
    release_gil_if,
    restore_gil,
    store,
)
from trilith.serving.kernels.intrinsics import (
    bits_to_float,
    fence_acquire,
    load_acquire,
    match_entries,
)
from trilith.serving.kernels.layout import (
    ANY_PLACE,
    CLOCK_S,
    INDEX,
    LINES_MASK,
    PLACES,
    TAG_BITS,
    WRITES,
    RowArrays,
    RowFormat,
    entry_slot,
    hash_fid,
    hash_tag,
    home_line,
    index_offset,
    slot_fid,
)
from trilith.serving.kernels.row_values import (
    ReadRules,
    decode_row,
    is_row_expired,
    write_initial_weights,
)

# Fids per pipeline group; see ps.kernels.lookup.
GROUP = 32
# The ring buffers hold the three groups in the pipeline, rounded up to a power of two so that _WRAP is a mask.
RING = 4 * GROUP
HOMES = RING + GROUP  # the ring, then the fids of one group that stage 2 has not yet found
_WRAP = RING - 1
_STAGES = 3
# Versions repeat after 2^16 writes. A read that overlaps half as many is repeated.
_MOST_WRITES = 1 << 15
_WORDS_PER_LINE = 16
_NO_ENTRY = np.uint64(0)
# A bit above those of a line's places. It gives lowest_bit() a result even if nothing matches.
_NO_PLACE = 1 << PLACES
_PLACE_MASK = PLACES - 1

# The results of one attempt to read a row.
_READ = 0
_OVERDUE = 1  # the row has expired
_OTHER = 2  # the slot holds another fid
_CHANGED = 3  # the entry changed during the read


@inlined
def _read_slot(
    arrays: RowArrays,
    form: RowFormat,
    rules: ReadRules,
    place: Int,
    entry: np.uint64,
    fid: np.uint64,
    clock_s: Int,
    out: F32,
    at: Int,
) -> Int:
    """Copy the row that `entry` references to out[at:], and return _READ, _OVERDUE, _OTHER or _CHANGED."""
    slot = entry_slot(entry)
    result = _OTHER
    if slot_fid(arrays, form, slot) == fid:
        result = _OVERDUE if is_row_expired(arrays, form, rules, slot, fid, clock_s) else _READ
        decode_row(arrays, form, slot, out, at)
    fence_acquire()
    return result if load_acquire(arrays.entries, place) == entry else _CHANGED


@out_of_line
def _read_row(
    arrays: RowArrays,
    form: RowFormat,
    rules: ReadRules,
    word: Int,
    fid: np.uint64,
    clock_s: Int,
    out: F32,
    at: Int,
) -> bool:
    """Probe for one row and read it, retrying on concurrent changes. Return False if there is no row."""
    mixed = hash_fid(arrays, fid)
    tag = hash_tag(mixed)
    lines = word & LINES_MASK
    area = index_offset(arrays, word)
    line = home_line(mixed, lines)

    for _ in range(lines):
        begin = area + line * PLACES

        # The low PLACES bits mark entries with this tag, and the higher bits mark never-used entries.
        matches = match_entries(arrays.entries, begin, TAG_BITS, tag)
        hits = matches & ANY_PLACE
        while hits != 0:
            place = begin + lowest_bit(hits)
            hits &= hits - 1  # clears the lowest bit

            # Retry until a read of this entry overlaps no change.
            while True:
                writes = load_acquire(arrays.header, WRITES)
                entry = load_acquire(arrays.entries, place)
                if entry & TAG_BITS != tag:
                    break
                result = _read_slot(arrays, form, rules, place, entry, fid, clock_s, out, at)
                if load_acquire(arrays.header, WRITES) - writes >= _MOST_WRITES:
                    continue
                if result == _READ or result == _OVERDUE:
                    return bool(result == _READ)
                if result == _OTHER:
                    break

        # A never-used entry ends the search.
        if matches > ANY_PLACE:
            return False
        line = line + 1 if line + 1 < lines else 0
    return False


@inlined
def _prefetch_row(arrays: RowArrays, form: RowFormat, entry: np.uint64) -> None:
    """Prefetch all cache lines of the row that an entry references."""
    row = entry_slot(entry) * form.stride
    prefetch_line(arrays.words, row)
    for ahead in range(_WORDS_PER_LINE, form.stride, _WORDS_PER_LINE):
        prefetch_line(arrays.words, row + ahead)
    prefetch_line(arrays.words, row + form.stride - 1)


@inlined
def _match_group(
    arrays: RowArrays, form: RowFormat, word: Int, begin: Int, end: Int, homes: I64, entries: U64
) -> None:
    """Find the index entries of a group of feature IDs, and prefetch their rows.

    The group has the positions k in [begin, end) of the two rings, whose meaning changes once an ID's search has ended:

                     homes[k]                   entries[k]
        pending      the next line's offset     the hash tag
        found        the entry's place          the entry, or _NO_ENTRY if it has just changed
        absent       -1                         unused

    All IDs start as pending. homes[RING:] lists the positions of those that still are.
    """
    lines = word & LINES_MASK
    area = index_offset(arrays, word)
    area_end = area + lines * PLACES
    for at in range(end - begin):
        store(homes, RING + at, np.int64(begin + at))
    pending: Int = end - begin

    # Each round probes one line for each pending ID. An ID stays pending if its line is full, which means
    # that the line has neither its tag nor a never-used entry.
    for _ in range(lines):
        still_pending = np.int64(0)
        for at in range(RING, RING + pending):
            k = load(homes, at)
            line = load(homes, k)
            tag = load(entries, k)
            matches = match_entries(arrays.entries, line, TAG_BITS, tag)
            # Avoid branches, because the CPU cannot predict where an entry is.
            is_full = matches == 0
            next_line = line + PLACES
            next_line = area if next_line == area_end else next_line

            # Without a match, this loads an arbitrary entry of the line, which the tag check discards.
            place = line + (lowest_bit(matches | _NO_PLACE) & _PLACE_MASK)
            entry = load_acquire(arrays.entries, place)
            entry = entry if entry & TAG_BITS == tag else _NO_ENTRY
            _prefetch_row(arrays, form, entry)
            prefetch_line(arrays.entries, next_line if is_full else line)

            place = place if matches & ANY_PLACE != 0 else np.int64(-1)
            store(homes, k, next_line if is_full else place)
            store(entries, k, tag if is_full else entry)
            # The next ID overwrites this element of the list, unless the count advances.
            store(homes, RING + still_pending, k)
            still_pending += is_full
        pending = still_pending
        if pending == 0:
            break


@inlined
def _read_all_rows(
    arrays: RowArrays,
    form: RowFormat,
    rules: ReadRules,
    word: Int,
    fids: U64,
    out: F32,
    found: Bool,
    homes: I64,
    entries: U64,
) -> Int:
    """Read all rows through the index that `word` selects, and return the number of misses.

    Groups of IDs pass through three stages, one per step, so that each stage's prefetches have time to arrive.
    `homes` and `entries` are ring buffers between the stages. `writes_before` is the write counter from just
    before the entries of the group in stage 3 were loaded.
    """
    n = fids.shape[0]
    groups = (n + GROUP - 1) // GROUP
    clock_s = load_acquire(arrays.header, CLOCK_S)
    lines = word & LINES_MASK
    area = index_offset(arrays, word)
    missing = np.int64(0)
    writes = writes_before = load_acquire(arrays.header, WRITES)

    for step in range(groups + _STAGES - 1):
        # Stage 1: hash the IDs, and prefetch their index lines.
        if step < groups:
            begin = step * GROUP
            ring_at = begin & _WRAP
            for k in range(min(n - begin, GROUP)):
                mixed = hash_fid(arrays, load(fids, begin + k))
                line = area + home_line(mixed, lines) * PLACES
                store(homes, ring_at + k, line)
                store(entries, ring_at + k, hash_tag(mixed))
                prefetch_line(arrays.entries, line)

        # Stage 2: find the previous group's entries, and prefetch their rows.
        if 1 <= step <= groups:
            begin = (step - 1) * GROUP
            ring_at = begin & _WRAP
            writes_before = writes
            writes = load_acquire(arrays.header, WRITES)
            _match_group(
                arrays, form, word, ring_at, ring_at + min(n - begin, GROUP), homes, entries
            )

        # Stage 3: copy the rows of the group before that. A tag collision or a change needs a full probe.
        if step < _STAGES - 1:
            continue
        begin = (step - 2) * GROUP
        if (
            step > groups
        ):  # stage 2 has not run in this step, so `writes` still belongs to this group
            writes_before = writes
        # This loop runs once, or a second time with a full probe for every ID that has an entry.
        must_probe = False
        while True:
            absent = np.int64(0)
            for i in range(begin, min(n, begin + GROUP)):
                fid = load(fids, i)
                place = load(homes, i & _WRAP)
                entry = load(entries, i & _WRAP)
                out_at = i * form.width
                result: Int = _OVERDUE  # treated as a missing row
                if place >= 0:
                    result = _CHANGED
                    if entry != _NO_ENTRY and not must_probe:
                        result = _read_slot(
                            arrays, form, rules, place, entry, fid, clock_s, out, out_at
                        )
                    if result == _OTHER or result == _CHANGED:
                        has_row = _read_row(arrays, form, rules, word, fid, clock_s, out, out_at)
                        result = _READ if has_row else _OVERDUE
                if i < len(found):
                    found[i] = result == _READ
                if result != _READ:
                    absent += 1
                    write_initial_weights(form, rules, fid, out, out_at)

            # After this many writes, an entry that looks unchanged may have been reused.
            if must_probe or load_acquire(arrays.header, WRITES) - writes_before < _MOST_WRITES:
                break
            must_probe = True
        missing += absent
    return missing


@gil_kernel
def read_rows(
    header: I64,
    index: U64,
    words: U32,
    floats: F32,
    halves: U16,
    octets: U8,
    slot_policy: U8,
    ttl_s: I64,
    admit_slot_policy: U8,
    numbers: I64,
    fids: U64,
    out: F32,
    found: Bool,
    homes: I64,
    entries: U64,
) -> Int:
    """Write each feature ID's weights to `out` (float32[n * width]), and return the number of misses.

    The arguments before `fids` come from table_arguments(). `found` is either empty, or bool[n] and set to whether
    each ID has a row. Scratch: homes, int64[HOMES]; entries, uint64[RING].
    """
    arrays = RowArrays(header, index, words, floats, halves, octets)
    # `numbers` holds the five fields of RowFormat, then init_kind, leading_zeros, and the bits of init_scale and seed.
    form = RowFormat(
        load(numbers, 0), load(numbers, 1), load(numbers, 2), load(numbers, 3), load(numbers, 4)
    )
    rules = ReadRules(
        slot_policy,
        ttl_s,
        admit_slot_policy,
        load(numbers, 5),
        load(numbers, 6),
        bits_to_float(np.uint32(load(numbers, 7))),
        np.uint64(load(numbers, 8)),
    )

    thread = release_gil_if(len(fids) > BRIEF)
    while True:
        word = load_acquire(header, INDEX)
        missing = _read_all_rows(arrays, form, rules, word, fids, out, found, homes, entries)
        fence_acquire()
        # An index area is only cleared and refilled after this word has changed.
        if load_acquire(header, INDEX) == word:
            restore_gil(thread)
            return missing


TableArguments = tuple[I64, U64, U32, F32, U16, U8, U8, I64, U8, I64]


def table_arguments(arrays: RowArrays, form: RowFormat, rules: ReadRules) -> TableArguments:
    """Flatten a table into the first arguments of read_rows(), because named tuples cost numba 4 us per call."""
    of_rules = (
        rules.init_kind,
        rules.leading_zeros,
        np.float32(rules.init_scale).view(np.uint32),
        np.uint64(rules.seed).view(np.int64),
    )
    numbers = np.array([*form, *of_rules], dtype=np.int64)
    return (*arrays, rules.slot_policy, rules.ttl_s, rules.admit_slot_policy, numbers)
