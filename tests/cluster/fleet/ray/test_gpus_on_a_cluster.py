"""Workers reserve Ray's logical GPUs, and train on simulated ones."""

import pytest

from tests.e2e.jobs import write_job
from tests.e2e.pytorch.test_gpus import SOURCE, gpu_model, run_command, used_devices
from tests.more import extra_cases
from tests.ray_cluster import add_machine


@pytest.mark.parametrize("gpus", [2, *extra_cases([1])])
def test_two_workers_divide_the_gpus_of_a_machine(cluster, tmp_path, gpus):
    """The job could not start if another process reserved a GPU."""
    job = write_job(
        tmp_path,
        source=SOURCE,
        model=gpu_model(tmp_path),
        train={"batch_size": 100},
        store={"url": "store"},
        cluster={"workers": 2, "resources": {"worker": {"num_gpus": gpus / 2}}},
    )
    machine = add_machine(cluster, num_gpus=gpus, node_name="gpus")
    try:
        run_command(tmp_path, "train", job, "--cluster", cluster.address)
    finally:
        cluster.remove_node(machine, allow_graceful=False)
    assert used_devices(tmp_path) == [["", "gpu:0", str(number)] for number in range(gpus)]
