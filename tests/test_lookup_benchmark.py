"""benchmarks.peers.lookup checks each client's rows, and computes its ratios."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import numpy as np
import pytest

from benchmarks.other_tree import ROOT
from benchmarks.peers.lookup.__main__ import case_metrics, measure_us
from benchmarks.peers.lookup.table import Reader, table_weights
from benchmarks.peers.shard.table import BenchmarkError


def test_ratios_divide_a_clients_time_by_that_of_redis() -> None:
    assert case_metrics(100, {"redis": 4.0, "grpc": 1.0})["ids_100_grpc_vs_redis"] == 0.25


def test_a_wrong_row_fails_the_measurement() -> None:
    weights = table_weights(10)
    reader = Reader(os.getpid(), np.asarray, weights.__getitem__)
    with pytest.raises(BenchmarkError, match="other embeddings"):
        measure_us(reader, [np.array([1, 2])], weights[[1, 3]])


@pytest.mark.system
@pytest.mark.slow
def test_every_client_reads_the_replicas_rows(tmp_path) -> None:
    results = tmp_path / "lookup.json"
    command = [sys.executable, "-m", "benchmarks.peers.lookup", "--quick", "--json", results]
    subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.DEVNULL)

    clients = ("grpc", "grpc_strings", "http_base64", "http_json")
    assert {f"ids_1000_{name}_us" for name in clients} <= json.loads(results.read_text()).keys()
