"""`--cluster local` runs a private Ray, which ends with its command and leaves nothing behind."""

import ipaddress
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest
from typer.testing import CliRunner

from tests.conditions import DEADLINE_S, until
from tests.e2e.ray_up.test_ray_up import JOB
from trilith.cli.admin.app import app as admin
from trilith.cli.app import app
from trilith.cluster.errors import RunError
from trilith.cluster.fleet.ray import launch
from trilith.cluster.fleet.ray.connect import connect_to_cluster
from trilith.demo.cluster_loop import ADMIN_COMMANDS


class Command:
    """A command with an empty home directory, in its own process group as in a terminal."""

    def __init__(self, folder, arguments, environment):
        self.home = folder / "home"
        self.home.mkdir()
        self.log = folder / "log"
        inherited = {
            k: v for k, v in os.environ.items() if not k.startswith("RAY_") or "USAGE" in k
        }
        with self.log.open("w") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "trilith", *arguments, "--cluster", "local", "--plain"],
                env={**inherited, **environment, "HOME": str(self.home)},
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def wait_for(self, text):
        until(lambda: text in self.log.read_text() or self.process.poll(), self.log.read_text)
        assert text in self.log.read_text()
        [host] = [
            child
            for child in psutil.Process(self.process.pid).children()
            if "-P" in child.cmdline()
        ]
        self.session = host.pid
        self.ray_folder = Path(host.cmdline()[-1])

    def ray_processes(self):
        members = []
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                if os.getsid(process.pid) == self.session and process.status() != "zombie":
                    members.append(process)
        return members

    def leftovers(self):
        files = [path for path in (self.ray_folder, *self.home.rglob("*ray*")) if path.exists()]
        return [*self.ray_processes(), *files]


@contextmanager
def running(folder, *arguments, **environment):
    command = Command(folder, arguments, environment)
    try:
        yield command
    finally:
        if command.process.poll() is None:
            command.process.kill()
        command.process.wait(DEADLINE_S)


@pytest.fixture
def job(tmp_path):
    file = tmp_path / "job.yaml"
    file.write_text(json.dumps({**JOB, "cluster": {"standbys": 0}, "store": {"url": "store"}}))
    return str(file)


@pytest.mark.slow
def test_ctrl_c_saves_the_model_and_ends_only_the_private_cluster(cluster, tmp_path, job):
    import ray

    with running(tmp_path, "serve", job, RAY_ADDRESS=cluster.address) as command:
        command.wait_for("serving small on")
        hosts, programs = set(), []
        for process in command.ray_processes():
            with suppress(psutil.Error):
                programs += process.cmdline()
                listening = (c for c in process.net_connections() if c.status == "LISTEN")
                hosts |= {c.laddr.ip.removeprefix("::ffff:") for c in listening}
        assert {ipaddress.ip_address(host).is_loopback for host in hosts} == {True}
        # During a call, Ray shows the actor's class instead of its name.
        assert any("small.shard-0" in word or "ShardActor" in word for word in programs)
        # This process of Ray would query the metadata services and send the usage report.
        assert not any(word.endswith("dashboard.py") for word in programs)
        os.killpg(command.process.pid, signal.SIGINT)
        assert command.process.wait(DEADLINE_S) == 0, command.log.read_text()
    assert "finishing requests in flight, and saving" in command.log.read_text()
    assert list((tmp_path / "store" / "commits").iterdir())
    assert command.leftovers() == []
    with connect_to_cluster(cluster.address):
        assert ray.get(ray.remote(num_cpus=0)(lambda: 7).remote(), timeout=DEADLINE_S) == 7


@pytest.mark.slow
@pytest.mark.ray
def test_the_cluster_ends_if_its_command_is_killed(tmp_path, job):
    with running(tmp_path, "train", job) as command:
        command.wait_for("checking the code")
        assert len(command.ray_processes()) > 2
    until(lambda: not command.leftovers(), lambda: str(command.leftovers()))


def before_each_agent(folder, statement):
    """Return the environment in which Ray's agents first run a statement."""
    (folder / "sitecustomize.py").write_text(
        "import os, sys, time\n"
        "if any(word.endswith(('agent.py', 'agent/main.py')) for word in sys.orig_argv):\n"
        f"    {statement}\n"
    )
    return {"PYTHONPATH": os.pathsep.join([str(folder), *sys.path])}


@pytest.mark.slow
@pytest.mark.ray
def test_the_cluster_starts_if_its_agents_exceed_the_raylets_15_seconds(tmp_path, job):
    with running(
        tmp_path, "train", job, **before_each_agent(tmp_path, "time.sleep(16)")
    ) as command:
        command.wait_for("checking the code")
    until(lambda: not command.leftovers(), lambda: str(command.leftovers()))


@pytest.mark.ray
@pytest.mark.parametrize("cause", ["OSError: broken agent", "malformed"])
def test_a_failed_start_reports_its_cause_and_keeps_the_logs(tmp_path, job, cause):
    environment = before_each_agent(
        tmp_path, f"time.sleep(3); print({cause!r}, file=sys.stderr); os._exit(1)"
    )
    if cause == "malformed":
        environment = {"RAY_health_check_period_ms": cause}
    with running(tmp_path, "train", job, **environment) as command:
        assert command.process.wait(DEADLINE_S) != 0
    message = " ".join(command.log.read_text().split())
    [folder] = re.findall(r"see its logs in (\S+),", message)
    assert Path(folder, "host.log").exists()
    shutil.rmtree(folder)
    assert cause in message


@pytest.mark.ray
@pytest.mark.slow
def test_the_demo_recovers_from_a_killed_shard_process(tmp_path):
    arguments = "demo", "--seconds", "2", "--history", "40000", "--out", tmp_path / "out"
    with running(tmp_path, *arguments) as command:
        command.wait_for("try these")
        assert command.process.wait(DEADLINE_S) == 0, command.log.read_text()
    assert command.leftovers() == []
    summary = json.loads((tmp_path / "out" / "summary.json").read_text())
    assert summary["examples_applied"] == summary["examples_logged"] > 40_000
    assert summary["outage_requests"] > summary["predict_errors"] == 0
    assert summary["history_rows"] > 0
    # The job logs the number of active workers only if some are idle or start late.
    changes = re.findall("active workers: (.*)", command.log.read_text())
    assert not changes or changes[-1] == "2 of 2"


@pytest.mark.parametrize("line", ADMIN_COMMANDS)
def test_the_demo_suggests_commands_that_exist(line):
    assert CliRunner().invoke(admin, [*shlex.split(line), "--help"]).exit_code == 0


def test_other_commands_cannot_reach_a_private_cluster(job):
    replaced = CliRunner().invoke(app, ["serve", job, "--cluster", "local", "--replace"])
    assert (replaced.exit_code, "starts a new cluster" in replaced.output) == (2, True)
    assert "Ctrl-C" in CliRunner().invoke(app, ["stop", job, "--cluster", "local"]).output


@pytest.mark.system
@pytest.mark.parametrize(("address", "ends"), [("local", True), ("auto", False)])
def test_a_hangup_during_startup_ends_only_a_private_cluster(job, monkeypatch, address, ends):
    handlers = []

    def record_handler(*_, **__):
        handlers.append(signal.getsignal(signal.SIGHUP))
        raise RunError("not started")

    monkeypatch.setattr(launch, "launch_job", record_handler)
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    try:
        CliRunner().invoke(app, ["serve", job, "--cluster", address])
    finally:
        signal.signal(signal.SIGHUP, before)
    assert [handler == signal.SIG_DFL for handler in handlers] == [ends]
