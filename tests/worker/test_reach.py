"""A feed reports its catalog coverage, the wait of its new items, and its clicks by source."""

from __future__ import annotations

import json
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest
from rich.console import Console

from tests.cluster.status_page.synthetic import job_at
from tests.conditions import until
from tests.worker.test_earnings import (
    LABELS,
    N,
    clicked,
    earnings_of,
    joined,
    log_of,
    slates,
    state_after,
)
from tests.worker.test_served import plan_of
from trilith.api.loop import Loop
from trilith.cli.admin.status_screen import status_panel
from trilith.cli.outcome import outcome_table
from trilith.cluster.coordinator.stream_state import restore_metrics, summarize_metrics
from trilith.cluster.status_page.metrics import JobMetrics
from trilith.ingest.arrow import filter_rows
from trilith.ingest.joiner.outputs import choose_output_partitions
from trilith.model.logged_columns import CATALOG, SOURCE, WAIT
from trilith.tools.report.outcome import run_results
from trilith.tools.report.run import Run
from trilith.tools.report.run_page import build_run_report
from trilith.worker.accounting.merging import merge_states
from trilith.worker.metrics.heads import new_metrics
from trilith.worker.metrics.progress import RunProgress
from trilith.worker.metrics.retrieval import RetrievalMetrics, RetrievalSample
from trilith.worker.metrics.spec import LoopSpec, MetricsSpec


def feed_log(items, clicks=0, *, size=100, source="popular", wait=np.nan, **more):
    """Return one request with one item per second. NaN stands for null."""
    logged = {CATALOG: size, SOURCE: source, WAIT: wait}
    return log_of(np.array(items)[:, None], np.array(clicks).reshape(-1, 1), **logged, **more)


# Item 1 logs its wait twice. The five waits are 10, 20, 30, 40 and 140 seconds.
SMALL = feed_log(
    [1, 1, 2, 3, 4, 5, 6, 6],
    [1, 0, 0, 0, 0, 1, 1, 0],
    size=[9] * 7 + [8],
    source=["trial"] * 5 + ["own items"] * 3,
    wait=[10, 11, 20, 30, 40, 140, np.nan, np.nan],
)
EXPECTED = {
    "loop_catalog_items": 8,
    "loop_coverage": 0.75,
    "loop_new_item_wait_p50_s": 30,
    "loop_new_item_wait_p90_s": 100,
    "loop_impressions_from_own_items": 3,
    "loop_clicks_from_own_items": 2,
    "loop_impressions_from_trial": 5,
    "loop_clicks_from_trial": 1,
}


def small_metrics():
    metrics = new_metrics(MetricsSpec(loop=LoopSpec("click")))
    metrics.earnings.update([SMALL])
    return metrics


@pytest.mark.parametrize("split", range(1, 8))
def test_the_metrics_do_not_depend_on_how_records_are_split_or_ordered(split):
    parts = SMALL.slice(split), SMALL.slice(0, split)
    merged = earnings_of(parts[0])
    merged.merge(earnings_of(parts[1]))
    assert merged.reach.metrics() == earnings_of(*parts).reach.metrics() == pytest.approx(EXPECTED)


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"negatives": {"keep": 0.1}, "statistics": "auto"},
        {"join": {"labels": LABELS, "policy": "two_windows", "first_window": "20s"}},
        {
            "join": {"labels": LABELS, "policy": "fake_negatives"},
            "label": {"column": "click", "loss": "fake_negative_weighted"},
        },
    ],
    ids=["wait", "sampled", "two_windows", "fake_negatives"],
)
def test_two_workers_that_restart_count_each_item_and_click_once(tmp_path, keys):
    plan, clicks, request = plan_of(tmp_path, **keys), clicked(0.2, 3), np.arange(N)
    # Request r shows items r, r + 1 and r + 2, so items 0 to 20 first wait 0, 0, 0, 1, ... 18 seconds.
    logged = {
        CATALOG: 3_005 - request,
        SOURCE: np.where(request % 4, "popular", "new"),
        WAIT: np.where(request < 19, request, np.nan),
    }
    examples = joined(tmp_path, log_of(request[:, None] + np.arange(3), clicks, **logged))
    parts = {
        f"p{n}": filter_rows(examples, choose_output_partitions(examples, 2, "") == n)
        for n in range(2)
    }
    saved = merge_states([state_after(plan, *part, 0, 700) for part in parts.items()])
    later = [state_after(plan, *part, 400, 10**6, saved) for part in parts.items()]
    found = restore_metrics(
        merge_states([saved, *later]), plan.train.metrics
    ).earnings.reach.metrics()
    assert found == {
        "loop_catalog_items": 2_006,
        "loop_coverage": 1_002 / 2_006,
        "loop_new_item_wait_p50_s": 8,
        "loop_new_item_wait_p90_s": 16,
        "loop_impressions_from_new": 750,
        "loop_clicks_from_new": clicks[::4].sum(),
        "loop_impressions_from_popular": 2_250,
        "loop_clicks_from_popular": clicks.sum() - clicks[::4].sum(),
    }


def test_expired_items_leave_the_coverage_also_when_workers_merge(tmp_path):
    features = [{"name": "item", "kind": "categorical", "ttl": "39s"}]
    plan = plan_of(tmp_path, features=features, serve={"recommend": {"item": "item"}})
    logs = feed_log(range(N)), feed_log([N - 1, -1], first=N + 9)
    states = [state_after(plan, f"p{n}", log, 0, N) for n, log in enumerate(logs)]
    for state, expected in ((states[0], 0.4), (merge_states(states), 0.3)):
        assert (
            summarize_metrics(restore_metrics(state, plan.train.metrics))["loop_coverage"]
            == expected
        )
    assert earnings_of(*logs).metrics()["loop_coverage"] == 1


def test_items_and_hit_rates_of_a_past_log_are_not_reported_as_recent():
    spec = MetricsSpec(loop=LoopSpec("click", starts_from_log=True))
    log = feed_log([1, 2, 3, 4], [0] * 4, wait=[1e7, 1e7, 1e7, 2])
    first, second, merged = (new_metrics(spec) for _ in range(3))
    first.earnings.update([log.slice(0, 3)])
    second.earnings.update([log.slice(3)])
    second.merge(first)
    merged.restore(second.to_dict())
    merged.retrieval, items = RetrievalMetrics(1, 10**6, 10), np.ones((2, 1), np.uint64)
    sample = RetrievalSample(np.arange(2), items[:, 0], items, items, 1.0, items[:, 0])
    merged.retrieval.update(sample, log["event_ts_us"].to_numpy()[:2] - 10**7)
    found = summarize_metrics(merged)
    assert (found["loop_new_item_wait_p90_s"], found["hr@1"], found["window_hr@1"]) == (2, 1, None)


def test_a_large_catalog_is_sampled_and_the_state_stays_small():
    items = np.arange(50 * N)
    log = feed_log(items, size=100 * N, wait=items, source=(items % 50).astype(str))
    earnings = earnings_of(log.slice(0, 2 * N))
    earnings.merge(earnings_of(log.slice(2 * N, 20 * N), log.slice(22 * N)))
    found, state = earnings.metrics(), earnings.reach.to_dict()
    assert found["loop_coverage"] == earnings_of(log).metrics()["loop_coverage"]
    assert found["loop_coverage"] == pytest.approx(0.5, rel=0.05)
    assert found["loop_new_item_wait_p50_s"] == 49_499.5
    assert found["loop_impressions_from_other"] == 34 * N
    assert (len(state["shown"]), len(state["waits"]), len(state["sources"])) == (65_536, 24_000, 17)


@pytest.mark.parametrize("columns", [{}, {SOURCE: 7}, {CATALOG: np.nan, SOURCE: "a", WAIT: 1.0}])
def test_a_loop_without_catalog_sizes_keeps_its_metrics_and_state(columns):
    plain, other = (earnings_of(log_of(slates(7, 0.5), 1, **extra)) for extra in ({}, columns))
    assert (other.metrics(), other.to_dict()) == (plain.metrics(), plain.to_dict())
    assert [*other.to_dict()["earnings"]] == ["label", "catalog", "periods"]
    assert "loop_coverage" not in other.metrics()


def test_a_state_of_an_earlier_release_starts_the_metrics_from_zero():
    old, new = (new_metrics(MetricsSpec(loop=LoopSpec("click"))) for _ in range(2))
    old.earnings.update([log_of(slates(7, 0.5), 1, first=-N)])
    assert new.restore(old.to_dict()) == []
    new.earnings.update([SMALL])
    assert new.earnings.reach.metrics() == pytest.approx(EXPECTED)
    assert new.earnings.total().requests == N + 8


@pytest.mark.parametrize("name", [SOURCE, WAIT, CATALOG, "item"])
@pytest.mark.parametrize("values", [[None, None], [np.inf, -1.0], ["[/x]", ""], [[1, 2], None]])
def test_unusual_values_give_finite_metrics(name, values):
    log = feed_log([1, 2], wait=1).drop_columns(name).append_column(name, pa.array(values))
    assert json.dumps(earnings_of(log).metrics(), allow_nan=False)


def test_every_report_shows_the_catalog_coverage_metrics():
    metrics, job = small_metrics(), job_at(900.0, np.random.default_rng(1))
    progress = RunProgress(loop=metrics.earnings.metrics())
    job = replace(job, status=replace(job.status, metrics=summarize_metrics(metrics)))
    found = run_results("shop", progress, metrics, None)
    assert {name: found[name] for name in EXPECTED} == pytest.approx(EXPECTED)
    for shown, row in (
        (status_panel(job.status), "own items 3 2 0.6667"),
        (outcome_table(found), "clicks from own items │ 2 of 3 impressions"),
    ):
        text = " ".join(
            "".join(segment.text for segment in Console(width=200).render(shown)).split()
        )
        for part in ("75.0% of 8 items shown", "30.00 s median; p90 1 min 40 s", row):
            assert part in text
    samples = {
        (sample.name.removeprefix("trilith_loop_"), *sample.labels.values()): sample.value
        for family in JobMetrics(lambda: job).collect()
        for sample in family.samples
    }
    assert (samples["coverage",], samples["catalog_items",]) == (0.75, 8)
    assert samples["new_item_wait_seconds", "0.5"] == 30
    assert samples["source_impressions_total", "own_items"] == 3
    assert samples["source_clicks_total", "trial"] == 1
    page = build_run_report(Run("shop", metrics, progress, (), ""), found)
    assert ("Catalog coverage", "75.0%") in [(tile.name, tile.value) for tile in page.tiles]
    assert page.tables[0].rows == (("trial", "5", "1", "0.2000"), ("own items", "3", "2", "0.6667"))


@pytest.mark.system
def test_running_loop_computes_exposure_metrics_from_its_impressions(tmp_path):
    plan = plan_of(
        tmp_path,
        join={"labels": {"click": {"window": "100ms"}}, "lateness": "100ms", "idle": "100ms"},
        serve={"listen": "127.0.0.1:0", "impressions": {"item": "item"}},
        events={"path": "events", "listen": "127.0.0.1:0"},
    )
    with Loop(plan) as loop:
        loop.append("impressions", SMALL.drop_columns(["click", "event_ts_us"]).to_pylist())
        until(lambda: loop.progress.loop.get("loop_requests") == 8, "the metrics are reported")
        found = loop.progress.loop
    assert (found["loop_impressions_from_trial"], found["loop_new_item_wait_p50_s"]) == (5, 30)
