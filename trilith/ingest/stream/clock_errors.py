"""Detection of records whose event time is wrong because the sender's clock was ahead (docs/design/sources.md#clock-errors).

A clock error is a short run of records whose times jump forward, after which the times return to normal. If
later records continue from the new time, the jump is treated as a real gap.

For example, among enough ordinary records, the times 10:00, 10:01, 15:00, 15:01, 10:02 contain a run of two wrong
times, and both are corrected to 10:01. In this module, `before` holds the times that precede a jump, and `after`
those from the jump on. The level is the median time of nearby records, and a step is the difference between two
consecutive times.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

if TYPE_CHECKING:
    from trilith.base.arrays import I64, Bool

# Smaller errors are the ordinary skew between hosts.
LEAST_JUMP_US = 15 * 60 * 1_000_000
# In the result of corrected_times(), this marks a record whose own time is trusted.
BELIEVED = -1
# A verdict depends on no record further than these before or after the start of its run.
_LOOK_BACK = 768
_LOOK_AHEAD = 512
# A run that covers more offsets than this is not corrected.
_LONGEST_RUN = 128
# A run is judged only among at least LEAST_NEIGHBOURS other records, and only if those are _RARITY times as many.
LEAST_NEIGHBOURS = 32
_RARITY = 8
# The median of this many records is the time of the log at one place.
_LEVEL = 9
# A jump is at least _UNUSUAL times as large as three quarters of the nearby steps, of which _STEPS_AROUND are taken
# from each side.
_UNUSUAL = 8
_STEPS_AROUND = 32
# At the end of a log, a gap is trusted once more than this many event times follow it.
_LONGEST_TAIL = 4
_MINUTE_US = 60_000_000
_DAY_US = 86_400_000_000


def corrected_times(offsets: I64, times: I64, jump_us: int, now_us: int) -> I64:
    """Return each record's corrected time, or BELIEVED if its own time is trusted, as int64[n].

    `offsets` and `times` describe one partition's records, in order. `jump_us` is the smallest clock error to
    detect. `now_us` is the wall-clock time, which affects only the last records.
    """
    corrected = np.full(len(times), BELIEVED)
    for begin in _find_time_jumps(offsets, times, jump_us).tolist():
        offset = int(offsets[begin])
        first, last = np.searchsorted(offsets, (offset - _LOOK_BACK, offset + _LOOK_AHEAD)).tolist()
        before = times[first:begin]
        after = times[begin:last]

        # A run of wrong times ends when the time falls back, or with the log.
        falls = np.flatnonzero(np.diff(after[: _LONGEST_RUN + 1]) < -jump_us)
        if len(falls):
            length = _clock_error_length(before, after, int(falls[0]) + 1, jump_us)
        else:
            length = len(after) if _is_clock_error_at_end(before, after, jump_us, now_us) else 0

        if not length or offsets[begin + length - 1] - offset >= _LONGEST_RUN:
            continue

        # The substitute is the latest time just before the run, or the first after it if none precede it.
        nearest = before[-_LEVEL:] if len(before) else after[length : length + _LEVEL]
        # Neighbors that are closer to the wrong time than to the level may be wrong themselves.
        level = _median(nearest)
        usual = nearest[2 * nearest <= level + max(after[0], level)]
        substitute_us = usual.max() if len(before) else usual[0]

        # `run` is a view, so assigning to it changes `corrected`. Corrections from an earlier jump are kept.
        run = corrected[begin : begin + length]
        earliest_us = min(nearest.min(), after[: length + _LEVEL].min())
        is_wrong = (run == BELIEVED) & ~_is_more_precise(after[:length], earliest_us)
        run[is_wrong] = substitute_us
    return corrected


def _is_more_precise(times: I64, neighbor_us: np.int64) -> Bool:
    """Mark exact times, such as those of item calls, that are ahead only because a neighbor has just a date or an hour."""
    # In every time zone, hours begin on a quarter hour of UTC. The neighbor may be from the previous day.
    is_coarse = bool(neighbor_us % (15 * _MINUTE_US) == 0)
    return (times < neighbor_us + 2 * _DAY_US) & (times % _MINUTE_US > 0) & is_coarse


def has_time_jump(times: I64, jump_us: int) -> bool:
    """Return whether any two consecutive event times differ by more than `jump_us`."""
    return bool((np.abs(np.diff(times)) > jump_us).any())


def _find_time_jumps(offsets: I64, times: I64, jump_us: int) -> I64:
    """Return the records at which a clock error may begin, ascending."""
    steps = np.diff(times)
    sizes = np.abs(steps)
    if sizes.max(initial=0) <= jump_us:
        return np.empty(0, np.int64)

    # steps[i] leads from record i to record i + 1. A jump begins at the later record, and its height is the step.
    begins = np.flatnonzero((steps > jump_us) & (np.diff(offsets) <= _LOOK_BACK)) + 1
    heights = steps[begins - 1]
    if offsets[0] < _STEPS_AROUND:
        # The first record of a partition has no step before it, so its fall is the jump.
        first_steps = steps[: np.searchsorted(offsets, offsets[0] + _LONGEST_RUN, "right") - 1]
        begins = np.append(0, begins)
        heights = np.append(-first_steps.min(initial=0), heights)

    # In most logs nothing falls back, and then only the last records are in doubt. For each jump, `lowest` is the
    # earliest time from there on, and `following` counts the records within _LOOK_AHEAD.
    lowest = np.minimum.accumulate(times[::-1])[::-1][begins]
    following = np.searchsorted(offsets, offsets[begins] + _LOOK_AHEAD) - begins
    is_suspect = (times[begins] - lowest > jump_us) | (following <= _LONGEST_RUN)
    begins = begins[is_suspect]
    heights = heights[is_suspect]

    # Keep a jump only if at most a quarter of the nearby steps are comparable. Arrays are [jumps, steps].
    around = begins[:, None] + np.arange(-_STEPS_AROUND, _STEPS_AROUND)
    inside = np.clip(around, 0, len(steps) - 1)
    # Clipping changes only the indices that lie outside the array.
    is_near = (around == inside) & (np.abs(offsets[inside] - offsets[begins, None]) < _LONGEST_RUN)
    similar = is_near & (sizes[inside] * _UNUSUAL > heights[:, None])
    has_few_similar = 4 * similar.sum(axis=1) <= is_near.sum(axis=1)
    unusual: I64 = begins[(heights > jump_us) & has_few_similar]
    return unusual


def _clock_error_length(before: I64, after: I64, until_fall: int, jump_us: int) -> int:
    """Return how many records after a forward time jump have a wrong time, or 0 if the jump seems real.

    until_fall: The number of records before the time first falls back.
    """
    # `resumed` is the level after the fall, which is the later of a short and a long median.
    resumed = max(
        _median(after[until_fall:][:count]) for count in (_LEVEL, 2 * until_fall + _LEVEL)
    )
    level = resumed
    if len(before):
        # The longer median is right if the nearest records are far in the past.
        level = max(_median(before[-_LEVEL:]), _median(before))
        if resumed < level - jump_us:
            return 0  # another log begins here, as in a file that is sorted by user

    # The run consists of the leading records that are far ahead of both levels. argmin finds the first other one.
    is_ahead = after > max(level, resumed) + jump_us
    length = int(np.argmin(is_ahead))
    neighbours = len(before) + len(after) - length
    is_rare = neighbours >= max(LEAST_NEIGHBOURS, _RARITY * length)
    is_followed_long_enough = len(after) - length >= length - _LONGEST_TAIL
    return length if is_rare and is_followed_long_enough else 0


def _is_clock_error_at_end(before: I64, last: I64, jump_us: int, now_us: int) -> bool:
    """Return whether a forward time jump near a log's end looks like a clock error rather than a gap.

    last: The times from the jump on. A jump to about the wall-clock time always counts as a real gap.
    """
    if not len(before) or len(last) > _LONGEST_RUN or abs(last[0] - now_us) <= jump_us:
        return False
    level = max(_median(before[-_LEVEL:]), _median(before))
    if level - jump_us <= now_us < last[0]:
        return True  # the log jumps past the wall clock

    # Count distinct times, because the records of a slate share one.
    distinct = 1 + np.count_nonzero(np.diff(before))
    if len(before) < LEAST_NEIGHBOURS or distinct < _LEVEL:
        return False
    has_many_times = np.count_nonzero(np.diff(last)) >= _LONGEST_TAIL
    # A slate has len(before) / distinct records on average.
    fills_many_slates = len(last) * distinct > _LONGEST_TAIL * len(before)
    if has_many_times or fills_many_slates:
        return False

    # The jump is wrong if it is over twice the longest pause in the log's running median.
    levels = np.partition(sliding_window_view(before, _LEVEL), _LEVEL // 2)[:, _LEVEL // 2]
    longest_pause = int(np.diff(levels).max())
    return bool(last[0] - max(level, before[-1]) > max(jump_us, 2 * longest_pause))


def _median(times: I64) -> int:
    return int(np.partition(times, len(times) // 2)[len(times) // 2])
