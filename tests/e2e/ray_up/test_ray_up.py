"""Run `ray up` over SSH: install the wheel on a bare machine, run a job there, and shut the cluster down."""

from __future__ import annotations

import copy
import json
import re
import subprocess
from typing import TYPE_CHECKING, Any

import pytest
import yaml

from tests.e2e.ray_up.cluster import (
    ROOT,
    Cluster,
    add_kernels_of_job,
    build_wheel,
    install_requirements,
)
from tests.e2e.ray_up.machines import CannotIsolateError
from tests.ray_cluster import shipped_settings

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

RECORDS = 20_000
JOB: dict[str, Any] = {
    "job": "small",
    "source": {"format": "synthetic", "records": RECORDS, "partitions": 2},
    "features": [
        {"name": "user", "kind": "categorical", "column": "user_id"},
        {"name": "item", "kind": "categorical", "column": "item_id"},
    ],
    "model": {"kind": "logistic"},
    "train": {"batch_size": 256},
    "serve": {"listen": "127.0.0.1:0"},
    # The machine may have only two cores.
    "cluster": {
        "resources": {
            role: {"num_cpus": 0.25} for role in ("shard", "worker", "replica", "coordinator")
        }
    },
}
# `ray submit` copies this script to the head, and runs it in the environment that setup_commands created.
SCRIPT = """
import subprocess, sys
sys.exit(subprocess.run(["trilith", *sys.argv[1:]]).returncode)
"""
# Each attempt takes about a second.
STATUS_ATTEMPTS = 40
ON_HEAD = "~/trilith/jobs/job.yaml"


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if why := install_requirements():
        pytest.skip(why)
    folder = tmp_path_factory.mktemp("wheel")
    (folder / "job.yaml").write_text(json.dumps({**JOB, "store": {"url": "store"}}))
    built = build_wheel(folder)
    add_kernels_of_job(built, folder / "job.yaml")
    return built


@pytest.fixture
def begin(wheel: Path, tmp_path: Path) -> Iterator[Callable[..., Cluster]]:
    begun: list[Cluster] = []

    def begin(address: str) -> Cluster:
        begun.append(Cluster(tmp_path / "cluster", wheel, [address]))
        try:
            begun[-1].boot(address)
        except CannotIsolateError as error:
            pytest.skip(
                f"`ray up` stops every Ray process of a machine, so the test needs namespaces: {error}"
            )
        return begun[-1]

    yield begin
    for cluster in begun:
        cluster.close()


def status_of(cluster: Cluster, store: Path) -> str:
    """Return the output of `ps-admin status` once a replica is ready."""
    for _ in range(STATUS_ATTEMPTS):
        output = cluster.ray("exec", f"ps-admin status --json --target {store}", deadline_s=200.0)
        if output.code == 0 and re.search(r'"ready":\s*true', output.output):
            return output.output
    raise AssertionError(output.output)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_cluster_starts_trains_and_shuts_down(begin: Callable[..., Cluster]) -> None:
    cluster = begin("127.0.0.1")
    head = cluster.machines[0]
    store = cluster.folder / "store"
    job = {**JOB, "store": {"url": str(store)}}
    (cluster.jobs / "job.yaml").write_text(json.dumps(job))
    script = cluster.folder / "submitted.py"
    script.write_text(SCRIPT)

    up = cluster.ray("up", "--yes", deadline_s=400.0)
    assert up.code == 0, up.output
    assert "trilith 0." in up.output

    trained = cluster.ray(
        "submit", script, "train", ON_HEAD, "--cluster", "auto", "--plain", deadline_s=400.0
    )
    assert trained.code == 0, trained.output
    assert re.search(rf"examples .*{RECORDS:,}", trained.output), trained.output
    assert list((store / "commits").iterdir())

    # The job resumes from its checkpoint, and serves in the background.
    serving = cluster.start_ray_command("exec", f"trilith serve {ON_HEAD} --cluster auto --plain")
    serving.wait_for("serving small on", deadline_s=400.0)
    status = status_of(cluster, store)
    assert re.search(rf'"examples":\s*{RECORDS}\b', status), status
    # Ray and the operator's shell both have the shipped settings.
    for command in ("env", "cat /proc/$(pgrep -x raylet)/environ"):
        shown = cluster.ray("exec", command, deadline_s=200.0).output
        assert all(f"{name}={value}" in shown for name, value in shipped_settings().items()), shown
    stopped = cluster.ray("exec", f"trilith stop {ON_HEAD}", deadline_s=200.0)
    assert stopped.code == 0, stopped.output
    # The serving command succeeds if another command stops its job gracefully.
    assert serving.end(200.0).code == 0

    down = cluster.ray("down", "--yes", deadline_s=200.0)
    assert down.code == 0, down.output
    assert head.processes() == []
    # All kernels came from the wheel, or numba would have cached them.
    assert not list(head.home.rglob("*.nbc"))


@pytest.mark.parametrize("name", ["config.yaml", "config.local.yaml"])
def test_cluster_configs_are_valid_for_ray(name: str) -> None:
    from ray.autoscaler._private.util import prepare_config, validate_config

    config = yaml.safe_load((ROOT / "cluster" / name).read_text())
    validate_config(prepare_config(copy.deepcopy(config)))
    assert config["file_mounts"]["~/trilith/wheel"] == "dist"
    assert (ROOT / config["file_mounts"]["~/trilith/jobs"]).is_dir()


def test_only_the_head_on_aws_has_the_profile_that_starts_machines() -> None:
    config = yaml.safe_load((ROOT / "cluster/config.yaml").read_text())
    profiles = {
        name: node_type["node_config"]["IamInstanceProfile"]
        for name, node_type in config["available_node_types"].items()
    }
    head = profiles.pop(config["head_node_type"])
    assert head not in profiles.values()


@pytest.mark.system
@pytest.mark.parametrize(("failures", "code"), [(3, 0), (1_000, 1)])
def test_a_new_machine_on_aws_retries_a_locked_apt_until_a_deadline(failures, code) -> None:
    config = yaml.safe_load((ROOT / "cluster/config.yaml").read_text())
    [update] = [command for command in config["initialization_commands"] if "update" in command]
    stubs = f"n=0; sudo() {{ ((++n > {failures})); }}; sleep() {{ SECONDS=$((SECONDS + $1)); }}"
    assert subprocess.run(["/bin/bash", "-c", f"{stubs}; {update}"], check=False).returncode == code
