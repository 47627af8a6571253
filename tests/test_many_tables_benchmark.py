"""benchmarks.peers.many_tables counts all processes, and trains the same model locally and on shards."""

from __future__ import annotations

import math
import sys

import pytest

from benchmarks.other_tree import this_tree
from benchmarks.peers.many_tables.__main__ import measure, round_metrics, run_metrics


def test_the_total_has_both_ranks_and_counts_the_job_once() -> None:
    results = [
        {"rank_s": 1.0, "job_s": 4.0, "log_loss": 0.25},
        {"rank_s": 2.0, "job_s": 3.9, "log_loss": 0.75},
    ]
    assert run_metrics(results, examples=1_000_000) == {"total_us": 7, "job_us": 4, "log_loss": 0.5}


def test_ratios_divide_triliths_time_by_torchrecs() -> None:
    metrics = round_metrics({"torchrec": {"total_us": 8.0}, "local": {"total_us": 2.0}}, 128)
    assert metrics["local_128_vs_torchrec"] == 0.25


@pytest.mark.system
@pytest.mark.slow
def test_two_ranks_train_the_same_model_locally_and_on_shards() -> None:
    pytest.importorskip("torch")
    tree = this_tree()
    local, shards = (measure(tree, name, sys.executable, 128, 20) for name in ("local", "shards"))

    assert local["log_loss"] < math.log(2) - 0.1
    assert shards["log_loss"] == pytest.approx(local["log_loss"], abs=1e-5)
    assert local["job_us"] == 0
    assert 0 < shards["job_us"] < shards["total_us"]
