"""The full comparison of two files whose samples match (docs/design/sources.md#changed-files)."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.sources.changes.repeated_records import SAMPLED_RECORDS, run_hashes

if TYPE_CHECKING:
    from trilith.base.arrays import I64, U32, U64

# An overlap is tried at this many positions, so that the time stays linear if the same records recur throughout a file.
_MOST_ALIGNMENTS = 8


class HashedRecords(NamedTuple):
    """A file's records, in its order.

    times_us: The event times, which are 0 for records that have none.
    """

    hashes: U32
    times_us: I64


def are_exports_of_one_log(first: HashedRecords, second: HashedRecords, run_length: int) -> bool:
    """Return whether two files overlap without an exception, which files that are only similar do not.

    run_length: The number of consecutive records that are unlikely to be equal by chance.
    """
    return (
        _has_one_all_runs(first.hashes, second.hashes, run_length)
        or _continues(first.hashes, second.hashes)
        or _continues(second.hashes, first.hashes)
        or _agree_in_shared_period(first, second, run_length)
    )


def _has_one_all_runs(first: U32, second: U32, run_length: int) -> bool:
    first_runs = np.sort(run_hashes(first, run_length))
    second_runs = np.sort(run_hashes(second, run_length))
    if not len(first_runs) or not len(second_runs):
        return False
    return _has_all(first_runs, second_runs) or _has_all(second_runs, first_runs)


def _has_all(runs: U64, wanted: U64) -> bool:
    """Return whether `runs` has each wanted run at least as often. Both are sorted."""
    earlier_copies = np.arange(len(wanted)) - wanted.searchsorted(wanted)
    places = runs.searchsorted(wanted) + earlier_copies
    return bool(places.max() < len(runs)) and np.array_equal(runs[places], wanted)


def _continues(earlier: U32, later: U32) -> bool:
    """Return whether the records that end one file begin the other, as in a rolling export."""
    if len(later) < SAMPLED_RECORDS:
        return False
    [head] = run_hashes(later[:SAMPLED_RECORDS], SAMPLED_RECORDS)
    starts = np.flatnonzero(run_hashes(earlier, SAMPLED_RECORDS) == head)
    return any(
        np.array_equal(earlier[start:], later[: len(earlier) - start])
        for start in starts[:_MOST_ALIGNMENTS]
    )


def _agree_in_shared_period(first: HashedRecords, second: HashedRecords, run_length: int) -> bool:
    """Return whether one file has all of the other's records in the period that both cover. It may add late ones."""
    periods = [file.times_us[file.times_us > 0] for file in (first, second)]
    if not all(map(len, periods)):
        return False
    begin_us = max(times_us.min() for times_us in periods)
    end_us = min(times_us.max() for times_us in periods)

    # An export may have only some of the events of its first and last moment.
    first_shared, second_shared = (
        file.hashes[(file.times_us > begin_us) & (file.times_us < end_us)]
        for file in (first, second)
    )
    is_long_enough = min(len(first_shared), len(second_shared)) >= SAMPLED_RECORDS
    return is_long_enough and _has_one_all_runs(first_shared, second_shared, run_length)
