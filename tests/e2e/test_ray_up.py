"""`ray up` for real, over SSH: a wheel on bare machines, a job on the cluster, and all of it gone again.

It takes a minute and a half, and tries little that changes. So it is left out while that is as it was when it last passed:
PASSED says so, which the test writes and whoever changes something commits. TRILITH_FAULTS=1 has it run anyway.
"""

from __future__ import annotations

import copy
import json
import os
import re
import tomllib
from hashlib import blake2b
from importlib.metadata import version
from pathlib import Path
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
from tests.ray_cluster import SETTINGS, shipped_settings
from trilith.base import PACKAGE_ROOT

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

PASSED = Path(__file__).parent / "ray_up" / "passed.txt"
PACKAGES = [path.parent for path in PACKAGE_ROOT.glob("*/__init__.py")]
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
    # Two cores may be all there are.
    "cluster": {
        "resources": {
            role: {"num_cpus": 0.25} for role in ("shard", "worker", "replica", "coordinator")
        }
    },
}
# What `ray submit` copies to the head and runs there, with the Python that setup_commands made.
SCRIPT = """
import subprocess, sys
sys.exit(subprocess.run(["trilith", *sys.argv[1:]]).returncode)
"""
# Asked so often, a second or so each, until the job is up.
ASKED = 40
ON_HEAD = "~/trilith/jobs/job.yaml"


def inputs_digest() -> str:
    """A digest of what only this test tries: the configs, what is packed and with what it is installed, and itself."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    del settings["project"]["optional-dependencies"]
    packed = [
        settings["build-system"],
        settings["project"],
        settings["tool"]["setuptools"],
        sorted(
            str(file.relative_to(PACKAGE_ROOT))
            for package in PACKAGES
            for file in package.rglob("assets/*")
        ),
    ]
    digest = blake2b(json.dumps([packed, version("ray")]).encode(), digest_size=16)
    own = [
        Path(__file__),
        ROOT / "scripts" / "add_kernels.py",
        *(file for file in PASSED.parent.iterdir() if file.suffix in {".py", ".sh"}),
    ]
    for file in sorted([*(ROOT / "cluster").glob("config*.yaml"), SETTINGS, *own]):
        digest.update(file.read_bytes())
    return digest.hexdigest()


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

    def begin(*addresses: str) -> Cluster:
        try:
            begun.append(Cluster(tmp_path / "cluster", wheel, addresses))
        except CannotIsolateError as error:
            pytest.skip(
                "`ray up` begins with `ray stop`, which ends all of Ray on a machine, and machines of "
                f"this test's own cannot be had here: {error}"
            )
        return begun[-1]

    yield begin
    for cluster in begun:
        cluster.close()


def status_of(cluster: Cluster, store: Path) -> str:
    """What `ps-admin status` says once a replica has something to answer with."""
    for _ in range(ASKED):
        output = cluster.ray("exec", f"ps-admin status --json --target {store}", deadline_s=200.0)
        if output.code == 0 and re.search(r'"ready":\s*true', output.output):
            return output.output
    raise AssertionError(output.output)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.skipif(
    "TRILITH_FAULTS" not in os.environ
    and PASSED.exists()
    and PASSED.read_text().strip() == inputs_digest(),
    reason="nothing that it tries has changed since it passed",
)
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

    # Beside what an operator looks at, the job goes on from what was learned, and answers.
    serving = cluster.start_ray_command("exec", f"trilith serve {ON_HEAD} --cluster auto --plain")
    status = status_of(cluster, store)
    assert re.search(rf'"examples":\s*{RECORDS}\b', status), status
    # Ray and the operator's shell both have the shipped settings.
    for command in ("env", "cat /proc/$(pgrep -x raylet)/environ"):
        shown = cluster.ray("exec", command, deadline_s=200.0).output
        assert all(f"{name}={value}" in shown for name, value in shipped_settings().items()), shown
    stopped = cluster.ray("exec", f"trilith stop {ON_HEAD}", deadline_s=200.0)
    assert stopped.code == 0, stopped.output
    # Somebody else has ended its job, in order.
    assert serving.end(200.0).code == 0

    down = cluster.ray("down", "--yes", deadline_s=200.0)
    assert down.code == 0, down.output
    assert head.processes() == []
    # All kernels came from the wheel, or numba would have cached them.
    assert not list(head.home.rglob("*.nbc"))
    PASSED.write_text(f"{inputs_digest()}\n")


@pytest.mark.parametrize("name", ["config.yaml", "config.local.yaml"])
def test_cluster_configs_are_valid_for_ray(name: str) -> None:
    from ray.autoscaler._private.util import prepare_config, validate_config

    config = yaml.safe_load((ROOT / "cluster" / name).read_text())
    validate_config(prepare_config(copy.deepcopy(config)))
    assert config["file_mounts"]["~/trilith/wheel"] == "dist"
    assert (ROOT / config["file_mounts"]["~/trilith/jobs"]).is_dir()
