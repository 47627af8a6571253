"""The sliding sketch of admission: counts that never fall short, forgotten by periods and event time."""

from __future__ import annotations

from collections import Counter

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ps.admission_filters import add, counting_filter
from tests.ps.fids import fids_of
from trilith.ps.kernels.sketch import KEYS, PERIOD
from trilith.ps.store.reading.inspection import estimate_occurrences as reference


@given(
    numbers=st.lists(st.integers(0, 40), max_size=200),
    occurrences=st.sampled_from([3, 300]),
    lines=st.sampled_from([1, 4, 64]),
    steps_s=st.lists(st.integers(0, 12), max_size=6),
)
@settings(max_examples=60, deadline=None)
def test_count_matches_the_reference_and_is_read_only(
    numbers: list[int], occurrences: int, lines: int, steps_s: list[int]
) -> None:
    admission = counting_filter(occurrences, remembered_fids=2 * lines, window_s=10)
    now_s = 100
    for step_s in [0, *steps_s]:
        now_s += step_s
        admission.advance_clock(now_s)
        for number in numbers[:: len(steps_s) + 1]:
            add(admission, fids_of([number]))
        state = admission.export()
        assert state is not None
        before = [array.tobytes() for array in admission.kernel_arrays]
        for number in range(42):
            fid = int(fids_of([number])[0])
            assert admission.estimate_count(fid) == reference(state, fid)
        assert [array.tobytes() for array in admission.kernel_arrays] == before


@given(
    numbers=st.lists(st.integers(0, 60), max_size=300),
    occurrences=st.sampled_from([2, 300]),
    lines=st.sampled_from([1, 4, 64]),
)
@settings(max_examples=100, deadline=None)
def test_estimate_never_undercounts_the_current_and_previous_periods(
    numbers: list[int], occurrences: int, lines: int
) -> None:
    admission = counting_filter(occurrences, remembered_fids=2 * lines)
    clock = admission.kernel_arrays[5]
    this: Counter[int] = Counter()
    last: Counter[int] = Counter()
    period = int(clock[PERIOD])
    for number in numbers:
        found = int(add(admission, fids_of([number]))[0])
        if clock[PERIOD] != period:
            period, this, last = int(clock[PERIOD]), Counter(), this
        this[number] += 1
        assert found >= this[number] + last[number]


@pytest.mark.parametrize("occurrences", [3, 300])
def test_sketch_never_saturates_on_a_long_stream(occurrences: int) -> None:
    """Eight million distinct fids through a sketch for a thousand: every period is like the first.

    That is 8,000 times its size, as eight billion fids are to the default one. Without sliding, all cells
    would be full within the first ten thousand.
    """
    admission = counting_filter(occurrences, remembered_fids=1024)
    size = admission.allocated_bytes
    rng = np.random.default_rng(1)
    for _ in range(16):
        fids = fids_of(rng.integers(0, 2**48, 500_000))
        estimates = add(admission, fids)
        assert (estimates >= 3).mean() < 0.05
        fresh = fids_of(rng.integers(0, 2**48, 100))
        estimates = add(admission, np.repeat(fresh, 3))
        assert (estimates[2::3] >= 3).all()
    assert admission.allocated_bytes == size == 1024 * 32


def test_frequent_fids_do_not_flush_other_counts_from_the_sketch() -> None:
    """A period ends by how many fids are new to it, so hot ones cannot flush the rest out."""
    admission = counting_filter(3)
    add(admission, fids_of([1]))
    add(admission, fids_of([2] * 100_000))
    assert admission.kernel_arrays[5][PERIOD] == 1
    assert admission.kernel_arrays[5][KEYS] == 2
    assert add(admission, fids_of([1])).tolist() == [2]


def test_occurrences_expire_by_event_time() -> None:
    admission = counting_filter(10, window_s=100)
    admission.advance_clock(1_000)
    assert add(admission, fids_of([1])).tolist() == [1]
    admission.advance_clock(1_049)
    assert add(admission, fids_of([1])).tolist() == [2]
    admission.advance_clock(1_050)
    assert add(admission, fids_of([1])).tolist() == [3]
    admission.advance_clock(1_100)
    assert add(admission, fids_of([1])).tolist() == [2]
    admission.advance_clock(1_400)
    assert add(admission, fids_of([1])).tolist() == [1]


def test_decreasing_event_time_is_ignored() -> None:
    admission = counting_filter(10, window_s=100)
    admission.advance_clock(1_000)
    add(admission, fids_of([1]))
    admission.advance_clock(10)
    admission.advance_clock(1_001)
    assert add(admission, fids_of([1])).tolist() == [2]
