"""One Ray cluster of three machines, all of them this one, for all tests that want one."""

from __future__ import annotations

import os
import re
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from tests.ports import free_port
from tests.ray_forks import stand_in
from tests.ray_forks.server import fork_server

if TYPE_CHECKING:
    from collections.abc import Iterator

    from ray.cluster_utils import Cluster

SETTINGS = Path(__file__).parents[1] / "cluster" / "ray.env"


def shipped_settings() -> dict[str, str]:
    """Return the environment variables that the shipped cluster configs give Ray."""
    return dict(re.findall(r"^export (\w+)=(.*)$", SETTINGS.read_text(), re.MULTILINE))


# Before Ray is imported. Tests set no timeouts of their own, so they measure what users get.
os.environ |= {
    **shipped_settings(),
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # a head on loopback
    # Machines are started by forks of this process, in which gRPC's threads are not there.
    "GRPC_ENABLE_FORK_SUPPORT": "0",
    # Ray would start an idle process for each CPU whenever a test connects.
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
}

NUM_CPUS = 4
# A new machine gives up where its agent has not begun after 15 s, which takes longer where much else runs.
_ATTEMPTS = 8


def add_machine(cluster: Cluster, num_cpus: int = NUM_CPUS, **options: object) -> Any:
    """Add a machine, and return its node once it is part of the cluster.

    Its workers come from the fork server, if one runs and the machine has no environment of its own.
    """
    if stand_in.SOCKET_VARIABLE in os.environ and "env_vars" not in options:
        options["setup_worker_path"] = stand_in.__file__
    for _ in range(_ATTEMPTS - 1):
        with suppress(Exception):  # Ray has no type for it
            return cluster.add_node(num_cpus=num_cpus, **options)
    return cluster.add_node(num_cpus=num_cpus, **options)


def add_head(cluster: Cluster, num_cpus: int = NUM_CPUS) -> None:
    """Have the first machine, without what Ray runs there for people and for clusters that grow."""
    options = {"include_dashboard": False, "include_log_monitor": False, "no_monitor": True}
    add_machine(cluster, num_cpus, node_name="one", node_ip_address="127.0.0.1", **options)


def end_jobs(cluster: Cluster) -> None:
    """Stop all jobs. A job that serves outlives a failed test, and would take the next tests' resources."""
    import ray

    from trilith.base.clock import SystemClock
    from trilith.cluster.fleet.ray.connect import connect_to_cluster
    from trilith.cluster.fleet.ray.ending import kill_job_actors

    ray.shutdown()
    with connect_to_cluster(cluster.address):
        groups = [group["name"] for group in ray.util.placement_group_table().values()]
        names = [*ray.util.list_named_actors(), *groups]
        for job in {name.partition(".")[0] for name in names if name}:
            kill_job_actors(job, SystemClock())


@pytest.fixture(scope="session")
def shared_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What dir:// stands for on the machines of the cluster."""
    return tmp_path_factory.mktemp("shared")


@pytest.fixture(scope="session")
def cluster(shared_folder: Path) -> Iterator[Cluster]:
    from ray.cluster_utils import Cluster

    cluster = Cluster()
    patch = pytest.MonkeyPatch()
    patch.setenv("FSSPEC_DIR_TARGET_PROTOCOL", "file")
    patch.setenv("FSSPEC_DIR_PATH", str(shared_folder))
    # Where its machines look for an object store, once a test has one.
    patch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{free_port()}")
    patch.setenv("AWS_DEFAULT_REGION", "us-east-1")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        patch.setenv(name, "test")
    with ExitStack() as stack:
        if "TRILITH_FAULTS" not in os.environ:
            patch.setenv(stand_in.SOCKET_VARIABLE, stack.enter_context(fork_server()))
        stack.callback(cluster.shutdown)
        stack.callback(patch.undo)
        add_head(cluster)
        for name in ("two", "three"):
            add_machine(cluster, node_name=name)
        yield cluster
