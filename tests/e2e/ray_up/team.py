"""A team that runs the README's ranker in a closed loop, on a cluster of `ray up`, with the documented commands."""

from __future__ import annotations

import json
import re
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import yaml

from tests.e2e.ray_up.application import TOKEN_VARIABLE
from tests.e2e.ray_up.cluster import ROOT

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from tests.e2e.ray_up.cluster import Cluster
    from tests.e2e.ray_up.machines import Command, Machine, Said

JOB = "videos"
PORT = 8500
EVENTS_PORT = 8600
# Four machines and all their processes may share two cores.
DEADLINE_S = 900.0
_POLL_S = 3.0
# Two copies of everything are on the same machines during a deploy, and these have few cores.
_ON_A_WORKER_MACHINE = {"num_cpus": 0.1, "custom": {"compute": 1}}


def _readme_file(name: str) -> str:
    [text] = re.findall(
        rf"```\w+\n(# {re.escape(name)}\n.*?)```", (ROOT / "README.md").read_text(), re.DOTALL
    )
    return text


def write_version(folder: Path, store: Path, *, has_country: bool) -> Path:
    """Write the README's module and job, which here trains on feedback, and return the job's file."""
    job = yaml.safe_load(_readme_file("videos.yaml"))
    module = _readme_file("video_ranker.py")
    if has_country:
        job["features"].append({"name": "country", "kind": "categorical"})
        module += "\n# This version also reads the country, through x.flat.\n"

    tokens = [{"env": TOKEN_VARIABLE}]
    del job["event_time"]
    job |= {
        "source": {"format": "log", "path": "events/examples"},
        "slates": {"column": "request_id"},
        "events": {"path": "events", "listen": f"0.0.0.0:{EVENTS_PORT}", "tokens": tokens},
        "join": {"labels": {"click": {"window": "5s"}}},
        "serve": {"listen": f"0.0.0.0:{PORT}", "tokens": tokens, "impressions": {"item": "video"}},
        "store": {"url": str(store)},
        "cluster": {
            "shards": 2,
            "replicas": 2,
            "replicas_apart": "required",
            "start_timeout": "10m",
            "hang_timeout": "2m",
            "resources": dict.fromkeys(("shard", "worker", "replica"), _ON_A_WORKER_MACHINE),
        },
    }
    folder.mkdir(exist_ok=True)
    (folder / "video_ranker.py").write_text(module)
    (folder / "videos.yaml").write_text(json.dumps(job))
    return folder / "videos.yaml"


def succeed(said: Said) -> str:
    assert said.code == 0, said.output
    return said.output


def wait_until(holds: Callable[[], object], what: Callable[[], object]) -> None:
    """Poll rarely, because a poll may start a process on another machine. `what` describes a failure."""
    by_s = time.monotonic() + DEADLINE_S
    while not holds():
        assert time.monotonic() < by_s, f"not in time: {what()}"
        threading.Event().wait(_POLL_S)


def job_processes(machine: Machine) -> list[str]:
    """Return the names of the job's processes on a machine, such as shard-0.0."""
    titles = (re.match(rf"ray::{JOB}\.(\S+)", line) for line in machine.processes())
    return [title[1] for title in titles if title and not title[1].startswith("witness")]


class Team:
    """The commands of the team. Its project is on the head's own disk, and its store is shared."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._head = cluster.machines[0]
        self.project = cluster.disk / "project"
        self.store = cluster.folder / "store"

    def deploy(self, *, has_country: bool) -> str:
        """Copy a version to the head and deploy it. Return the command's output."""
        checkout = self._cluster.folder / "checkout"
        write_version(checkout, self.store, has_country=has_country)
        succeed(
            self._cluster.ray("rsync-up", f"{checkout}/", f"{self.project}/", deadline_s=DEADLINE_S)
        )
        serve = f"cd {self.project} && trilith serve videos.yaml --cluster auto --replace --detach --plain"
        return succeed(self._cluster.ray("exec", serve, deadline_s=DEADLINE_S))

    def deploy_and_watch(self, observer: Machine, *, has_country: bool) -> list[str]:
        """Deploy a version, and return the states that ps-admin reports meanwhile, through Ray and the store."""
        states = []
        with ThreadPoolExecutor() as pool:
            deploy = pool.submit(self.deploy, has_country=has_country)
            while not deploy.done():
                states.append(self.status(observer)["state"])
                states.append(self._status(self._head, f"-t {self.store}")["state"])
                threading.Event().wait(_POLL_S)
            print(deploy.result())
        return states

    def status(self, machine: Machine) -> dict[str, Any]:
        """Return the status as ps-admin finds it through Ray on a machine."""
        return self._status(machine, f"-t {JOB} --cluster auto")

    def _status(self, machine: Machine, target: str) -> dict[str, Any]:
        output = succeed(machine.shell(f"ps-admin status --json {target}", DEADLINE_S))
        [status] = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
        return status

    def drain(self, machine: Machine) -> None:
        """Give the notice of a spot machine."""
        notice = "--reason DRAIN_NODE_REASON_PREEMPTION --reason-message spot"
        deadline = f"--deadline-remaining-seconds {DEADLINE_S:.0f}"
        succeed(machine.shell(f"ray drain-node {notice} {deadline}", DEADLINE_S))

    def examples(self) -> list[dict[str, Any]]:
        """Return all examples that the joiner has written."""
        tail = f"trilith events tail {self.project}/events/examples -n 1000000"
        lines = succeed(self._head.shell(tail, DEADLINE_S)).splitlines()
        return [json.loads(line) for line in lines if line.startswith("{")]

    def start_application(self, *arguments: object) -> Command:
        module = (sys.executable, "-m", "tests.e2e.ray_up.application")
        return self._head.begin(*module, *arguments, environment={"PYTHONPATH": str(ROOT)})
