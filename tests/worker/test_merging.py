"""What several workers counted is what one would have counted."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from trilith.worker.accounting.merging import merge_states
from trilith.worker.accounting.quarantine import QuarantineState
from trilith.worker.accounting.state import PassProgress, WorkerState
from trilith.worker.counters import TrainingCounters
from trilith.worker.errors import WorkerStateError
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics

SPEC = MetricsSpec(
    window_s=None, total_bins=64, group_by=("g",), group_capacity=8, group_bins=16, frozen_s=None
)


def metrics_of(seed: int, n: int) -> ProgressiveMetrics:
    rng = np.random.default_rng(seed)
    metrics = ProgressiveMetrics(SPEC)
    metrics.update(
        rng.random(n, np.float32),
        rng.integers(0, 2, n).astype(np.float32),
        rng.integers(0, 10**9, n),
        {"g": [f"v{i}" for i in rng.integers(0, 5, n)]},
    )
    return metrics


def state_of(seed: int) -> WorkerState:
    rng = np.random.default_rng(seed)
    n = int(rng.integers(0, 50))
    return WorkerState(
        metrics_of(seed, n).to_dict(),
        QuarantineState(n, seed, 2, {"torn": n, f"r{seed % 3}": 1}, {"a": seed}, {"b": n}),
        {"a": seed, f"p{seed % 4}": n},
        n,
        TrainingCounters(
            batches_dropped=seed % 3, passed_over=seed % 11, late=seed % 5, retimed=seed % 3
        ),
        event_ts_us=seed % 13,
    )


def comparable_state(state: WorkerState | None) -> tuple[object, ...]:
    """All that a state says; metrics by their figures."""
    assert state is not None
    metrics = ProgressiveMetrics.from_dict(state.metrics, SPEC)
    return (
        metrics.totals(),
        metrics.groups("g"),
        state.quarantine,
        state.positions,
        state.examples,
        state.counters.batches_dropped,
        state.counters.passed_over,
        state.event_ts_us,
        state.counters.late,
        state.counters.retimed,
    )


@given(seeds=st.lists(st.integers(0, 1_000), min_size=3, max_size=3))
@settings(max_examples=30)
def test_merging_does_not_depend_on_order_or_grouping(seeds: list[int]) -> None:
    states = [state_of(seed) for seed in seeds]
    one, two, three = states
    whole = comparable_state(merge_states(states))
    for order in permutations(states):
        assert comparable_state(merge_states(order)) == whole
    assert comparable_state(merge_states([merged(one, two), three])) == whole
    assert comparable_state(merge_states([one, merged(two, three)])) == whole


def merged(*states: WorkerState) -> WorkerState:
    """As a checkpoint has it, of which a job goes on."""
    found = merge_states(states)
    assert found is not None
    return WorkerState.decode(found.encode())


@given(seed=st.integers(0, 1_000))
def test_merging_one_state_returns_it_and_merging_none_returns_none(seed: int) -> None:
    state = state_of(seed)
    assert merge_states([state]) is state
    assert merge_states([]) is None


@given(seed=st.integers(0, 1_000), cut=st.integers(0, 60))
@settings(max_examples=30)
def test_merged_states_of_stream_parts_equal_the_whole_stream(seed: int, cut: int) -> None:
    rng = np.random.default_rng(seed)
    arrays = (rng.random(60, np.float32), rng.integers(0, 2, 60).astype(np.float32))
    names = [f"v{i}" for i in rng.integers(0, 5, 60)]
    ts = np.arange(60)
    parts = [ProgressiveMetrics(SPEC) for _ in range(3)]
    for metrics, at in zip(parts, (slice(None), slice(0, cut), slice(cut, None)), strict=True):
        metrics.update(arrays[0][at], arrays[1][at], ts[at], {"g": names[at]})
    whole, *halves = [WorkerState(part.to_dict()) for part in parts]
    assert comparable_state(merge_states(halves)) == comparable_state(whole)


def test_merged_state_uses_the_settings_of_the_last_state() -> None:
    old = WorkerState(
        ProgressiveMetrics(MetricsSpec(total_bins=32, window_s=60.0, frozen_s=None)).to_dict(),
        examples=5,
    )
    new = WorkerState(metrics_of(1, 20).to_dict(), examples=20)
    both = merged(old, new)
    assert both.examples == 25
    assert ProgressiveMetrics.from_dict(both.metrics, SPEC).totals().examples == 20


def test_malformed_metrics_cannot_be_merged() -> None:
    for metrics in ({}, {"spec": {"window": 3}}, {"spec": {"group_by": ()}}):
        with pytest.raises(WorkerStateError, match="cannot merge the workers' metrics"):
            merge_states([state_of(1), WorkerState(metrics)])


def test_merged_pass_progress_comes_from_the_latest_assignment() -> None:
    ended = PassProgress(60_000, "a", 3, 60_000, 6_000, generation=2)
    latest = PassProgress(31_000, "a", 3, 30_000, 3_000, made=1.3, generation=3)
    states = [replace(state_of(0), passes=passes) for passes in (ended, latest)]
    for state in (merge_states(states), merge_states(states[::-1])):
        assert state.passes == latest
        assert WorkerState.decode(state.encode()).passes == latest._replace(generation=0)
