"""A closed loop reports its clicks per request, its concentration and its lift, and is judged by them."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from rich.console import Console

from tests.cluster.status_page.synthetic import job_at
from tests.conditions import until
from tests.worker.test_served import plan_of
from trilith.api.loop import Loop
from trilith.cli.admin.status_screen import status_panel
from trilith.cli.progress_line import progress_line
from trilith.cli.reporter import progress_panel
from trilith.cluster.coordinator.stream_state import restore_metrics, summarize_metrics
from trilith.cluster.status_page.metrics import JobMetrics
from trilith.ingest.arrow import concat_batches, filter_rows
from trilith.ingest.joiner.joiner import Joiner
from trilith.ingest.joiner.outputs import choose_output_partitions
from trilith.ingest.joiner.records import AFTER_ALL
from trilith.job import load_job
from trilith.job.opening.join import resolve_join_spec
from trilith.tools.report.outcome import run_results
from trilith.tools.report.run import Run
from trilith.tools.report.run_page import build_run_report
from trilith.worker.accounting.ledger import Ledger
from trilith.worker.accounting.merging import merge_states
from trilith.worker.accounting.quarantine import Quarantine
from trilith.worker.accounting.state import WorkerState
from trilith.worker.learning.step import BatchResult
from trilith.worker.metrics.assessment import assess_job_quality
from trilith.worker.metrics.earnings import Earnings
from trilith.worker.metrics.heads import new_metrics
from trilith.worker.metrics.loop_diagnosis import assess_closed_loop, diagnose_closed_loop
from trilith.worker.metrics.progress import RunProgress
from trilith.worker.metrics.progressive import state_kept_after_reset
from trilith.worker.metrics.spec import LoopSpec, MetricsSpec
from trilith.worker.stream.micro_batch import MicroBatch
from trilith.worker.stream.preparation import prepare_batches

N, SECOND, START = 1_000, 10**6, 1_800_000_000 * 10**6
LABELS = {"buy": {"window": "2m"}, "click": {"window": "1m"}}


def log_of(items, clicks, *, first=0, every_s=1, **per_request):
    """Return the examples of slates. `items` and `clicks` have one row per request."""
    n, places = items.shape
    request = first + np.repeat(np.arange(n), places)
    columns = {
        "request_id": request,
        "event_ts_us": START + request * every_s * SECOND,
        "position": np.tile(np.arange(places), n),
        "item": items.ravel(),
        "click": np.broadcast_to(clicks, items.shape).ravel().astype(np.int8),
    }
    more = {name: np.broadcast_to(value, n).repeat(places) for name, value in per_request.items()}
    return pa.record_batch(columns | more)


def earnings_of(*logs, **spec):
    earnings = Earnings(LoopSpec("click", **spec))
    for log in logs:
        earnings.update([log])
    return earnings


def slates(catalog, share, places=1):
    """Return slates in which item 0 comes first with this share, after every item has been shown once."""
    first = np.where(np.arange(N) % 100 < 100 * share, 0, 1 + np.arange(N) % (catalog - 1))
    first[:catalog] = np.arange(catalog)
    return (first[:, None] + np.arange(places)) % catalog


def clicked(rate, places=1):
    return np.random.default_rng(1).random((N, places)) < rate


def joined(folder, log):
    job = load_job(folder / "job.yaml")
    joiner = Joiner(resolve_join_spec(job))
    acted = filter_rows(log, log["click"].to_numpy() == 1).to_pylist()
    actions = [
        record | {"action": name, "event_ts_us": record["event_ts_us"] + (at % 50 + wait) * SECOND}
        for at, record in enumerate(acted)
        for name, wait in (("click", 0), ("buy", 5))
    ]
    steps = [joiner.step(log.drop_columns("click"), pa.RecordBatch.from_pylist(actions), START)]
    steps.append(joiner.step(None, None, AFTER_ALL))
    return concat_batches([step.examples for step in steps if step.examples is not None])


def state_after(plan, partition, records, begin, end, before=None):
    ledger = Ledger(new_metrics(plan.train.metrics), Quarantine(None))
    ledger.reset_to_state(
        before and replace(before, metrics=state_kept_after_reset(before.metrics))
    )
    own = records.slice(begin, end - begin)
    times = own["event_ts_us"].to_numpy()
    raw = MicroBatch(0, len(own), (partition,), (begin,), None, np.arange(len(own)), own, times)
    for batch in prepare_batches([raw], plan.examples, lambda _: 250, keeps_raw=True):
        ledger.record_outcome(batch, BatchResult(np.full(batch.batch.size, 0.5, np.float32)))
    return WorkerState.decode(ledger.state().encode())


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"negatives": {"keep": 0.1}},
        {"statistics": "auto"},
        {"join": {"labels": LABELS, "policy": "two_windows", "first_window": "20s"}},
        {
            "join": {"labels": LABELS, "policy": "fake_negatives"},
            "label": {"column": "click", "loss": "fake_negative_weighted"},
            "statistics": "auto",
        },
    ],
    ids=["wait", "sampled", "tallied", "two_windows", "fake_negatives"],
)
def test_two_workers_that_restart_count_each_request_and_click_once(tmp_path, keys):
    plan, items, clicks = plan_of(tmp_path, **keys), slates(7, 0.6, 3), clicked(0.2, 3)
    log = log_of(items, clicks, served_randomly=np.arange(N) % 2)
    examples = joined(tmp_path, log)
    parts = {
        f"p{n}": filter_rows(examples, choose_output_partitions(examples, 2, "") == n)
        for n in range(2)
    }
    # The restart splits a slate, and some records are read again.
    saved = merge_states([state_after(plan, *part, 0, 700) for part in parts.items()])
    later = [state_after(plan, *part, 400, 10**6, saved) for part in parts.items()]
    total = restore_metrics(merge_states([saved, *later]), plan.train.metrics).earnings.total()
    shares = np.bincount(items[::2, 0]) / (N / 2)
    assert (total.requests, total.clicks) == (N, clicks.sum())
    assert total.top_item_share == shares.max()
    assert total.effective_items == pytest.approx(1 / (shares @ shares))
    assert total.lift == pytest.approx(earnings_of(log).total().lift)


@pytest.mark.parametrize(
    "position", [None, [1, 2, 3], [0, 0, 0], ["top", "", "-4"], [[1], [], None]]
)
def test_requests_are_counted_for_any_logged_position(position):
    log = log_of(slates(7, 0.5, 3), 1).drop_columns("position")
    log = log if position is None else log.append_column("position", pa.array(position * N))
    assert earnings_of(log.slice(0, 100), log.slice(100)).total().clicks_per_request == 3


def test_recent_metrics_follow_a_change_and_the_state_stays_small():
    items = np.arange(20 * N)[:, None]
    before = log_of(items, 1, every_s=3_600)
    earnings = earnings_of(before, log_of(0 * items[: 2 * N], 0, first=20 * N * 3_600))
    found = earnings.metrics()
    assert (found["loop_recent_clicks_per_request"], found["loop_clicks"]) == (0, 20 * N)
    assert (found["loop_recent_top_item_share"], found["loop_top_item_share"]) == (
        1,
        pytest.approx(1 / 11, abs=1e-3),
    )
    assert len(earnings.periods()) < 100
    assert max(len(traffic.items) for _, traffic in earnings.periods()) == 128


def test_recent_clicks_leave_out_requests_that_still_await_their_clicks():
    log = log_of(slates(7, 0.5), np.arange(N)[:, None] < N - 300)
    assert earnings_of(log, pending_s=300).metrics()["loop_recent_clicks_per_request"] == 1
    for pending_s, rate in ((300, 1), (900, 1), (N, None)):
        metrics = earnings_of(log, pending_s=pending_s).metrics()
        assert (
            metrics["loop_clicks_per_request"] == metrics["loop_recent_clicks_per_request"] == rate
        )
        assert pending_s <= metrics["loop_pending_requests"] <= pending_s + N / 24


def test_state_without_reward_metrics_keeps_its_other_metrics():
    old, new = new_metrics(MetricsSpec()), new_metrics(MetricsSpec(loop=LoopSpec("click")))
    old.update(np.float32([0.5]), np.float32([1]), np.array([START]))
    assert new.restore(old.to_dict()) == []
    assert (new.totals().examples, new.earnings.metrics()["loop_requests"]) == (1, 0)


@pytest.mark.parametrize("rate", [0.3, 0.06])
def test_interval_covers_the_true_lift_despite_correlated_clicks(rate):
    rng, n, covered = np.random.default_rng(7), 1_500, []
    for _ in range(300):
        is_random = rng.random(n) < 0.15
        clicks = rng.random(n) < np.where(is_random, rate, 1.5 * rate)
        log = log_of(np.zeros((n, 3), int), clicks[:, None], every_s=0, served_randomly=is_random)
        if (lift := earnings_of(log, names_items=False).total().lift) is not None:
            covered.append(lift.low <= 0.5 <= lift.high)
    assert len(covered) > 290
    assert 0.92 <= np.mean(covered) <= 0.985


RANDOM = np.arange(N) % 3 == 0


def with_lift(items, policy, random, first=0):
    clicks = clicked(np.where(RANDOM, random, policy)[:, None])
    return log_of(items, clicks, first=first, served_randomly=RANDOM, propensity=0.9)


@pytest.mark.parametrize(
    ("log", "good", "words"),
    [
        (
            log_of(slates(7, 1, 7), clicked(np.eye(7)[0] / 7, 7)),
            False,
            ["collapsed", "impressions.top"],
        ),
        (
            log_of(slates(20, 0, 20), clicked((np.arange(20) < 3) / 9, 20)),
            False,
            ["first 3 positions"],
        ),
        (log_of(slates(7, 1), clicked(0.1), propensity=1), False, ["collapsed", "do not explore"]),
        (log_of(slates(7, 1), clicked(0.1), propensity=0.9), False, ["collapsed", "features"]),
        (log_of(slates(7, 1), 0), False, ["no clicks are joined"]),
        (with_lift(slates(7, 0), 0.6, 0.6), False, ["no gain over random"]),
        (with_lift(slates(7, 0), 0, 0.2), False, ["-100%"]),
        (with_lift(slates(7, 0), 0.04, 0.03), None, ["no gain yet"]),
        (with_lift(slates(7, 1), 0.8, 0.14), True, ["95% interval +"]),
        (log_of(slates(2, 1, 2), clicked([0.5, 0], 2)), None, ["random_share"]),
        (log_of(slates(50, 0.8), clicked(0.9), propensity=0.99), None, []),
        (log_of(slates(20, 0, 20), clicked(0.2 / np.arange(1, 21), 20)), None, []),
        (log_of(slates(7, 0, 7), clicked(np.eye(7)[0], 7), greedy=1), None, []),
        (log_of(slates(7, 1, 7), clicked(np.eye(7)[0] / 7, 7)).slice(0, 700), None, []),
    ],
    ids=[
        *("all logged", "three shown", "greedy", "blind", "no feedback", "no lift", "no clicks"),
        *("unclear lift", "lift", "two items", "one best item", "position bias", "slates", "young"),
    ],
)
def test_loop_with_perfect_predictions_is_judged_by_its_reward(log, good, words):
    metrics = new_metrics(MetricsSpec(loop=LoopSpec("click", logs_all=True)))
    metrics.update(np.float32([0.01, 0.99] * 50), np.float32([0, 1] * 50), np.full(100, START))
    assert assess_job_quality(metrics).good
    metrics.earnings.update([log])
    verdict = assess_job_quality(metrics)
    assert verdict.good is good, verdict.text
    assert all(word in verdict.text for word in words), verdict.text


def test_past_lift_does_not_hide_a_recent_collapse_in_item_diversity():
    before = [with_lift(slates(7, 0), 0.8, 0.2, at * N) for at in range(5)]
    after = [with_lift(slates(7, 1), 0.2, 0.2, at * N) for at in (5, 6)]
    assert assess_closed_loop(earnings_of(*before))[0]
    assert "collapsed" in diagnose_closed_loop(earnings_of(*before, *after)).text


def test_every_display_shows_the_loops_reward_first():
    metrics = new_metrics(MetricsSpec(loop=LoopSpec("click")))
    metrics.earnings.update([log_of(slates(7, 1), RANDOM[:, None], served_randomly=RANDOM)])
    loop, problem = metrics.earnings.metrics(), diagnose_closed_loop(metrics.earnings)
    progress = RunProgress(loop=loop, loop_problem=problem)
    job = job_at(900.0, np.random.default_rng(1))
    job = replace(
        job,
        status=replace(job.status, metrics={**summarize_metrics(metrics), "auc": 0.7}),
        loop_problem=problem,
    )
    for shown in (
        progress_line(progress),
        progress_panel("shop", progress),
        status_panel(job.status),
    ):
        text = "".join(segment.text for segment in Console(width=400).render(shown)).lower()
        assert text.index("0.334") < text.index("-100%") < text.index("auc")
    samples = {
        (sample.name, *sample.labels.values()): sample.value
        for family in JobMetrics(lambda: job).collect()
        for sample in family.samples
    }
    assert samples["trilith_loop_clicks_per_request", "recent"] == 0.334
    assert samples["trilith_job_problem", "loop", "warning", "yes"] == 1
    found = run_results("shop", progress, metrics, None)
    assert (found["loop_lift"], found["loop_problem"]) == (-1, str(problem))
    page = build_run_report(Run("shop", metrics, progress, (), ""), found)
    assert (page.tiles[0].value, page.plots[0].title) == ("0.334", "Clicks per request")


@pytest.mark.system
def test_historical_data_is_not_counted_as_the_loops_traffic(tmp_path):
    pq.write_table(pa.table(log_of(slates(7, 0), 1, first=-(10**8))), tmp_path / "old.parquet")
    plan = plan_of(
        tmp_path,
        stages={"history": {"format": "parquet", "path": "old.parquet"}, "until": "2025-01-01"},
        event_time={"column": "event_ts_us", "unit": "us"},
        join={"labels": {"click": {"window": "100ms"}}, "lateness": "100ms", "idle": "100ms"},
        serve={"listen": "127.0.0.1:0", "impressions": {"item": "item"}},
        events={"path": "events", "listen": "127.0.0.1:0"},
    )
    with Loop(plan) as loop:
        loop.predict({}, [{"item": 1}, {"item": 2}])
        loop.wait_for(N + 2)
        until(lambda: loop.metrics.totals().examples == N + 2, "the metrics are reported")
        assert loop.metrics.earnings.total().requests == 1


@pytest.mark.parametrize(("pending_s", "good"), [(0, None), (600, True)])
def test_log_loss_with_fake_negatives_does_not_override_a_positive_lift(pending_s, good):
    metrics = new_metrics(MetricsSpec(loop=LoopSpec("click", pending_s)))
    metrics.update(np.float32([0.9, 0.9] * 50), np.float32([0, 1] * 50), np.full(100, START))
    is_random = np.arange(N) % 2
    clicks = np.random.default_rng(1).random(N) < np.where(is_random, 0.2, 0.9)
    metrics.earnings.update([log_of(slates(7, 0.2), clicks[:, None], served_randomly=is_random)])
    assert assess_job_quality(metrics).good is good
