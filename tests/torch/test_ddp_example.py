"""The example in examples/ddp trains with torchrun, and a job then serves its weights."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tests.conditions import until
from tests.e2e.processes import start_command
from tests.ports import free_port
from trilith.cli.app import app
from trilith.serving.client import PredictClient

pytest.importorskip("torch")

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
def test_a_job_serves_the_prediction_of_the_model_that_torchrun_trained(tmp_path):
    for folder in ("examples/ddp", "examples/data"):
        shutil.copytree(ROOT / folder, tmp_path / folder)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2"]
    rendezvous = ["--master-addr", "127.0.0.1", "--master-port", str(free_port())]
    printed = subprocess.check_output(
        [*torchrun, *rendezvous, "examples/ddp/train.py"],
        cwd=tmp_path,
        env=os.environ | {"GLOO_SOCKET_IFNAME": "lo", "PYTHONWARNINGS": "error:a trilith.torch"},
        text=True,
    )
    probability = float(printed.split()[-1])

    job_file = tmp_path / "examples/ddp/job.yaml"
    imported = CliRunner().invoke(app, ["train", str(job_file), "--max-examples", "0"])
    assert imported.exit_code == 0, imported.output

    log = tmp_path / "server.log"
    log.touch()
    address = f"127.0.0.1:{free_port()}"
    server = start_command(log, "serve", job_file, "--frozen", "--listen", address, "--plain")
    try:
        until(lambda: "serving ddp on" in log.read_text(), "the server listens")
        with PredictClient(address, timeout_s=60.0) as client:
            served = client.predict({"reader": "anna"}, [{"recipe": "r01"}])
    finally:
        server.kill()
        server.join()
    assert served.probabilities[0] == pytest.approx(probability, abs=1e-5)
