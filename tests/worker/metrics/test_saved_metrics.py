"""Metrics that are restored from a checkpoint continue unchanged, or report which parts are reset."""

from __future__ import annotations

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.worker.metrics.examples import SECOND, examples, metrics_from_examples, seeds
from trilith.worker.errors import MetricsError
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics


@given(seeds, st.integers(1, 60))
@settings(max_examples=20)
def test_restored_state_continues_like_the_original(seed: int, exact_limit: int) -> None:
    spec = MetricsSpec(
        window_s=30, group_by=("g",), exact_limit=exact_limit, group_capacity=2, frozen_s=None
    )
    metrics = metrics_from_examples(spec, seed, 200, [70])
    restored = ProgressiveMetrics.from_dict(msgpack.unpackb(msgpack.packb(metrics.to_dict())), spec)
    assert restored.to_dict() == metrics.to_dict()
    for target in (metrics, restored):
        p, y, t, g = examples(seed + 1, 50)
        target.update(p, y, t + 200 * SECOND, {"g": g})
    assert restored.to_dict() == metrics.to_dict()
    assert restored.totals() == metrics.totals()
    assert restored.windows() == metrics.windows()
    assert restored.groups("g") == metrics.groups("g")


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"version": 7}, "version 7"),
        ({"spec": None}, "invalid metrics state"),
        ({"invalid": "many"}, "invalid metrics state"),
        ({"total": {}}, "invalid metrics state"),
        ({"total": {"gaps": b"\x03abc"}}, "invalid metrics state"),
        ({"windows": []}, "invalid metrics state"),
        ({"windows": {"late": 0, "event_ts_us": 0, "open": [[0, {}]]}}, "invalid metrics state"),
        ({"groups": {"g": {"values": ["a"] * 101, "sums": {}}}}, "more groups"),
        ({"groups": {"g": {"values": ["a"]}}}, "invalid metrics state"),
    ],
)
def test_incompatible_state_is_rejected(change: dict[str, object], said: str) -> None:
    spec = MetricsSpec(window_s=30, group_by=("g",), frozen_s=None)
    state = metrics_from_examples(spec, 1, 100, []).to_dict()
    metrics = metrics_from_examples(spec, 2, 100, [])
    with pytest.raises(MetricsError, match=said):
        metrics.restore({**state, **change})
    assert metrics.to_dict() == ProgressiveMetrics(spec).to_dict()
    with pytest.raises(MetricsError):
        ProgressiveMetrics.from_dict({}, spec)


def test_saved_histogram_with_too_many_bins_is_rejected() -> None:
    state = ProgressiveMetrics(MetricsSpec(total_bins=4, frozen_s=None)).to_dict()
    state["total"] |= {"gaps": b"\x01\x08", "counts": b"\x01\x01"}
    with pytest.raises(MetricsError, match="more sums than these settings allow"):
        ProgressiveMetrics(MetricsSpec(total_bins=4, frozen_s=None)).restore(state)


@pytest.mark.parametrize(
    ("spec", "reset"),
    [
        (MetricsSpec(window_s=30, group_by=("g",), frozen_s=None), []),
        (MetricsSpec(window_s=30, group_by=(), frozen_s=None), []),
        (MetricsSpec(window_s=30, group_by=("g",), keep_windows=2, frozen_s=None), []),
        (MetricsSpec(window_s=None, group_by=("g",), frozen_s=None), []),
        (
            MetricsSpec(window_s=60, group_by=("g",), frozen_s=None),
            ["by window (window_s was 30, is 60)"],
        ),
        (MetricsSpec(window_s=30, group_by=("g", "h"), frozen_s=None), ["by h (new in group_by)"]),
        (
            MetricsSpec(
                window_s=30, group_by=("g",), group_capacity=9, total_bins=8, frozen_s=None
            ),
            ["in total (total_bins was 16384, is 8)", "by g (group_capacity was 50, is 9)"],
        ),
    ],
)
def test_spec_change_keeps_unaffected_metrics_and_reports_the_reset_ones(
    spec: MetricsSpec, reset: list[str]
) -> None:
    old = metrics_from_examples(
        MetricsSpec(window_s=30, group_by=("g",), frozen_s=None), 3, 200, []
    )
    metrics = ProgressiveMetrics(spec)
    assert metrics.restore(old.to_dict()) == [f"metrics {name}" for name in reset]
    if not any("total" in name for name in reset):
        assert metrics.totals() == old.totals()
    if not any("window" in name for name in reset) and spec.window_s is not None:
        assert metrics.windows() == old.windows()[-spec.keep_windows :]
    p, y, t, g = examples(4, 50)
    metrics.update(p, y, t + 200 * SECOND, {"g": g, "h": g})
