"""Prepare the inputs of `ray up`: the wheel, machines with its dependencies, and an edited cluster config."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import yaml

from scripts.add_kernels import add_kernels
from tests.e2e.ray_up.machines import Command, Machine, Said, make_key

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

ROOT = Path(__file__).parents[3]
TEMPLATE = ROOT / "cluster/config.local.yaml"
_INSTALL = Path(__file__).parent / "install.sh"
_INSTALL_S = 300.0
_PACKAGE = "trilith"
_RAY = (sys.executable, "-m", "ray.scripts.scripts")
# What every machine knows, and whoever calls `ray`. Nothing is fetched: the libraries are there.
_ENVIRONMENT = {
    "RAY_AUTH_MODE": "token",
    "RAY_UP_enable_autoscaler_v2": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
    # Ray would start an idle process for each CPU.
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
    "NO_COLOR": "1",
    "PIP_NO_INDEX": "1",
    # The wheel is installed twice. Python compiles the modules that it imports.
    "PIP_COMPILE": "0",
    "PIP_DISABLE_PIP_VERSION_CHECK": "1",
    "PIP_ROOT_USER_ACTION": "ignore",
    "OPENBLAS_NUM_THREADS": "1",
}


def install_requirements() -> str | None:
    """Install what is needed. Why it cannot be, if it cannot."""
    done = subprocess.run(
        [_INSTALL], capture_output=True, text=True, timeout=_INSTALL_S, check=False
    )
    if done.returncode == 0:
        return None
    return f"ssh, sshd, rsync and ip cannot be installed here: {done.stderr.strip()}"


def build_wheel(folder: Path) -> Path:
    """Build the wheel without kernels. This uses a copy, because a build leaves files in its sources."""
    source = folder / "source"
    ignored = shutil.ignore_patterns("__pycache__")
    shutil.copytree(ROOT / _PACKAGE, source / _PACKAGE, ignore=ignored)  # links become folders
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    dist = folder / "dist"
    subprocess.run(
        [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", dist, source],
        check=True,
        capture_output=True,
        timeout=120,
    )
    [wheel] = dist.iterdir()
    return wheel


def add_kernels_of_job(wheel: Path, job: Path) -> None:
    """Add kernels as `make wheel` does, but for one job and this CPU, so that the tests' cache supplies them."""
    kernels = job.with_name("kernels")
    warm_up = [sys.executable, "-m", "trilith", "warm-up", job, "--native", "--out", kernels]
    subprocess.run(warm_up, cwd=ROOT, check=True)
    add_kernels(wheel, kernels)


class Cluster:
    """Machines, an operator at the first of them, and a config made of the one that users edit."""

    def __init__(
        self,
        folder: Path,
        wheel: Path,
        addresses: Sequence[str],
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """Write the config for these addresses. No machine runs until boot(). environment: added on every machine."""
        self.folder = folder
        folder.mkdir()
        self._key = folder / "key"
        make_key(self._key)
        self._operator = folder / "operator"
        (self._operator / ".ray").mkdir(parents=True)
        (self._operator / ".ray/auth_token").write_text("0123456789abcdef" * 4)
        self.jobs = folder / "jobs"
        self.jobs.mkdir()
        self.config = folder / "config.yaml"
        self.config.write_text(yaml.safe_dump(self._edit_config(wheel, addresses)))
        # Each machine has its own files in this folder.
        self.disk = folder / "disk"
        self.disk.mkdir()

        self._environment = {
            **_ENVIRONMENT,
            "RAY_USAGE_STATS_REPORT_URL": os.environ["RAY_USAGE_STATS_REPORT_URL"],
            **(environment or {}),
        }
        self.machines: list[Machine] = []

    def boot(self, address: str, network: str | None = None) -> Machine:
        """Start a bare machine. The first is the head, and its autoscaler sets up the others once they respond."""
        name = f"machine-{len(self.machines)}"
        on_loopback = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"} if network is None else {}
        folder = self.folder / name
        # The libraries must be there before the SSH server is.
        install_libraries(folder / "home/trilith/venv")
        machine = Machine(
            folder,
            name,
            address=address,
            key=self._key,
            environment=self._environment | on_loopback,
            disk=self.disk,
            network=network,
        )
        self.machines.append(machine)
        return machine

    def ray(self, command: str, *arguments: object, deadline_s: float) -> Said:
        """`ray COMMAND CONFIG ARGUMENTS`, as the operator calls it, to its end."""
        return self.start_ray_command(command, *arguments).end(deadline_s)

    def start_ray_command(self, command: str, *arguments: object) -> Command:
        """The same, without waiting."""
        return self.machines[0].begin(
            *_RAY, command, self.config, *arguments, environment={"HOME": str(self._operator)}
        )

    def close(self) -> None:
        """End all machines, and with them all that runs on them."""
        for machine in self.machines:
            machine.close()

    def _edit_config(self, wheel: Path, addresses: Sequence[str]) -> dict[str, Any]:
        """What a reader of the template changes, and nothing else."""
        config: dict[str, Any] = yaml.safe_load(TEMPLATE.read_text())
        config["cluster_name"] = f"trilith-{self.folder.parent.name}-{self.folder.name}"
        config["provider"] |= {"head_ip": addresses[0], "worker_ips": list(addresses[1:])}
        config["auth"] |= {"ssh_user": "root", "ssh_private_key": str(self._key)}
        mounts = config["file_mounts"]
        mounts["~/trilith/wheel"] = str(wheel.parent)
        mounts["~/trilith/jobs"] = str(self.jobs)
        for name in ("~/trilith/ray.env", "~/trilith/constraints.txt"):
            mounts[name] = str(ROOT / mounts[name])
        return config


def install_libraries(venv: Path) -> None:
    """A virtual environment that finds the libraries of this one, and `ray` and `pip`; Trilith is not in it."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True, timeout=120)
    here, target = Path(sys.executable).parent, venv / "bin"
    [site] = (venv / "lib").glob("python*/site-packages")
    libraries = [path for path in sys.path if path.endswith("site-packages")]
    (site / "libraries.pth").write_text("\n".join(libraries) + "\n")
    _, _, ray = (here / "ray").read_text().partition("\n")
    pip = "import runpy\nrunpy.run_module('pip', run_name='__main__')\n"
    for name, program in (("ray", ray), ("pip", pip)):
        (target / name).write_text(f"#!{target / 'python'}\n{program}")
        (target / name).chmod(0o755)
