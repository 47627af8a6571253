"""The runner of `make bench` reports failures and leaves no process behind, and benchmarks.peers computes its ratios."""

from __future__ import annotations

import importlib.util
import json
import sys
from collections import Counter
from typing import TYPE_CHECKING

import psutil
import pyarrow.parquet as pq
import pytest

from benchmarks import changes, deletion, eviction
from benchmarks.__main__ import NAMES, run
from benchmarks.peers import __main__ as peers
from benchmarks.peers.ranker import HISTORY, SPARSE, job_of_size
from benchmarks.peers.ranker.log import ranker_log
from benchmarks.peers.ranker.vocabulary import read_row_numbers
from benchmarks.peers.rows import job_of, parse_row, steady_us
from benchmarks.staleness import Probes
from tests.conditions import until
from trilith.job import parse_job

if TYPE_CHECKING:
    from pathlib import Path


def test_every_listed_benchmark_exists() -> None:
    assert all(importlib.util.find_spec(f"benchmarks.{name}") for name in NAMES)


@pytest.mark.system
def test_runner_reports_each_benchmarks_outcome() -> None:
    assert run(["true"], 60.0) is None
    assert run([sys.executable, "-c", "raise SystemExit(3)"], 60.0) == "exited with code 3"


@pytest.mark.system
def test_hung_benchmark_is_killed_with_its_servers(tmp_path: Path) -> None:
    script = f"trap '' INT; sleep 600 & echo $! > {tmp_path}/pid; wait"
    assert "did not finish within 1 s" in str(run(["sh", "-c", script], 1.0, grace_s=0.1))
    pid = int((tmp_path / "pid").read_text())

    def has_ended() -> bool:
        try:
            return bool(psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
        except psutil.NoSuchProcess:
            return True

    until(has_ended, "the end of its child")


@pytest.mark.slow
def test_deletion_benchmark_runs_without_a_failed_request(tmp_path: Path) -> None:
    figures = deletion.measure(tmp_path, items=500, users=50, least_s=0.0)
    assert figures["failed_requests"] == 0
    assert min(figures["requests"], figures["withdrawals"], figures["max_weights_age_s"]) > 0


@pytest.mark.system
def test_changes_benchmark_reads_each_rounds_updates(tmp_path: Path) -> None:
    figures = changes.measure(tmp_path, rows=2_000, changes=200, rounds=2)
    assert {"plain_ratio", "expiring_ratio", "export_ratio", "cold_ratio"} <= figures.keys()


@pytest.mark.parametrize("grain", ["example", "batch"])
def test_eviction_benchmark_gives_a_full_table_a_tenth_of_new_ids(grain: str) -> None:
    trainer = eviction.Trainer(eviction.model_spec(grain, capacity=50_000))
    trainer.warm_up(100_000)
    assert trainer.table.counter().rows_evicted >= 50_000

    result = trainer.train(1, 100, eviction.NEW_SHARE)
    assert result.new_share == 0.1
    assert len(trainer.table) == 50_000
    assert (result.shard_s > 0) == (grain == "batch")


@pytest.mark.parametrize(
    ("delays_s", "appended_per_s", "is_sustained"),
    [
        ([0.3, 0.2, 0.4, 0.3, 0.9, 0.2, 0.3, 0.9, 0.3], 990, True),
        ([0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 1.0, 1.1], 990, False),
        ([0.3] * 9, 800, False),
    ],
    ids=["steady", "growing queue", "slow sender"],
)
def test_load_is_sustained_only_on_schedule_and_without_a_growing_delay(
    delays_s: list[float], appended_per_s: float, *, is_sustained: bool
) -> None:
    assert Probes(delays_s, 1_000, appended_per_s).is_sustained == is_sustained


def test_steady_state_time_excludes_the_warm_up() -> None:
    marks = [(0, 0.0), (1_024, 30.0), (65_536, 40.0), (565_536, 44.0), (1_065_536, 50.0)]
    assert steady_us(marks) == pytest.approx(10.0)


def test_speedup_is_the_median_of_per_round_ratios() -> None:
    runs = {
        "fm": [{"steady_us": 1.0, "whole_us": us, "log_loss": 0.4} for us in (1.0, 2.0, 10.0)],
        "vw": [{"whole_us": us, "log_loss": 0.5} for us in (3.0, 8.0, 5.0)],
    }
    assert peers.report(runs, ["fm/vw"])["ratios"] == {
        "fm/vw": {"whole_speed": 3.0, "log_loss": 0.8}
    }


@pytest.mark.parametrize(
    "kind", ["logistic", "fm", "pairs", "deepfm", "wide", "statistics", "matched", "rowwise"]
)
def test_each_trilith_benchmark_configuration_is_a_valid_job(kind: str, tmp_path: Path) -> None:
    job = job_of(parse_row(f"{kind}-csv-2shards@before"), tmp_path / "log.csv")
    assert parse_job(json.dumps(job), folder=tmp_path).settings.train.shards == 2


def test_missing_baseline_library_is_reported_with_its_install_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["peers", "matched/tfra", "--folder", str(tmp_path)])
    with pytest.raises(SystemExit):
        peers.main()
    assert f"scripts/install_peers.sh {tmp_path} tfra" in capsys.readouterr().err


@pytest.mark.parametrize("size", ["wide", "30M"])
def test_ranker_and_its_peer_get_the_documented_features(tmp_path: Path, size: str) -> None:
    features = parse_job(json.dumps(job_of_size(size)), folder=tmp_path).settings.features
    kinds = Counter(feature.kind for feature in features)
    assert kinds == {"categorical": 200, "multi_valued": 101, "numeric": 100}
    log = ranker_log(50)
    assert {feature.name for feature in features} < set(log.column_names)
    pq.write_table(log, tmp_path / "log.parquet", row_group_size=20)
    records, sizes = read_row_numbers(tmp_path / "log.parquet")
    ids = log[HISTORY].chunk(0).values.to_pylist()
    rows = records[HISTORY].values.to_pylist()
    assert sizes[SPARSE.index(HISTORY)] == len(set(ids))
    assert len(ids) == 50 * 200
    assert len(set(ids)) == len(set(zip(ids, rows, strict=True))) == max(rows) + 1
