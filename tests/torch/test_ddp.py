"""Embeddings under DistributedDataParallel train as in one process, or raise an error on every rank."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")

from tests.torch.ddp_ranks import WORLD_SIZE  # noqa: E402
from tests.torch.ddp_scenarios import SCENARIOS  # noqa: E402

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[2]
LOOPBACK = {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}


@pytest.fixture(scope="module")
def outcomes_by_rank(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ranks")
    command = [sys.executable, "-m", "tests.torch.ddp_ranks", folder]
    ranks = subprocess.run(
        command, cwd=ROOT, env=os.environ | LOOPBACK, stderr=subprocess.PIPE, text=True, check=False
    )

    not_run = dict.fromkeys(SCENARIOS, f"the rank has exited:\n{ranks.stderr}")
    files = [folder / f"{rank}.json" for rank in range(WORLD_SIZE)]
    assert all(file.exists() for file in files), ranks.stderr
    return [not_run | json.loads(file.read_text()) for file in files]


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(name, outcomes_by_rank):
    outcomes = [by_name[name] for by_name in outcomes_by_rank]
    assert set(outcomes) == {"passed"}, "\n".join(outcomes)
