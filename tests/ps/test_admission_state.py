"""The state of an admission filter: exported, sent as deltas, merged, and refused where it does not fit."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ps.admission_filters import add, counting_filter
from tests.ps.fids import fids_of
from trilith.base.errors import CorruptBlockError, ShapeError, SpecError
from trilith.ps.admission import AdmissionFilter, AdmitAfter, AdmitAll, AdmitWithProbability
from trilith.ps.block.block import FilterDelta
from trilith.ps.kernels.sketch import KEYS

if TYPE_CHECKING:
    from trilith.base.arrays import I64, U64


def exported(admission: AdmissionFilter) -> FilterDelta:
    found = admission.export()
    assert found is not None
    return found


def delta_of(admission: AdmissionFilter) -> FilterDelta:
    found = admission.take_delta()
    assert found is not None
    return found


def same(left: FilterDelta, right: FilterDelta) -> bool:
    return all(
        np.array_equal(getattr(left, name), getattr(right, name))
        for name in FilterDelta.__dataclass_fields__
    )


def test_export_captures_the_full_filter_state() -> None:
    """A filter that takes over an export goes on exactly like the one it came from."""
    rng = np.random.default_rng(2)
    left, right = (counting_filter(3, remembered_fids=256, window_s=1000) for _ in range(2))
    left.advance_clock(5_000)
    add(left, fids_of(rng.integers(0, 500, 2_000)))
    add(right, fids_of(rng.integers(0, 500, 300)))
    right.apply(exported(left), replace=True)
    assert same(exported(right), exported(left))
    for now_s in (5_100, 5_500, 6_200):
        fids = fids_of(rng.integers(0, 500, 1_000))
        for admission in (left, right):
            admission.advance_clock(now_s)
        assert np.array_equal(add(left, fids), add(right, fids))
    assert same(exported(right), exported(left))


@given(
    batches=st.lists(st.lists(st.integers(0, 400), max_size=60), max_size=12),
    occurrences=st.sampled_from([3, 300]),
    lines=st.sampled_from([1, 4, 128]),
)
@settings(max_examples=100, deadline=None)
def test_applying_deltas_reproduces_the_filter_counts(
    batches: list[list[int]], occurrences: int, lines: int
) -> None:
    """However many periods pass, and however much was written between two deltas."""
    left, right = (counting_filter(occurrences, 2 * lines, window_s=20) for _ in range(2))
    for number, batch in enumerate(batches):
        left.advance_clock(7 * number)
        add(left, fids_of(batch))
        if number % 3 == 0:
            written = delta_of(left)
            right.apply(written, replace=False)
            assert same(exported(left), exported(right))
            assert delta_of(right).lines.size == 0
            assert (written.lines.size > 0) >= bool(batch)
    right.apply(delta_of(left), replace=False)
    fids = fids_of(range(400))
    assert np.array_equal(add(left, fids), add(right, fids))


def test_delta_contains_only_the_changed_filter_lines() -> None:
    admission = counting_filter(3, remembered_fids=100_000)
    assert delta_of(admission).lines.size == 0
    add(admission, fids_of([1, 2, 3]))
    first = delta_of(admission)
    assert 1 <= first.lines.size <= 3
    assert delta_of(admission).lines.size == 0
    add(admission, fids_of([2]))
    again = delta_of(admission)
    assert again.lines.size == 1
    assert again.lines[0] in first.lines
    admission.mark_all_changed()
    assert delta_of(admission).lines.tolist() == list(range(65_536))
    assert delta_of(admission).lines.size == 0


@pytest.mark.parametrize("lines", [1, 2, 64, 128])
def test_full_delta_rolls_back_any_admission_filter(lines: int) -> None:
    """Also one that has gone on to later periods: after a rollback its reader is told all."""
    left, right = counting_filter(3, 2 * lines), counting_filter(3, 2 * lines)
    add(left, fids_of(range(2 * lines)))
    right.apply(exported(left), replace=True)
    add(right, fids_of(range(1_000, 1_000 + 9 * lines)))
    left.mark_all_changed()
    change = delta_of(left)
    assert change.lines.tolist() == list(range(lines))
    right.apply(change, replace=False)
    assert same(exported(right), exported(left))


@given(
    before=st.lists(st.lists(st.integers(0, 900), max_size=40), max_size=5),
    after=st.lists(st.lists(st.integers(0, 900), max_size=40), max_size=5),
    occurrences=st.sampled_from([3, 300]),
    lines=st.sampled_from([1, 4, 64, 256]),
    chunk=st.sampled_from([64, 128, 1 << 14]),
    based=st.integers(0, 5),
)
@settings(max_examples=200, deadline=None)
def test_minimal_delta_rolls_back_a_readers_admission_filter(
    before: list[list[int]],
    after: list[list[int]],
    occurrences: int,
    lines: int,
    chunk: int,
    based: int,
) -> None:
    """However many periods the present has gone on, and whether its reader began with a base, which
    leaves out what counts for nothing.
    """
    present, back, reader = (counting_filter(occurrences, 2 * lines, window_s=20) for _ in range(3))
    for number, batch in enumerate(before):
        for admission in (present, back):
            admission.advance_clock(10 + 10 * number)
            add(admission, fids_of(batch))
    reader.apply(delta_of(present), replace=False)
    back.take_delta()
    for number, batch in enumerate(after):
        present.advance_clock(10 + 10 * (len(before) + number))
        add(present, fids_of(batch))
        reader.apply(delta_of(present), replace=False)
        if number == based:
            reader.apply(exported(present), replace=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("trilith.ps.admission._COMPARED_LINES", chunk)
        back.mark_differences(present)
    change = delta_of(back)
    reader.apply(change, replace=False)
    assert same(exported(reader), exported(back))
    if not after:
        assert change.lines.size == 0
    everyone = fids_of(range(900))
    assert np.array_equal(add(reader, everyone), add(back, everyone))


def test_few_writes_produce_a_small_rollback_delta() -> None:
    present, back = (counting_filter(3, remembered_fids=100_000) for _ in range(2))
    for admission in (present, back):
        add(admission, fids_of(range(10_000)))
        admission.take_delta()
    add(present, fids_of(range(20_000, 20_040)))
    back.mark_differences(present)
    assert 30 <= delta_of(back).lines.size <= 40


def test_filters_with_different_settings_need_a_full_delta() -> None:
    small, large, wide = (
        counting_filter(3, 200),
        counting_filter(3, 2_000),
        counting_filter(300, 200),
    )
    for other in (large, wide):
        small.mark_differences(other)
        assert delta_of(small).lines.tolist() == list(range(128))


def test_expired_counts_are_not_exported() -> None:
    admission = counting_filter(3, remembered_fids=2_000, window_s=100)
    admission.advance_clock(1_000)
    add(admission, fids_of(range(300)))
    assert exported(admission).lines.size > 200
    admission.advance_clock(1_050)
    assert exported(admission).lines.size > 200
    admission.advance_clock(1_100)
    assert exported(admission).lines.size == 0


@given(
    left_periods=st.lists(st.lists(st.integers(0, 80), max_size=40), max_size=5),
    right_periods=st.lists(st.lists(st.integers(0, 80), max_size=40), max_size=5),
    occurrences=st.sampled_from([3, 300]),
    lines=st.sampled_from([1, 4, 64]),
)
@settings(max_examples=100, deadline=None)
def test_a_merge_never_loses_a_count(
    left_periods: list[list[int]],
    right_periods: list[list[int]],
    occurrences: int,
    lines: int,
) -> None:
    """Two filters, of different ages, become one: its estimates are at least what either's were."""
    sides = []
    for periods in (left_periods, right_periods):
        admission = counting_filter(occurrences, 2 * lines, window_s=20)
        for number, batch in enumerate(periods):
            admission.advance_clock(10 + 10 * number)
            add(admission, fids_of(batch))
        sides.append(admission)
    everyone = fids_of(range(81))
    estimates = []
    for admission in sides:
        copied = counting_filter(occurrences, 2 * lines, window_s=20)
        copied.apply(exported(admission), replace=True)
        estimates.append(next_estimates(copied, everyone))
    merged = counting_filter(occurrences, 2 * lines, window_s=20)
    merged.apply(exported(sides[0]), replace=True)
    other = exported(sides[1])
    before = other.cells.copy()
    merged.merge(other)
    assert np.array_equal(other.cells, before)
    assert (next_estimates(merged, everyone) >= np.maximum(*estimates)).all()
    keys = [int(side.kernel_arrays[5][KEYS]) for side in sides]
    assert int(merged.kernel_arrays[5][KEYS]) == max(keys)


def next_estimates(admission: AdmissionFilter, fids: U64) -> I64:
    """What each fid's next occurrence would be estimated at, were it the next to come."""
    state = exported(admission)
    estimates = np.zeros(len(fids), np.int64)
    for i in range(len(fids)):
        admission.apply(state, replace=True)
        # A line that turns to a new period must not change what the others are asked about.
        admission.kernel_arrays[5][KEYS] = 0
        estimates[i] = add(admission, fids[i : i + 1])[0]
    admission.apply(state, replace=True)
    return estimates


def test_merging_an_empty_state_changes_nothing() -> None:
    left, empty = counting_filter(300), counting_filter(300)
    left.advance_clock(50)
    add(left, fids_of(range(300)))
    before = exported(left)
    left.merge(exported(empty))
    assert same(exported(left), before)
    empty.merge(before)
    assert same(exported(empty), before)


def test_non_counting_filter_has_no_state() -> None:
    admission = AdmissionFilter({1: AdmitWithProbability(0.5), 2: AdmitAll(), 3: AdmitAfter(1)})
    assert admission.export() is None
    assert admission.take_delta() is None
    assert admission.allocated_bytes == 64
    other = counting_filter()
    add(other, fids_of(range(100)))
    admission.apply(exported(other), replace=True)
    admission.merge(exported(other))
    assert admission.export() is None


def damaged_states(state: FilterDelta) -> list[FilterDelta]:
    later = state.cells.copy()
    later[0, :8].view(np.int64)[0] = state.period + 1
    return [
        replace(state, lines=state.lines[:-1]),
        replace(state, lines=state.lines[::-1].copy()),
        replace(state, lines=np.repeat(state.lines[:1], state.lines.size)),
        replace(state, lines=state.lines.astype(np.int64)),
        replace(state, lines=state.lines + np.uint32(1 << 20)),
        replace(state, cells=state.cells[:, :63]),
        replace(state, cells=state.cells.view(np.int8)),
        replace(state, cells=later),
        replace(state, period=0),
        replace(state, keys=-1),
    ]


@pytest.mark.parametrize("number", range(10))
def test_a_damaged_state_is_rejected_and_changes_nothing(number: int) -> None:
    admission = counting_filter()
    add(admission, fids_of(range(100)))
    state = exported(admission)
    damaged = damaged_states(state)[number]
    with pytest.raises((CorruptBlockError, ShapeError)):
        admission.apply(damaged, replace=True)
    with pytest.raises((CorruptBlockError, ShapeError)):
        admission.merge(damaged)
    assert same(exported(admission), state)


@pytest.mark.parametrize(
    "other", [counting_filter(3, 4096), counting_filter(300)], ids=["lines", "cells"]
)
def test_a_state_of_another_configuration_is_rejected(other: AdmissionFilter) -> None:
    with pytest.raises(SpecError, match="remembered_fids"):
        counting_filter().apply(exported(other), replace=True)
