"""Sums of a worker's batches, and of several workers."""

from __future__ import annotations

import numpy as np
import pytest

from tests.e2e.closed_loop.test_closed_loop import LOOP
from tests.e2e.closed_loop.test_ignored_fields import FEED
from tests.e2e.jobs import job_text
from trilith.job import parse_job
from trilith.job.planner import resolve_plan
from trilith.model.batch import Batch, FidColumn
from trilith.model.fids import missing_fid, slot_prefix
from trilith.model.loss import LOSSES, Loss
from trilith.model.stages.normalized import QUANTILES
from trilith.model.stages.platt import SCALING
from trilith.model.stages.tiers import BASE
from trilith.ps.dense.spec import WARM_UP
from trilith.ps.messages import BATCH_SHARE, STEP_SCALES
from trilith.worker.guard.observation import (
    MISSING,
    Observation,
    ObservedColumns,
    ScoreTotals,
    WindowTotals,
)
from trilith.worker.guard.observer import StreamObserver
from trilith.worker.guard.settings import GuardSection
from trilith.worker.guard.window_metrics import MetricSet
from trilith.worker.guard.windows import GuardWindows

S = 1_000_000
COLUMNS = ObservedColumns(("user", "tags"), ("price",))
SETTINGS = GuardSection(window_s=10.0, warm_up_s=20.0)
USER = slot_prefix("user", 1)


def batch(begin_s: float, n: int, *, users: int = 5) -> Batch:
    """n examples within a second; the first has no user, every second no tag, every third is positive."""
    at = np.arange(n)
    fids = USER | (at % users).astype(np.uint64)
    fids[0] = missing_fid(USER)
    offsets = np.concatenate([[0], np.cumsum(at % 2)])
    tags = (slot_prefix("tags", 2) | np.uint64(7)) + np.zeros(offsets[-1], np.uint64)
    return Batch(
        n,
        {"user": FidColumn(fids), "tags": FidColumn(tags, offsets)},
        np.where(at % 4 == 0, np.nan, 2.0)[:, None].astype(np.float32),
        (int(begin_s * S) + at * S // n).astype(np.int64),
        (at % 3 == 0).astype(np.float32),
    )


def observer() -> StreamObserver:
    """With time for every example."""
    times = iter(range(0, 10**9, 100))
    return StreamObserver(COLUMNS, SETTINGS, lambda: float(next(times)))


def test_stride_thins_rejected_records_like_examples() -> None:
    strided = StreamObserver(COLUMNS, SETTINGS, stride=10)
    strided.observe(batch(101.0, 30), np.full(30, 0.25, np.float32), None)
    strided.record_rejected(15)
    assert strided.snapshot().windows[10].sums[:2].tolist() == [30, 1.5]


def test_every_example_is_counted_in_its_window() -> None:
    own = observer()
    own.observe(batch(101.0, 30), np.full(30, 0.25, np.float32), {"w": np.full(4, 0.5, np.float32)})
    own.record_rejected(7)
    own.observe(batch(109.5, 40), np.full(40, 0.25, np.float32), None)
    # What comes late belongs to the window of now.
    own.observe(batch(102.0, 10), np.full(10, 0.25, np.float32), None)
    found = own.snapshot()
    assert found.clock_us == int(109.5 * S) + 39 * S // 40
    assert sorted(found.windows) == [10, 11]
    first, later = found.windows[10], found.windows[11]
    assert (first.example_count, later.example_count) == (50, 30)
    sums = WindowTotals(*first.sums.tolist())
    scores = ScoreTotals(*first.scores[0].tolist())
    assert (sums.sample, sums.rejected, scores.labels) == (50, 7, 17)
    assert scores.predictions == 12.5
    assert np.isclose(scores.losses, -(17 * np.log(0.25) + 33 * np.log(0.75)))
    assert (sums.gradients, sums.norms) == (1, 0.0)
    users, tags, prices = first.values.sum(axis=2)
    assert (users[MISSING], tags[MISSING], prices[MISSING]) == (2, 25, 13)
    assert first.values.sum() == 3 * 50
    np.testing.assert_allclose(first.moments[0], [37, 37 * np.arcsinh(2), 37 * np.arcsinh(2) ** 2])


def test_examples_without_predictions_count_only_for_the_label_metrics() -> None:
    def metrics_of(*predictions: float) -> dict[str, float]:
        own, monitored = observer(), MetricSet(COLUMNS)
        for prediction in predictions:
            own.observe(batch(101.0, 900), np.full(900, prediction, np.float32), None)
        seen = Observation.empty(COLUMNS).merged_with(own.snapshot().windows[10].copy())
        assert seen.sampled_count == 900 * len(predictions)
        return dict(zip(monitored.names, monitored.compute(seen, np.empty(0)).values, strict=True))

    scored, unscored = metrics_of(0.25), metrics_of(np.nan)
    assert unscored["label"] == scored["label"]
    assert np.isnan(unscored["calibration"])
    assert metrics_of(0.25, np.nan)["calibration"] == scored["calibration"]


def test_unseen_ids_are_reported_only_after_a_warm_up_period() -> None:
    own = observer()
    for second in range(0, 60, 5):
        users = 5 if second < 40 else 9
        own.observe(batch(1_000 + second, 50, users=users), np.full(50, 0.5, np.float32), None)
        windows = own.snapshot().windows
    reported = {number: tuple(seen.unseen[0]) for number, seen in windows.items()}
    assert reported[101] == (0, 0)
    assert reported[103] == (100, 0)
    assert reported[104] == (100, 4)
    assert reported[105] == (100, 0)


def test_reported_state_is_not_mutated_later() -> None:
    own = observer()
    own.observe(batch(101.0, 30), np.full(30, 0.5, np.float32), None)
    reported = own.snapshot()
    own.observe(batch(102.0, 30), np.full(30, 0.5, np.float32), None)
    assert (reported.windows[10].example_count, own.snapshot().windows[10].example_count) == (
        30,
        60,
    )


def test_window_closes_once_all_workers_have_passed_it() -> None:
    windows = GuardWindows(COLUMNS, SETTINGS.window_s)
    workers = {name: observer() for name in "ab"}

    def learn(name: str, second: float) -> list[tuple[int, float]]:
        own = workers[name]
        own.observe(batch(second, 20), np.full(20, 0.5, np.float32), None)
        windows.record(name, own.snapshot())
        return [
            (number, seen.example_count) for number, seen in windows.take_closed_windows(workers)
        ]

    assert learn("a", 101) == learn("b", 101) == []
    assert learn("a", 112) == learn("b", 113) == []
    assert learn("a", 121) == []
    opened = windows.current_window(workers)
    assert opened is not None
    assert (opened[0], opened[1].example_count, round(opened[2], 1)) == (11, 40, 0.4)
    assert learn("b", 122) == [(11, 40)]
    # One that stands is not waited for beyond a window, and one that waits for records has none.
    assert learn("a", 145) == [(12, 40)]
    # Whoever looks again only after a minute was paused, and cannot say that nothing came.
    windows.add_idle_time("a", 60.0)
    assert [number for number, _ in windows.take_closed_windows({"a": None})] == [13]
    for _ in range(28):
        windows.add_idle_time("a", 1.0)
    assert [number for number, _ in windows.take_closed_windows({"a": None})] == [14, 15, 16]
    # If workers take turns, the one that seems to lag has only reported earlier.
    windows.waits_for_all = True
    assert learn("a", 171) == learn("b", 172) == learn("a", 195) == learn("b", 173) == []
    assert learn("b", 181) == [(17, 60)]
    assert windows.current_window(workers) is None


def test_turn_that_a_worker_passed_too_quickly_does_not_look_empty() -> None:
    windows, workers, closed = GuardWindows(COLUMNS, 10.0), {"a": observer(), "b": observer()}, []
    windows.waits_for_all = True
    # Worker b's turn has window 12, which its jump discards before it is reported.
    for name, seconds in (("a", [101, 111]), ("b", [112]), ("b", [121, 5_001]), ("a", [131])):
        for second in seconds:
            workers[name].observe(batch(second, 20), np.full(20, 0.5, np.float32), None)
        windows.record(name, workers[name].snapshot())
        closed += windows.take_closed_windows(workers)
    windows.waits_for_all = False  # the remaining windows close after the turns have ended
    assert [*closed, *windows.take_closed_windows(workers)] == []


def test_window_that_a_fast_backfill_left_half_reported_is_skipped() -> None:
    """Its few examples would look like a drop in traffic, and raise an alarm."""
    windows, own, closed = GuardWindows(COLUMNS, SETTINGS.window_s), observer(), []
    # The jump exceeds the limit of new windows, so the worker discards window 12.
    for seconds in ([101, 111, 121], [125, 5_001, 5_011, 5_021]):
        for second in seconds:
            own.observe(batch(second, 20), np.full(20, 0.5, np.float32), None)
        windows.record("a", own.snapshot())
        closed += [number for number, _ in windows.take_closed_windows({"a"})]
    assert closed == [11, 501]


@pytest.mark.parametrize("loss", LOSSES.values(), ids=lambda loss: loss.name)
def test_stream_statistics_are_excluded_from_the_gradient_norm(loss: Loss) -> None:
    """However large: else a calibrated model, or one of another loss, has alarms about its gradients."""
    own = observer()
    own.reset()
    kept = (QUANTILES, BASE, SCALING, loss.variable, WARM_UP.name)
    gradients = {name: np.full(4, 1e6, np.float32) for name in (*kept, BATCH_SHARE, STEP_SCALES)}
    gradients["linear"] = np.array([3.0, 4.0], np.float32)
    own.observe(batch(100.0, 40), np.full(40, 0.25, np.float32), gradients)
    (window,) = own.snapshot().windows.values()
    sums = WindowTotals(*window.sums.tolist())
    assert sums.gradients == 1
    assert np.isclose(sums.norms, np.log(5.0))


def test_a_slow_stream_is_sampled_in_full_and_a_fast_one_within_the_budget():
    predictions = np.full(300, 0.25, np.float32)
    slow, fast = observer(), StreamObserver(COLUMNS, SETTINGS, lambda: 0.0)
    for _ in range(20):
        slow.observe(batch(101.0, 300), predictions, None)
        fast.observe(batch(101.0, 300), predictions, None)
    assert slow.snapshot().windows[10].sampled_count == 6_000
    assert 1_000 < fast.snapshot().windows[10].sampled_count <= 2_000


def test_windows_between_the_history_and_the_live_stream_are_not_checked() -> None:
    windows, closed = GuardWindows(COLUMNS, 10.0, until_us=165 * S), []
    for stage, times_s in (("history", (101, 111, 121, 131)), ("live", (166, 171, 181))):
        own = observer()
        for begin_s in times_s:
            own.observe(batch(begin_s, 30), np.full(30, 0.25, np.float32), None)
            windows.record(stage, own.snapshot())
            closed += [number for number, _ in windows.take_closed_windows([stage])]
            assert (windows.current_window([stage]) is None) == (begin_s < 170)
    assert closed == [11, 12, 17]


def test_sample_covers_every_position_of_a_slate() -> None:
    own, size = observer(), 25 * 1_000
    own.observe(batch(101.0, size, users=25), np.full(size, 0.25, np.float32), None)
    counts = own.snapshot().windows[10].values[0].sum(axis=1)
    assert counts.sum() == 1_000
    assert counts.max() <= 90  # two positions may share a bucket


def test_attributes_that_a_feed_does_not_log_raise_no_alarm(tmp_path) -> None:
    job = parse_job(job_text(**LOOP | FEED), file="job.yaml", folder=tmp_path)
    plan = resolve_plan(job, follow=True)
    monitored = MetricSet(
        ObservedColumns.from_layout(plan.examples.features.layout, plan.train.metrics)
    )
    mask = monitored.metrics_to_check_mask(np.zeros(len(monitored.names)))
    assert {name.split()[-1] for name in np.array(monitored.names)[~mask]} == {"price"}
