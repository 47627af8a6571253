"""The deploy with `ray job submit` of docs/guides/cluster.md, on a head that has Ray's dashboard."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from contextlib import suppress
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from secrets import token_hex

import psutil
import pytest

import trilith
from tests.cluster.fleet.ray.test_carried_code import banded_job, edit_code, knows_its_ids
from tests.conditions import until
from tests.ports import free_port
from tests.ray_cluster import shipped_settings

GUIDE = Path(__file__).parents[4] / "docs/guides/cluster.md"
# `make faults` installs ray[default] here. In the tests' own environment, it would slow down every other cluster.
DASHBOARD_LIBRARIES = Path(sys.prefix, "dashboard")
RAY = (sys.executable, "-m", "ray.scripts.scripts")
COMMAND_S = 600


@dataclass(frozen=True)
class Head:
    address: str
    dashboard: str
    environment: dict[str, str]

    def run(self, *words, folder=None):
        """Run a command, and return its exit code and its output as one line."""
        done = subprocess.run(
            [*map(str, words)],
            cwd=folder,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_S,
            check=False,
        )
        return done.returncode, " ".join(done.stdout.split())

    def submit(self, folder, *options):
        """Run the guide's command in a job's folder."""
        [command] = re.findall(r"^ray (job submit .*)$", GUIDE.read_text(), re.MULTILINE)
        command = command.replace("http://127.0.0.1:8265", self.dashboard)
        command = command.replace("my-job.yaml", "job.yaml")
        return self.run(*RAY, *shlex.split(command), *options, folder=folder)

    def code_hash(self, store):
        exit_code, output = self.run("ps-admin", "status", "--json", "-t", store)
        assert exit_code == 0, output
        return json.loads(output[output.index("{") :])["code_hash"]


def kill_session(leader):
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            if os.getsid(process.pid) == leader.pid:
                for member in (*process.children(recursive=True), process):
                    with suppress(psutil.Error):
                        member.kill()
    leader.wait()


@pytest.fixture
def head(tmp_path):
    if not DASHBOARD_LIBRARIES.is_dir() and find_spec("opencensus") is None:
        pytest.skip("ray[default] is not installed; run make faults")

    ray_folder = tempfile.mkdtemp(prefix="trilith-")  # the paths of Ray's sockets must be short
    libraries = (str(DASHBOARD_LIBRARIES), os.environ.get("PYTHONPATH"))
    environment = {
        **os.environ,
        **shipped_settings(),
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": os.pathsep.join(filter(None, libraries)),
        "PYTHONUNBUFFERED": "1",
        "RAY_TMPDIR": ray_folder,
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": token_hex(16),
        "RAY_DASHBOARD_STARTUP_TIMEOUT_S": "170",
        "RAY_DASHBOARD_SUBPROCESS_MODULE_WAIT_READY_TIMEOUT": "170",
    }
    port = free_port()
    dashboard_port = free_port()
    options = (
        *("--head", "--block", "--node-ip-address=127.0.0.1", f"--port={port}"),
        *("--include-dashboard=true", f"--dashboard-port={dashboard_port}"),
        f"--dashboard-agent-listen-port={free_port()}",
        f"--ray-client-server-port={free_port()}",
        *("--num-cpus=16", "--object-store-memory=80000000", "--disable-usage-stats"),
    )

    log = tmp_path / "head.log"
    with log.open("w") as output:
        process = subprocess.Popen(
            [*RAY, "start", *options],
            env=environment,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        until(lambda: "Ray runtime started" in log.read_text() or process.poll(), log.read_text)
        assert process.poll() is None, log.read_text()
        yield Head(f"127.0.0.1:{port}", f"http://127.0.0.1:{dashboard_port}", environment)
    finally:
        kill_session(process)
        shutil.rmtree(ray_folder, ignore_errors=True)


@pytest.mark.more
@pytest.mark.system
@pytest.mark.timeout(1800)
def test_pipeline_deploys_new_code_and_goes_back(head, tmp_path):
    folder = tmp_path / "job"
    store = tmp_path / "store"
    addresses = trilith.replicas_from_store(store)

    banded_job(folder, store={"url": "runs/small"})
    exit_code, output = head.submit(folder)
    assert exit_code != 0
    assert "inside the folder that Ray has uploaded" in output

    keys = {"serve": {"listen": f"127.0.0.1:{free_port()}", "sync_interval": "50ms"}}
    file = banded_job(folder, **keys)
    exit_code, output = head.submit(folder)
    assert exit_code == 0, output
    until(lambda: knows_its_ids(addresses()[0]), "the model is trained")
    first_hash = head.code_hash(store)

    # Ray's job has ended, and the new processes still get its upload and the same code.
    edit_code(folder)
    exit_code, output = head.run("ps-admin", "scale", "--replicas", "2", "-t", store)
    assert exit_code == 0, output
    until(lambda: len(addresses()) == 2, "the new replica is listed")
    until(lambda: all(map(knows_its_ids, addresses())), "both replicas know the trained IDs")

    exit_code, output = head.submit(folder, "--accept-change")
    assert exit_code == 0, output
    assert head.code_hash(store) != first_hash
    assert knows_its_ids(addresses()[0]) is False

    banded_job(folder, **keys)
    exit_code, output = head.submit(folder, "--accept-change")
    assert exit_code == 0, output
    assert head.code_hash(store) == first_hash
    assert knows_its_ids(addresses()[0])

    exit_code, output = head.run("trilith", "stop", file, "--cluster", head.address)
    assert exit_code == 0, output
