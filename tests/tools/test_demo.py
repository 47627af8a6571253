"""The demo in small: all its figures, its report, and what becomes of it without answers."""

from __future__ import annotations

import itertools
import json
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pytest
from typer.testing import CliRunner, Result

from tests.browser import LEAST_INK, Look, browser, chart_coverage, open_page, take_screenshot
from tests.e2e.slates import check_self_contained
from trilith.base.clock import ManualClock
from trilith.cli.app import app
from trilith.demo.audit import count_item_errors
from trilith.demo.comparison import Comparison
from trilith.demo.earnings import RANKINGS, Earnings, compute_earnings
from trilith.demo.findings import GAIN_BAR, exactly_once_tile, finding_tiles, headline
from trilith.demo.history import FILE, History, write_history
from trilith.demo.page import demo_page
from trilith.demo.run import DemoResult, Outage, Sync
from trilith.demo.site import USERS, ClickModel, Visit
from trilith.demo.summary import summarize
from trilith.model.batch import Batch
from trilith.ps.shard.shard import Shard
from trilith.ps.state.counters import WindowedCounters
from trilith.serving.replica.replica import SyncTotals
from trilith.tools.report.page import render_page
from trilith.worker.metrics.progress import RunProgress
from trilith.worker.metrics.verdict import Verdict
from trilith.worker.stream.micro_batch import MicroBatch

if TYPE_CHECKING:
    from pathlib import Path

    from playwright.sync_api import Browser

    from trilith.base.arrays import F32

__all__ = ["browser"]

TASTE = ClickModel()
# The keys that scripts rely on.
KEYS = {
    "examples",
    "examples_per_s",
    "auc",
    "oracle_auc",
    "log_loss",
    "normalized_entropy",
    "calibration",
    "staleness_p50_s",
    "staleness_p99_s",
    "rows",
    "rows_admitted",
    "rows_expired",
    "predict_p50_ms",
    "predict_p99_ms",
    "predict_errors",
    "last_quarter_auc",
    "last_quarter_oracle_auc",
    "examples_applied",
    "frozen_at_s",
    "rows_per_sync",
    *(f"{name}_clicks_per_request" for name in ("live", "frozen", "random", "oracle")),
}
# A run shows the whole system once these are above zero.
SHOWN = ("rows_expired", "user_rows_admitted", "records_replayed", "outage_requests", "new_items")
HISTORY = 40_000


def run_demo(out: Path, seconds: int) -> Result:
    options = ["--seconds", str(seconds), "--history", str(HISTORY), "--out", str(out)]
    return CliRunner().invoke(app, ["demo", *options])


def run_trained_demo(folder: Path) -> tuple[Path, dict[str, Any]]:
    """Where a demo has reported, and its figures. On a busy machine it takes longer to learn anything."""
    for seconds in (4, 20, 60):
        out = folder / str(seconds)
        result = run_demo(out, seconds)
        assert result.exit_code == 0, result.output
        summary = json.loads((out / "summary.json").read_text(encoding="utf-8"))
        if all(summary[key] is not None for key in KEYS) and all(map(summary.get, SHOWN)):
            break
    phases = [line for line in result.output.splitlines() if line.startswith("━━")]
    findings = [line for line in result.stdout.splitlines() if str(out) not in line]
    assert len(phases) == 5
    assert max(map(len, phases + findings)) <= 100
    for line in (
        "against random ranking",
        "Frequency filter",
        "Expiry",
        "Sync",
        "5. Recovered",
        "trilith init FILE",
    ):
        assert line in result.output
    return out, summary


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, Any]]:
    """Its folder and its figures."""
    return run_trained_demo(tmp_path_factory.mktemp("demo"))


@pytest.mark.system
def test_the_demo_learns_serves_and_reports(demo: tuple[Path, dict[str, Any]]) -> None:
    out, summary = demo
    assert summary.keys() >= KEYS
    assert all(isinstance(summary[key], int | float) for key in KEYS)
    assert summary["examples"] > summary["history_events"] == HISTORY
    assert summary["predict_requests"] > 0
    assert summary["predict_errors"] == 0
    assert summary["examples"] - HISTORY <= summary["shown"] == 25 * summary["predict_requests"]
    assert summary["rows"] == summary["rows_admitted"] - summary["rows_expired"]
    assert summary["history_rows"] > 0
    html = (out / "report.html").read_text(encoding="utf-8")
    check_self_contained(html)
    assert html.count("data-chart=") == 6
    assert "nothing was measured" not in html


@pytest.mark.system
def test_demo_shows_admission_expiry_sync_and_shard_recovery(demo) -> None:
    out, summary = demo
    assert all(summary[key] > 0 for key in SHOWN)
    assert summary["user_rows_admitted"] < summary["user_ids_seen"]
    assert summary["bytes_per_sync"] > 8 * summary["rows_per_sync"] > 0
    assert 0 < summary["live_rows_per_sync"] < summary["rows"] / 10
    assert summary["examples_applied"] == summary["examples_logged"] == summary["examples"]
    assert summary["views_miscounted"] == 0
    html = (out / "report.html").read_text(encoding="utf-8")
    assert "not measured" not in html
    assert "It survives a killed shard" in html


@pytest.mark.parametrize(
    ("applied", "miscounted", "good"),
    [(9, 0, True), (8, 0, False), (10, 0, False), (9, 1, False), (0, 0, False)],
)
def test_any_difference_from_the_log_fails_the_exactly_once_check(
    applied, miscounted, good
) -> None:
    summary = {"examples_logged": 9, "examples_applied": applied, "views_miscounted": miscounted}
    assert exactly_once_tile(summary).good is good


@pytest.mark.system
@pytest.mark.parametrize(
    ("counts", "errors"),
    [([2, 3, 1], 0), ([2, 1, 0], 0), ([1, 3, 1], 1), ([3, 0, 1], 2), ([2, 3, 4], 3)],
)
def test_the_audit_finds_the_lost_and_repeated_views_of_items(counts, errors) -> None:
    """Item 0 has only recent views, and item 2 only one that may have expired."""
    views = np.array([1, 2, 1, 0, 1, 0])
    assert count_item_errors(counts.__getitem__, views, np.arange(6) >= 3) == errors


@pytest.mark.more
def test_the_demo_fails_if_the_shard_loses_an_update(tmp_path, monkeypatch) -> None:
    """From a planted bug: the shard advances its offsets, but drops the counters of every other push."""
    merge, calls = WindowedCounters.merge, itertools.count()
    monkeypatch.setattr(
        WindowedCounters,
        "merge",
        lambda self, rows, updates: rows if next(calls) % 2 else merge(self, rows, updates),
    )
    result = run_demo(tmp_path, 2)
    assert (result.exit_code, "FAILED" in result.output) == (1, True), result.output


@pytest.mark.system
@pytest.mark.more
@pytest.mark.timeout(600)
@pytest.mark.parametrize("trains_live", [True, False])
def test_the_demo_beats_its_frozen_copy_only_if_it_trains_live(tmp_path, monkeypatch, trains_live):
    push = Shard.push

    def push_without_live_gradients(shard, update):
        is_live = any(span.partition.startswith("live@") for span in update.spans)
        return push(shard, replace(update, rows={}, dense={}) if is_live else update)

    if not trains_live:
        monkeypatch.setattr(Shard, "push", push_without_live_gradients)
    result = CliRunner().invoke(app, ["demo", "--history", "1000000", "--out", str(tmp_path)])
    assert result.exit_code == 0, result.output
    gain = json.loads((tmp_path / "summary.json").read_text())["final_gain_over_frozen"]
    assert (gain >= GAIN_BAR) is trains_live, gain


@pytest.mark.parametrize(
    ("final_clicks", "examples", "live_s", "good"),
    [
        (2.1, 4_000, 12, True),
        (2.06, 4_000, 12, False),
        (2.0, 3_999, 12, None),
        (2.0, 4_000, 11, None),
    ],
)
def test_clicks_check_needs_a_win_over_the_frozen_copy_after_the_recovery(
    final_clicks, examples, live_s, good
) -> None:
    # The first visit was served from old weights, during the outage.
    clicks = [[1.5, final_clicks], [2.0, 2.0], [1.0, 1.0], [3.0, 3.0]]
    seen = DemoResult(10, Comparison(ManualClock(), TASTE), 2, live_s=2)
    seen.progress = [RunProgress(examples=10 + examples, elapsed_s=2 + live_s)]
    seen.outage = Outage(killed_s=4, recovered_s=5, synced_s=7, lost_records=1)
    seen.earnings = Earnings(np.array([6, 8]), dict(zip(RANKINGS, np.array(clicks), strict=True)))
    tiles = {tile.name: tile for tile in finding_tiles(summarize(seen))}
    assert tiles["Clicks per request"].good is good


@pytest.mark.system
@pytest.mark.parametrize("look", ["light", "dark", "phone"])
def test_demo_report_draws_all_charts(
    demo: tuple[Path, dict[str, Any]], browser: Browser, look: Look
) -> None:
    with open_page(browser, (demo[0] / "report.html").as_uri(), look) as page:
        take_screenshot(page, f"report-{look}")
        drawn = chart_coverage(page)
        assert len(drawn) == page.locator("[data-chart]").count() == 6
        assert min(drawn) > LEAST_INK


def examples_with_truth(n: int, rng: np.random.Generator, at: int) -> tuple[MicroBatch, Batch, F32]:
    """Examples, and the true probability of each."""
    users, items = rng.integers(0, 50, (2, n))
    times = np.full(n, 1_700_000_000_000_000)
    truth = TASTE.probability(users, items, times).astype(np.float32)
    columns = pa.RecordBatch.from_pydict({"user": users, "item": items, "position": [0] * n})
    labels = (rng.uniform(size=n) < truth).astype(np.float32)
    batch = Batch(n, {}, np.zeros((n, 0), np.float32), times, labels)
    places = np.arange(at, at + n)
    return MicroBatch(at, at + n, ("p",), (at,), None, places, columns, times), batch, truth


def test_the_demo_writes_only_into_a_folder_of_its_own(tmp_path: Path) -> None:
    (tmp_path / "quarantine.jsonl").write_text("of a job")
    (tmp_path / "clicks.csv").write_text("data")
    result = CliRunner().invoke(app, ["demo", "--seconds", "2", "--out", str(tmp_path)])
    assert result.exit_code == 2
    assert "is not empty: it has clicks.csv" in " ".join(result.output.replace("│", " ").split())
    assert (tmp_path / "quarantine.jsonl").read_text() == "of a job"


def test_all_rankings_are_scored_on_the_same_visits() -> None:
    items = np.arange(5)
    truth = TASTE.probability(np.array([3]), items, np.array([0]))
    visits = [Visit(at_s, 0, 3, items, np.array([1, 0])) for at_s in (1.0, 2.0)]
    highest_id_first: Any = SimpleNamespace(predict=lambda columns: columns["item"])
    found = compute_earnings(visits, TASTE, highest_id_first)
    assert found is not None
    for name, (first, second) in {
        "live": truth[[1, 0]],
        "frozen": truth[[4, 3]],
        "random": np.full(2, truth.mean()),
        "oracle": np.sort(truth)[[-1, -2]],
    }.items():
        assert found.clicks[name] == pytest.approx([first + second / 2**0.5] * 2)
    assert compute_earnings([], TASTE, highest_id_first) is None


def test_a_history_has_both_rare_and_returning_users_in_time_order(tmp_path: Path) -> None:
    end_us = 1_700_000_000_000_000
    write_history(History(HISTORY + 1, end_us), TASTE, tmp_path)
    table = pa.ipc.open_file(tmp_path / FILE).read_all()
    times, users = table["event_ts_us"].to_numpy(), table["user"].to_numpy()
    assert len(times) == HISTORY + 1
    assert (np.diff(np.append(times, end_us)) > 0).all()
    impressions = np.unique(users[users >= USERS], return_counts=True)[1]
    # The default history needs this share of returning users to hold a million embeddings.
    assert np.bincount(impressions) / HISTORY == pytest.approx([0, 0.15, 0.4], abs=0.01)


def test_live_metrics_leave_out_the_history_and_the_check_leaves_out_the_recovery() -> None:
    # The sync at 1 s has the history's age as its staleness, and the one at 5 s waited for the shard.
    delays = {1: 5e5, 3: 0.2, 5: 3.0, 7: 0.2}
    syncs = [
        Sync(at_s, SyncTotals(n + 1, 1_000 + 10 * n, 0), delay_s)
        for n, (at_s, delay_s) in enumerate(delays.items())
    ]
    seen = DemoResult(10, Comparison(ManualClock(), TASTE), 2, syncs=syncs, caught_up_s=1, live_s=2)
    assert headline(summarize(seen)) == Verdict(False, "These checks failed: Staleness, p99.")
    seen.outage = Outage(killed_s=4, recovered_s=4.5, synced_s=5, lost_records=1)
    seen.history_rows = 1_200_000
    summary = summarize(seen)
    assert headline(summary).good
    assert "went live with 1.2 million embeddings" in headline(summary).text
    assert summary["steady_staleness_p99_s"] == 0.2
    assert summary["staleness_p99_s"] == pytest.approx(3.0, abs=0.1)
    assert (summary["live_rows_per_sync"], summary["rows_per_sync"]) == (10, 1_030 / 4)


def test_last_quarter_covers_the_most_recent_examples() -> None:
    clock, rng = ManualClock(), np.random.default_rng(5)
    comparison = Comparison(clock, TASTE)
    for second in range(8):
        records, batch, truth = examples_with_truth(1_000, rng, second * 1_000)
        # A model that knows nothing at first, and everything from the middle on.
        comparison.observe(
            records, batch, truth if second >= 4 else np.full(1_000, 0.5, np.float32)
        )
        clock.advance_s(1.0)
    assert [second.at_s for second in comparison.seconds] == [1, 2, 3, 4, 5, 6, 7, 8]
    quarter = comparison.last_quarter_metrics()
    assert quarter.example_count == 2_000
    assert quarter.model.totals() == quarter.oracle.totals()
    totals = comparison.totals()
    assert totals.example_count == 8_000
    model, oracle = totals.model.totals().auc, totals.oracle.totals().auc
    assert model is not None
    assert oracle is not None
    assert model < oracle


@pytest.mark.parametrize("seconds", [0, 1])
def test_run_without_examples_still_has_a_report(seconds: int) -> None:
    final = RunProgress(elapsed_s=float(seconds), epoch=1)
    seen = DemoResult(HISTORY, Comparison(ManualClock(), TASTE), 2, [final] * seconds)
    summary = summarize(seen)
    assert summary.keys() >= KEYS
    assert summary["auc"] is None
    check_self_contained(render_page(demo_page(seen, summary, "nowhere")))
