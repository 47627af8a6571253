"""benchmarks.peers.shard gives each system the same work, on loopback, and computes its ratios."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from ipaddress import ip_address

import numpy as np
import psutil
import pytest

from benchmarks.other_tree import ROOT
from benchmarks.peers.shard.__main__ import case_metrics, missing_peers
from benchmarks.peers.shard.measuring import Cost, compare_weights
from benchmarks.peers.shard.table import DIM, BenchmarkError
from benchmarks.peers.shard.workload import Workload
from tests.seeds import seed_of

_COMMAND = [sys.executable, "-m", "benchmarks.peers.shard", "--quick"]


class ArrayTable:
    def __init__(self, weights):
        self.weights = weights

    def keys(self, rows):
        return rows

    def read(self, keys):
        return self.weights[keys]


def test_calls_have_distinct_rows_and_favor_popular_ones() -> None:
    seed = seed_of()
    print(f"seed {seed}")
    workload = Workload(100_000, seed)
    calls = [workload.draw_call(128) for _ in range(100)]

    assert {len(np.unique(rows)) for rows in calls} == {128}
    # With uniform IDs, no row would be in a tenth of the calls.
    assert np.bincount(np.concatenate(calls)).max() > 90


def test_ratios_divide_triliths_time_by_the_peers() -> None:
    metrics = case_metrics("step_128", {"redis": Cost(4.0, 2.0), "trilith": Cost(1.0, 2.0)})
    assert metrics["step_128_server_vs_redis"] == 0.25
    assert metrics["step_128_total_vs_redis"] == 0.5


@pytest.mark.parametrize("error", [1e-3, np.nan])
def test_one_wrong_weight_fails_the_comparison(error: float) -> None:
    weights = np.ones((5_000, DIM), np.float32)
    tables = {"trilith": ArrayTable(weights), "redis": ArrayTable(weights.copy())}
    assert compare_weights(tables, np.arange(5_000)) == 0

    tables["redis"].weights[-1, -1] += error
    with pytest.raises(BenchmarkError, match="redis and trilith differ"):
        compare_weights(tables, np.arange(5_000))


def test_untrained_tables_fail_the_comparison() -> None:
    untrained = ArrayTable(np.zeros((10, DIM), np.float32))
    with pytest.raises(BenchmarkError, match="did not change"):
        compare_weights({"trilith": untrained, "redis": untrained}, np.arange(10))


def test_missing_redis_is_reported_with_its_reason(tmp_path, monkeypatch) -> None:
    monkeypatch.setitem(os.environ, "PATH", str(tmp_path))
    assert "redis-server is not on the PATH" in missing_peers()["redis"]


@pytest.mark.system
@pytest.mark.slow
def test_all_systems_train_the_same_weights_on_loopback(tmp_path) -> None:
    if missing := missing_peers():
        pytest.skip("; ".join(missing.values()))

    command = [*_COMMAND, "--json", str(tmp_path / "shard.json")]
    servers = set()
    hosts = set()
    with psutil.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as benchmark:
        for line in benchmark.stdout:
            if line.startswith("warming up"):
                # All servers are connected now. Stopping the client keeps them so while they are inspected.
                benchmark.suspend()
                try:
                    servers = set(benchmark.children())
                    for process in (benchmark, *servers):
                        hosts |= {socket.laddr.ip for socket in process.net_connections()}
                finally:
                    benchmark.resume()
    assert benchmark.returncode == 0

    assert len(servers) == 3
    assert not any(server.is_running() for server in servers)
    assert {ip_address(host).is_loopback for host in hosts} == {True}

    metrics = json.loads((tmp_path / "shard.json").read_text())
    assert metrics.pop("largest_weight_difference") < 1e-5
    assert {"step_128_server_vs_pytorch", "read_2048_total_vs_redis"} < metrics.keys()
    assert min(metrics.values()) > 0
