"""Admission policies, which decide when a new feature ID gets an embedding.

The count sketch is an array of 64-byte *lines*, and each ID hashes to one line. A line holds the number of the
*period* in which it was last written (int64, or 0 if never), then the counters of that period, then those of the
period before. Counters have 8 bits, or 16 if the sketch is *wide*. Only the current and the previous period count.

The sketch's *clock* is an int64 array of its settings and state, indexed by the constants of ps.kernels.sketch. A
period ends after half a window of event time, or when its count of distinct IDs (KEYS) reaches KEY_LIMIT.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

import numpy as np

from trilith.base.errors import CorruptBlockError, ShapeError, SpecError
from trilith.ps.block.block import FilterDelta
from trilith.ps.kernels import admit, sketch

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F64, I64, U8, U16, U32, U64

_SLOTS = 1 << 16
_SLOT_BITS = 48
_WORD_BITS = 64
# Two count sketches are compared in chunks of this many 64-byte lines, which is 1 MiB of each.
_COMPARED_LINES = 1 << 14
# Each 64-byte line of the count sketch starts with the number of the time period in which it was last written.
_HEADER_BYTES = 8
_MAX_POLICIES = 255  # a policy's number is a uint8, and 0 is reserved for ADMIT_ALL
_MAX_REMEMBERED_FIDS = 1 << 33  # the sketch has at most 2**32 lines, each for two IDs
# Without a configured size, the sketch starts with space for this many IDs, and may grow to the limit below.
_FIRST_REMEMBERED_FIDS = 1 << 17
DEFAULT_REMEMBERED_FIDS = 1 << 20
# The sketch doubles only after the table has rejected this many occurrences for each ID of the new capacity.
_REJECTED_PER_FID = 4
# The entries of the sketch's clock that a FilterDelta carries. The others follow from the settings.
_SAVED_CLOCK_ENTRIES = (sketch.PERIOD, sketch.KEYS, sketch.PERIOD_START_S, sketch.NOW_S)


@dataclass(frozen=True, slots=True)
class AdmitAll:
    """The policy that gives every feature ID an embedding at its first occurrence."""


@dataclass(frozen=True, slots=True)
class AdmitAfter:
    """The policy that admits a feature ID after this many recent occurrences (see ps.kernels.sketch)."""

    occurrences: int

    def __post_init__(self) -> None:
        if not 1 <= self.occurrences <= sketch.WIDE_CEILING:
            raise SpecError(
                f"the admission threshold {self.occurrences!r} is out of range; set occurrences between "
                f"1 and {sketch.WIDE_CEILING:,}"
            )


@dataclass(frozen=True, slots=True)
class AdmitWithProbability:
    """The policy that admits a feature ID with this probability per occurrence (McMahan et al. 2013, 3.1)."""

    probability: float

    def __post_init__(self) -> None:
        # A random draw has 53 bits, so a smaller probability would never admit an ID.
        if not 2.0**-53 <= self.probability <= 1.0:
            raise SpecError(
                f"the admission probability {self.probability!r} is out of range; set it above 0 and at "
                "most 1"
            )


Admission = AdmitAll | AdmitAfter | AdmitWithProbability

FilterArrays = tuple["U8", "F64", "U8", "U16", "I64", "I64", "U64"]


class AdmissionFilter:
    """The admission policies of one table, with a sketch that counts recent occurrences of feature IDs.

    The kernel ps.kernels.admit.observe_and_admit updates the arrays, which are part of the shard's state.

    slots: The policy for each slot number. Other slots admit every ID.
    remembered_fids: The number of distinct IDs that the sketch counts before older counts expire. It is rounded up
        to a power of two, and each ID takes 32 bytes. With None, the sketch starts small and grows as the table
        rejects more IDs; see grow().
    window_s: Occurrences expire after 0.5 to 1 times this much event time. None sets no time limit.
    """

    def __init__(
        self,
        slots: Mapping[int, Admission],
        *,
        seed: int = 0,
        remembered_fids: int | None = None,
        window_s: int | None = None,
    ) -> None:
        if remembered_fids is not None and not 1 <= remembered_fids <= _MAX_REMEMBERED_FIDS:
            raise SpecError(
                f"remembered_fids is {remembered_fids!r}; set it between 1 and "
                f"{_MAX_REMEMBERED_FIDS:,}"
            )
        if window_s is not None and window_s < 2:
            raise SpecError(
                f"window_s is {window_s!r}; set it to at least 2 seconds, or leave it out"
            )

        self._half_window_s = None if window_s is None else window_s // 2
        self._slot_policy, self._policies = _policy_arrays(slots)
        # Whether any slot may reject an ID.
        self.has_policies = bool(self._slot_policy.any())
        thresholds = [p.occurrences for p in slots.values() if isinstance(p, AdmitAfter)]
        self._needs_counts = any(n > 1 for n in thresholds)
        self._can_grow = self._needs_counts and remembered_fids is None

        lines = 1  # a filter that counts nothing keeps one unused line
        max_fids = remembered_fids or DEFAULT_REMEMBERED_FIDS
        while self._needs_counts and lines * sketch.KEYS_PER_LINE < max_fids:
            lines *= 2
        # Address space is reserved for the largest size, so that growth moves nothing.
        self._max_lines = lines
        self._cells = _aligned_zeros(lines * sketch.LINE_BYTES)
        # One bit per line, which is set if the line has changed since the last take_delta().
        self._dirty_lines: U64 = np.zeros(-(-lines // _WORD_BITS), dtype=np.uint64)

        self._clock = np.zeros(sketch.CLOCK_WIDTH, dtype=np.int64)
        self._clock[sketch.PERIOD] = 1
        self._set_line_count(
            _FIRST_REMEMBERED_FIDS // sketch.KEYS_PER_LINE if self._can_grow else lines
        )
        self._clock[sketch.WIDE] = any(n > sketch.NARROW_CEILING for n in thresholds)
        self._clock.view(np.uint64)[sketch.SEED] = seed & (2**64 - 1)  # it may not fit an int64

    @property
    def kernel_arrays(self) -> FilterArrays:
        """The filter's arrays, in the order in which the kernel observe_and_admit() takes them.

        They are each slot's policy number, the policies, the sketch viewed as uint8, uint16 and int64, its clock, and
        its dirty bits.
        """
        return (
            self._slot_policy,
            self._policies,
            self._cells,
            self._cells.view(np.uint16),
            self._cells.view(np.int64),
            self._clock,
            self._dirty_lines,
        )

    @property
    def allocated_bytes(self) -> int:
        """The size of the part of the sketch that is in use."""
        return self._line_count * sketch.LINE_BYTES

    def grow(self, rejected: int) -> None:
        """Double the sketch's size if it is half full and the table has rejected enough occurrences of new IDs.

        Called once per push. Growth keeps all counts. A sketch with a configured size never grows.

        rejected: The number of occurrences that the table has rejected so far.
        """
        if not self._can_grow:
            return
        lines = self._line_count
        capacity = self._clock.item(sketch.KEY_LIMIT)
        doubled_capacity = 2 * capacity
        is_half_full = 2 * self._clock.item(sketch.KEYS) >= capacity
        has_rejected_enough = rejected >= _REJECTED_PER_FID * doubled_capacity
        if is_half_full and has_rejected_enough and lines < self._max_lines:
            self._set_line_count(2 * lines)
            # Each ID now hashes either to its old line or to the same line of the new half, so copy the counts there.
            self._cells_by_line[lines:] = self._cells_by_line[:lines]
            self._clock[sketch.KEYS] *= 2  # the copies occupy as much space as the originals
            self.mark_all_changed()

    def advance_clock(self, now_s: int) -> None:
        """Advance the filter's event time. Called once per push; earlier times are ignored."""
        clock = self._clock
        if now_s <= clock.item(sketch.NOW_S):
            return
        is_first_time = clock[sketch.NOW_S] == 0
        clock[sketch.NOW_S] = now_s
        if is_first_time:
            clock[sketch.PERIOD_START_S] = now_s

        # A period lasts half a window, and the sketch keeps the counts of the last two periods.
        if self._half_window_s is None:
            return
        elapsed_periods = (now_s - int(clock[sketch.PERIOD_START_S])) // self._half_window_s
        if elapsed_periods > 0:
            clock[sketch.PERIOD] += elapsed_periods
            clock[sketch.KEYS] = 0
            clock[sketch.PERIOD_START_S] += elapsed_periods * self._half_window_s

    def estimate_count(self, fid: int) -> int | None:
        """Estimate the recent occurrences of a feature ID that has no embedding yet. It may overcount slightly.

        Return None if the feature's admission policy does not count occurrences.
        """
        policy_number = int(self._slot_policy[fid >> _SLOT_BITS])
        kind = self._policies[2 * policy_number]  # each policy is a (kind, parameter) pair
        if kind != admit.ADMIT_AFTER:
            return None
        _, _, cells, wide_cells, periods, clock, _ = self.kernel_arrays
        return int(sketch.sketch_count(np.uint64(fid), cells, wide_cells, periods, clock))

    def take_delta(self) -> FilterDelta | None:
        """Return the parts of the count sketch changed since the last call, or None if nothing is counted."""
        if not self._needs_counts:
            return None
        lines = self._changed_lines()
        self._dirty_lines[:] = 0
        return self._export_lines(lines)

    def export(self) -> FilterDelta | None:
        """Return a copy of the sketch's unexpired counts, without affecting change tracking."""
        if not self._needs_counts:
            return None
        periods = self._line_periods
        is_unexpired = (periods > 0) & (periods >= self._clock[sketch.PERIOD] - 1)
        return self._export_lines(np.flatnonzero(is_unexpired))

    def apply(self, delta: FilterDelta, *, replace: bool) -> None:
        """Copy another filter's counts and clock into this filter, without marking them as changed.

        If this filter has no configured size, it takes the other filter's size. If none of its policies counts
        occurrences, it ignores the delta.

        replace: Whether `delta` is a full export, so that all counts outside it must be cleared.

        Raises SpecError if the configurations differ, and ShapeError or CorruptBlockError if the delta is malformed.
        The filter is unchanged after an error.
        """
        self.check(delta)
        if not self._needs_counts:
            return
        if replace or delta.total_lines != self._line_count:
            # Clear only the lines in use, to avoid committing untouched memory pages.
            self._cells_by_line[np.flatnonzero(self._line_periods)] = 0
            self._dirty_lines[:] = 0
            self._set_line_count(delta.total_lines)
        self._cells_by_line[delta.lines] = delta.cells
        self._clock[list(_SAVED_CLOCK_ENTRIES)] = (
            delta.period,
            delta.keys,
            delta.period_start_s,
            delta.now_s,
        )

    def merge(self, delta: FilterDelta) -> None:
        """Merge another filter's exported counts into this filter, for resharding.

        Each count becomes the larger of the two, and the later clock is kept. The counts are not marked as
        changed. Raises the same errors as apply().
        """
        self.check(delta)
        if not self._needs_counts:
            return
        self._check_size(delta, self._line_count)

        clock = self._clock
        # Each filter numbers its own periods. Align the two current periods at the higher number, so that every count
        # keeps its age.
        period = max(int(clock[sketch.PERIOD]), delta.period)
        in_use = np.flatnonzero(self._line_periods)
        self._line_periods[in_use] += period - clock[sketch.PERIOD]

        cell = np.uint16 if clock[sketch.WIDE] else np.uint8
        theirs = _recent_period_counts(delta.cells, delta.period, cell)
        ours = _recent_period_counts(self._cells_by_line[delta.lines], period, cell)
        merged = np.empty_like(delta.cells)
        merged[:, :_HEADER_BYTES].view(np.int64)[:] = period
        merged[:, _HEADER_BYTES:] = np.maximum(theirs, ours).view(np.uint8)
        self._cells_by_line[delta.lines] = merged

        clock[list(_SAVED_CLOCK_ENTRIES)] = (
            period,
            max(int(clock[sketch.KEYS]), delta.keys),
            max(int(clock[sketch.PERIOD_START_S]), delta.period_start_s),
            max(int(clock[sketch.NOW_S]), delta.now_s),
        )

    def mark_all_changed(self) -> None:
        """Mark the whole sketch as changed, so that the next take_delta() returns all of it."""
        full_words, remaining_bits = divmod(self._line_count, _WORD_BITS)
        self._dirty_lines[:full_words] = np.uint64(2**64 - 1)
        if remaining_bits:
            self._dirty_lines[full_words] = np.uint64((1 << remaining_bits) - 1)

    def mark_differences(self, other: AdmissionFilter) -> None:
        """Mark the parts of the count sketch that differ from `other`, so that the next take_delta() returns them.

        Identical parts are marked too if only `other` has expired them. If the configurations differ, all are marked.
        """
        has_same_cell_width = self._clock[sketch.WIDE] == other._clock[sketch.WIDE]
        if self._line_count != other._line_count or not has_same_cell_width:
            self.mark_all_changed()
            return

        # Find the oldest unexpired period of each filter. Period 0 marks a line that was never written.
        oldest = max(self._clock[sketch.PERIOD] - 1, 1)
        other_oldest = other._clock[sketch.PERIOD] - 1
        for begin in range(0, self._line_count, _COMPARED_LINES):
            part = slice(begin, min(begin + _COMPARED_LINES, self._line_count))
            cells = self._cells_by_line[part].view(np.uint64)
            other_cells = other._cells_by_line[part].view(np.uint64)
            differ = (cells != other_cells).any(axis=1)
            is_unexpired_here = self._line_periods[part] >= oldest
            is_expired_there = other._line_periods[part] < other_oldest
            differ |= is_unexpired_here & is_expired_there

            octets = np.packbits(differ, bitorder="little")
            # Pad the bits to whole 64-bit words. Only the last chunk can need this.
            octets = np.pad(octets, (0, -octets.size % (_WORD_BITS // 8)))
            words = octets.view(np.uint64)
            first = begin // _WORD_BITS
            self._dirty_lines[first : first + words.size] |= words

    def rewind_to(self, earlier: AdmissionFilter) -> None:
        """Copy the counts and clock of a filter with the same settings, and mark the counts that change.

        The differing lines are also marked as changed in `earlier`.
        """
        earlier.mark_differences(self)
        self.apply(earlier._export_lines(earlier._changed_lines()), replace=False)
        self._dirty_lines |= earlier._dirty_lines

    def check(self, delta: FilterDelta) -> None:
        """Validate counts exported by another admission filter. Raises the same errors as apply()."""
        n = delta.lines.size
        if delta.lines.dtype != np.uint32 or delta.lines.shape != (n,):
            raise ShapeError(
                "lines of an admission filter must be uint32[n], not "
                f"{delta.lines.dtype}{list(delta.lines.shape)}"
            )
        if delta.cells.dtype != np.uint8 or delta.cells.shape != (n, sketch.LINE_BYTES):
            raise ShapeError(
                f"{n} lines of an admission filter must be uint8[{n}, {sketch.LINE_BYTES}], not "
                f"{delta.cells.dtype}{list(delta.cells.shape)}"
            )

        is_beyond_end = n > 0 and int(delta.lines[-1]) >= delta.total_lines
        is_increasing = (np.diff(delta.lines.astype(np.int64)) > 0).all()
        if is_beyond_end or not is_increasing:
            raise CorruptBlockError(
                "the line numbers of an admission filter must be increasing and below "
                f"{delta.total_lines:,}"
            )

        periods = delta.cells[:, :_HEADER_BYTES].copy().view(np.int64)
        has_invalid_period = (periods < 0).any() or (periods > delta.period).any()
        if delta.period < 1 or delta.keys < 0 or has_invalid_period:
            raise CorruptBlockError(
                f"an admission filter in period {delta.period} is corrupt: it contains an invalid "
                "period or count"
            )

        if not self._needs_counts:
            return
        # A growing sketch can adopt any power of two up to its largest size.
        is_power_of_two = delta.total_lines.bit_count() == 1
        can_adopt_size = self._can_grow and is_power_of_two and delta.total_lines <= self._max_lines
        self._check_size(delta, delta.total_lines if can_adopt_size else self._line_count)

    def _check_size(self, delta: FilterDelta, lines: int) -> None:
        """Raise SpecError unless `delta` is from a sketch of this many lines, with this filter's counter width."""
        wide = bool(self._clock[sketch.WIDE])
        if (delta.wide, delta.total_lines) != (wide, lines):
            raise SpecError(
                f"the saved admission filter has {delta.total_lines} lines of {_cell_width_label(delta.wide)} "
                f"cells, but this table is configured for {lines} lines of {_cell_width_label(wide)} "
                "cells; keep remembered_fids and occurrences unchanged, or restore without the filter"
            )

    def _set_line_count(self, lines: int) -> None:
        self._clock[sketch.KEY_LIMIT] = lines * sketch.KEYS_PER_LINE
        self._clock[sketch.LINE_MASK] = lines - 1

    @property
    def _line_count(self) -> int:
        return int(self._clock.item(sketch.LINE_MASK)) + 1

    @property
    def _cells_by_line(self) -> U8:
        return self._cells.reshape(-1, sketch.LINE_BYTES)[: self._line_count]

    @property
    def _line_periods(self) -> I64:
        """A view of the time period in which each 64-byte line of the count sketch was last written."""
        return self._cells_by_line.view(np.int64)[:, 0]

    def _changed_lines(self) -> I64:
        """Return the numbers of the lines whose dirty bit is set, in ascending order."""
        # Unpack only the words that have a bit set, into one row of 64 bits each.
        words = np.flatnonzero(self._dirty_lines)
        octets = self._dirty_lines[words].view(np.uint8).reshape(words.size, _WORD_BITS // 8)
        rows, bits = np.nonzero(np.unpackbits(octets, axis=1, bitorder="little"))
        return words[rows] * _WORD_BITS + bits

    def _export_lines(self, lines: I64) -> FilterDelta:
        numbers: U32 = lines.astype(np.uint32)
        cells: U8 = self._cells_by_line[lines]
        numbers.setflags(write=False)
        cells.setflags(write=False)
        clock = self._clock
        return FilterDelta(
            wide=bool(clock[sketch.WIDE]),
            total_lines=self._line_count,
            period=int(clock[sketch.PERIOD]),
            keys=int(clock[sketch.KEYS]),
            period_start_s=int(clock[sketch.PERIOD_START_S]),
            now_s=int(clock[sketch.NOW_S]),
            lines=numbers,
            cells=cells,
        )


def enlarge_filter_export(export: FilterDelta, lines: int) -> FilterDelta:
    """Return a filter's exported counts as they would be after its sketch has grown to `lines` cache lines.

    `lines` must be a multiple of `export.total_lines`. Growth repeats the sketch, so line 1 of a sketch of 4 lines
    becomes lines 1 and 5 of a sketch of 8.
    """
    begins = np.arange(0, lines, export.total_lines, dtype=np.uint32)
    return dataclasses.replace(
        export,
        total_lines=lines,
        keys=export.keys * len(begins),
        lines=(begins[:, None] + export.lines).reshape(-1),
        cells=np.tile(export.cells, (len(begins), 1)),
    )


def _recent_period_counts(lines: U8, period: int, cell: type[np.uint8 | np.uint16]) -> U8 | U16:
    """Return a copy of the counters in `lines` (uint8[n, 64]), aged as if each line had been written in `period`."""
    periods = lines[:, :_HEADER_BYTES].copy().view(np.int64)[:, 0]
    counted = cast("U8 | U16", lines[:, _HEADER_BYTES:].copy().view(cell))

    # The first half of a line counts the period in which it was written, and the second half the period before.
    half = counted.shape[1] // 2
    one_behind = periods == period - 1
    counted[one_behind, half:] = counted[one_behind, :half]
    counted[one_behind, :half] = 0
    counted[periods < period - 1] = 0
    return counted


def _cell_width_label(wide: int) -> str:
    return "16-bit" if wide else "8-bit"


def _aligned_zeros(size_bytes: int) -> U8:
    """Allocate zeros aligned to a cache line, without touching the memory pages."""
    memory = np.zeros(size_bytes + sketch.LINE_BYTES, dtype=np.uint8)
    start = -memory.ctypes.data % sketch.LINE_BYTES
    return memory[start : start + size_bytes]


def _policy_arrays(slots: Mapping[int, Admission]) -> tuple[U8, F64]:
    """Encode each feature slot's admission policy as the two arrays that ps.kernels.admit reads.

    The first maps a slot to a policy number n. The second has that policy's kind at 2n and its parameter at 2n + 1.
    """
    slot_policy = np.zeros(_SLOTS, dtype=np.uint8)
    policy_numbers: dict[tuple[int, float], int] = {(admit.ADMIT_ALL, 0.0): 0}
    for slot, policy in slots.items():
        if not 0 <= slot < _SLOTS:
            raise SpecError(f"slot {slot} is out of range; slots are 0 to {_SLOTS - 1:,}")
        key = _encode_policy(policy)
        number = policy_numbers.setdefault(key, len(policy_numbers))
        if number > _MAX_POLICIES:
            raise SpecError(
                f"one table has more than {_MAX_POLICIES} different admission policies; use the same "
                "threshold for several slots"
            )
        slot_policy[slot] = number
    return slot_policy, np.array(list(policy_numbers), dtype=np.float64).reshape(-1)


def admits_all(policy: Admission) -> bool:
    """Return whether a policy gives every ID a row at its first occurrence."""
    kind, _ = _encode_policy(policy)
    return kind == admit.ADMIT_ALL


def _encode_policy(policy: Admission) -> tuple[int, float]:
    """Encode a policy for the kernel. A policy that always admits becomes ADMIT_ALL."""
    if isinstance(policy, AdmitAfter) and policy.occurrences > 1:
        return admit.ADMIT_AFTER, float(policy.occurrences)
    if isinstance(policy, AdmitWithProbability) and policy.probability < 1.0:
        return admit.ADMIT_WITH_PROBABILITY, policy.probability
    return admit.ADMIT_ALL, 0.0
