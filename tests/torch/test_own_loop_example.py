"""The example in examples/own_loop trains with Ray Train, resumes on other workers, and is served by the job's replica."""

from __future__ import annotations

import os
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("pandas", reason="Ray Train needs it")

import trilith  # noqa: E402
from tests.conditions import until  # noqa: E402
from tests.ray_cluster import add_head  # noqa: E402
from trilith.torch import connect_replicas  # noqa: E402

# Each of two runs starts Ray Train and PyTorch in several processes, which takes minutes on a busy machine.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

ROOT = Path(__file__).parents[2]
STEPS_PER_EPOCH = 5


@pytest.fixture
def ray_address():
    from ray.cluster_utils import Cluster

    cluster = Cluster()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GLOO_SOCKET_IFNAME", "lo")
        try:
            add_head(cluster)
            yield cluster.address
        finally:
            cluster.shutdown()


def test_ray_train_resumes_on_fewer_workers_and_the_replica_serves_the_result(
    tmp_path, ray_address
):
    for folder in ("examples/own_loop", "examples/data"):
        shutil.copytree(ROOT / folder, tmp_path / folder)
    script = tmp_path / "examples/own_loop/train.py"
    job_file = script.with_name("job.yaml")
    job_file.write_text(job_file.read_text().replace(":8500", ":0"))

    def train(workers, epochs):
        command = [sys.executable, script, f"--workers={workers}", f"--epochs={epochs}"]
        printed = subprocess.check_output(
            command, env=os.environ | {"RAY_ADDRESS": ray_address}, text=True
        )
        return float(printed.partition("with probability ")[2].split()[0])

    with trilith.Job(job_file).serve() as job:
        first = train(workers=2, epochs=1)
        last = train(workers=1, epochs=2)
        assert last != first

        states = [torch.load(file) for file in tmp_path.glob("runs/own-loop/loop/*/state.pt")]
        states.sort(key=lambda state: state["epochs"])
        assert [state["epochs"] for state in states] == [0, 1, 2]
        assert f"step-{2 * STEPS_PER_EPOCH}-".encode() in bytes(states[2]["model"]["reader.mark"])

        with connect_replicas(job.address, timeout_s=60) as tables, torch.no_grad():
            model = runpy.run_path(str(script))["Model"](tables).eval()
            model.load_state_dict(states[2]["model"])
            until(
                lambda: model(["anna"], ["r01"]).sigmoid().item() == pytest.approx(last, abs=1e-5),
                "the replica to have the trained rows",
            )
