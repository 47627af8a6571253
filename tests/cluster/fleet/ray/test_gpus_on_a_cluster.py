"""Workers reserve Ray's logical GPUs, and train on simulated ones."""

import signal
import subprocess
import sys

import pytest

from tests.conditions import until
from tests.e2e.jobs import write_job
from tests.e2e.pytorch.test_gpus import SOURCE, gpu_model, used_devices
from tests.more import extra_cases
from tests.ray_cluster import add_machine


@pytest.mark.slow
@pytest.mark.parametrize("gpus", [2, *extra_cases([1])])
def test_two_workers_divide_the_gpus_of_a_machine(cluster, tmp_path, gpus):
    """The job could not start if another process reserved a GPU."""
    job = write_job(
        tmp_path,
        # One worker would finish a short stream alone if the other starts late.
        source=SOURCE | {"records": 10**8},
        model=gpu_model(tmp_path),
        train={"batch_size": 100},
        store={"url": "store"},
        cluster={"workers": 2, "resources": {"worker": {"num_gpus": gpus / 2}}},
    )
    machine = add_machine(cluster, num_gpus=gpus, node_name="gpus")
    log = tmp_path / "devices.jsonl"
    log.touch()
    command = [sys.executable, "-m", "trilith", "train", job, "--cluster", cluster.address]
    training = subprocess.Popen(command, cwd=tmp_path)
    try:
        until(lambda: log.read_text().count("\n") == 2, "both workers train")
        training.terminate()
        assert training.wait(120) == 128 + signal.SIGTERM
    finally:
        training.kill()
        training.wait()
        cluster.remove_node(machine, allow_graceful=False)
    assert used_devices(tmp_path) == [["", "gpu:0", str(number)] for number in range(gpus)]
