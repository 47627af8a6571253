"""Hosts in namespaces of their own, on which Ray is started by the commands of cluster/config.local.yaml."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import psutil
import yaml

from tests.deploy.containers import add_machine
from tests.ray_cluster import SETTINGS

if TYPE_CHECKING:
    from collections.abc import Mapping
    from contextlib import ExitStack

ROOT = Path(__file__).parents[3]
PROGRAMS = ("ip", "unshare", "nsenter")
_NAMESPACES = ("--pid", "--mount", "--uts")
# Process 1 of a host. It ends with its standard input, so no host outlives the test.
_BOOT = """
set -e
hostname {name}
mkdir -p /tmp/ray
mount --bind ray /tmp/ray
mount --bind hosts /etc/hosts
mount -t tmpfs tmpfs /dev/shm
echo ready
read
"""
_START_S, _ATTEMPTS = 300.0, 8


def why_unavailable(*programs: str) -> str | None:
    """Return why hosts cannot be made here, or None if they can. programs: needed as well."""
    if missing := [name for name in (*PROGRAMS, *programs) if shutil.which(name) is None]:
        return f"needs {', '.join(missing)}"
    tried = subprocess.run(
        ["unshare", "--net", *_NAMESPACES, "--fork", "true"], capture_output=True, check=False
    )
    return f"needs namespaces: {tried.stderr.decode().strip()}" if tried.returncode else None


class Host:
    """A machine on isolated_network() with its own processes, name and home directory. All hosts share the file system."""

    def __init__(
        self, folder: Path, number: int, environment: Mapping[str, str], stack: ExitStack
    ) -> None:
        self.machine = add_machine(number, stack)
        self.address = self.machine.address
        self.home = folder / self.machine.name
        for name in ("ray", "trilith"):
            (self.home / name).mkdir(parents=True)
        shutil.copy(SETTINGS, self.home / "trilith")
        (self.home / "trilith" / "head.env").touch()  # `ray up` writes it
        (self.home / "hosts").write_text(
            f"127.0.0.1 localhost\n{self.address} {self.machine.name}\n"
        )
        (self.home / "ray_bootstrap_config.yaml").write_text("{}\n")  # see tests/home.py
        # Ray's timeouts are not inherited: they must come from the shipped file.
        inherited = ("RAY_USAGE_STATS_ENABLED", "RAY_USAGE_STATS_REPORT_URL")
        self._environment = {
            **{name: os.environ[name] for name in inherited},
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "HOME": str(self.home),
            "LANG": "C.UTF-8",
            "OPENBLAS_NUM_THREADS": "1",
            **environment,
        }
        self._started: list[subprocess.Popen[bytes]] = []
        self.boot()
        stack.callback(self.kill)

    def boot(self) -> None:
        """Start the host, with no process on it."""
        unshare = ("unshare", *_NAMESPACES, "--fork", "--kill-child", "--mount-proc")
        script = _BOOT.format(name=self.machine.name)
        self._holder = subprocess.Popen(
            ["nsenter", f"--net={self.machine.network}", *unshare, "bash", "-c", script],
            cwd=self.home,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,  # unshare complains when its child is killed
        )
        assert self._holder.stdout is not None
        assert self._holder.stdout.readline() == b"ready\n"
        [self._init] = psutil.Process(self._holder.pid).children()

    def kill(self) -> None:
        """Kill all processes of the host at once."""
        if self._holder.returncode is None:
            self._init.kill()
            for process in self._started:
                process.wait(_START_S)
            self._holder.communicate(timeout=_START_S)

    def start(self, script: str, log: str) -> subprocess.Popen[bytes]:
        """Start a shell script. Its output is appended to the file `log` in the home directory."""
        enter = ("nsenter", f"--target={self._init.pid}", "--net", *_NAMESPACES, "--wd")
        with (self.home / log).open("ab") as output:
            process = subprocess.Popen(
                [*enter, "bash", "-c", script],
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        self._started.append(process)
        return process

    def output(self, log: str) -> str:
        return (self.home / log).read_text()

    def start_ray(self, role: str, options: str) -> None:
        """Run the shipped start command of a head or a worker, without the autoscaler. options: added to it."""
        config = yaml.safe_load((ROOT / "cluster/config.local.yaml").read_text())
        command = config[f"{role}_start_ray_commands"][-1]
        command = command.replace("--autoscaling-config=~/ray_bootstrap_config.yaml", "")
        options += " --include-log-monitor=false"
        script = (
            f"{command} --node-ip-address={self.address} --object-store-memory=100000000 {options}"
        )
        # A node gives up if its agent takes 15 s to start, as it may on a busy machine, and leaves processes behind.
        for _ in range(_ATTEMPTS):
            if self.start(script, "ray.log").wait(_START_S) == 0:
                return
            print(f"Ray did not start on {self.machine.name}, which is restarted")
            self.kill()
            self.boot()
        raise AssertionError(self.output("ray.log"))

    def processes(self, title: str) -> list[psutil.Process]:
        """Return the processes of Ray whose first word contains `title`."""
        found = []
        for process in self._init.children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if title in "".join(process.cmdline()[:1]):
                    found.append(process)
        return found
