"""Recipes run in the unpacked image as an engine would run them: as process 1, without privileges, with a read-only root.

All of it is in a network of its own, where jobs may listen on 0.0.0.0.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import time
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

from tests.conditions import until
from tests.deploy.image import output
from tests.deploy.recipes import TOKENS
from tests.web import Web

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tests.deploy.image import Image
    from tests.deploy.recipes import Recipe

PROGRAMS = ("bwrap", "ip", "nsenter")
# Of whoever made the network; machines have the addresses after it.
OUTSIDE = "192.0.2.1"
_CLONE_NEWNET = 0x40000000
_NETWORK = "/proc/thread-self/ns/net"
_LIBC = ctypes.CDLL(None, use_errno=True)


@contextmanager
def _in_new_network() -> Iterator[None]:
    """For this thread, and the threads and processes that it starts."""
    with Path(_NETWORK).open("rb") as before:
        assert _LIBC.unshare(_CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())
        try:
            yield
        finally:
            assert _LIBC.setns(before.fileno(), _CLONE_NEWNET) == 0


def _ip(*commands: str, within: tuple[str, ...] = ()) -> None:
    output(*within, "ip", "-batch", "-", input="\n".join(["link set lo up", *commands]))


@contextmanager
def isolated_network() -> Iterator[None]:
    """One without a way out."""
    with _in_new_network():
        _ip("link add pods up type bridge", f"address add {OUTSIDE}/24 dev pods")
        yield


@dataclass(frozen=True)
class Machine:
    """A pod, or a host. network: the file of its namespace."""

    name: str
    address: str
    network: str

    def web(self, token: str = "", port: int = 8080) -> Web:
        return Web(f"http://{self.address}:{port}", token=TOKENS.get(f"{token}.token"))


def add_machine(number: int, stack: ExitStack) -> Machine:
    """Add a machine to isolated_network() until the stack closes. It has no default route. number: the end of its address."""
    with _in_new_network():
        held = os.open(_NETWORK, os.O_RDONLY)
    stack.callback(os.close, held)
    address = f"{OUTSIDE.rpartition('.')[0]}.{number}"
    found = Machine(f"pod-{number}", address, f"/proc/{os.getpid()}/fd/{held}")
    _ip(
        f"link add {found.name} type veth peer name eth0 netns {found.network}",
        f"link set {found.name} master pods up",
    )
    _ip(
        *("link set eth0 up", f"address add {address}/24 dev eth0"),
        within=("nsenter", f"--net={found.network}"),
    )
    return found


def set_connected(machine: Machine, *, is_connected: bool) -> None:
    """Connect a machine to the others, or drop all its packets silently."""
    _ip(f"link set {machine.name} {'master pods' if is_connected else 'nomaster'}")


class Container:
    """A process in the image, and what it prints."""

    def __init__(self, words: list[str], machine: Machine, grace_s: float, log: Path) -> None:
        self.machine, self._grace_s, self._log = machine, grace_s, log
        self.began_s = time.monotonic()
        with log.open("w") as file:
            self._outer = subprocess.Popen(
                words, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )

    @property
    def said(self) -> str:
        return self._log.read_text()

    @property
    def process(self) -> psutil.Process:
        """Its first."""
        return psutil.Process(self._outer.pid).children()[0]

    def until(self, holds) -> None:
        """It must not end before."""
        until(lambda: self._outer.poll() is not None or holds(), lambda: self.said)
        assert self._outer.poll() is None, self.said

    def says(self, text: str) -> None:
        self.until(lambda: text in self.said)

    def answers(self, path: str, port: int = 8080) -> float:
        """Wait for 200; the seconds since its start."""
        self.until(lambda: self.machine.web(port=port).status(path) == 200)
        return time.monotonic() - self.began_s

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        """As `docker exec` does."""
        first = self.process
        user = f"--setuid={first.uids().real}", f"--setgid={first.gids().real}"
        enter = "nsenter", f"--target={first.pid}", "-m", "-u", "-n", "-p", "-r", "-w", *user
        words = [*enter, "env", "-i", *map("=".join, self._environment()), *command]
        return subprocess.run(words, capture_output=True, text=True, check=False, timeout=200)

    def stop(self) -> int:
        """SIGTERM; its exit code, which it must have within its grace."""
        self.process.send_signal(signal.SIGTERM)
        return self._outer.wait(self._grace_s)

    def kill(self) -> None:
        """Its other processes go with the first."""
        if self._outer.poll() is None:
            for first in psutil.Process(self._outer.pid).children():
                first.kill()
        self._outer.wait(60)

    def _environment(self) -> list[tuple[str, str]]:
        words = list(map(str, self._outer.args))
        return [
            tuple(words[at + 1 : at + 3]) for at, word in enumerate(words) if word == "--setenv"
        ]


class Site:
    """Machines that share a volume and tokens."""

    def __init__(self, image: Image, folder: Path, stack: ExitStack) -> None:
        self._image, self._folder, self._stack, self._numbers = image, folder, stack, count(2)
        # As engines fill a new volume: with the image's folder, and its owner.
        output("cp", "--archive", image.root / "var/lib/trilith", folder / "state")
        output("cp", "--archive", folder / "state", folder / "events")
        (folder / "tokens").mkdir(mode=0o755)
        for name, token in TOKENS.items():
            (folder / "tokens" / name).write_text(token)
            (folder / "tokens" / name).chmod(0o644)

    def machine(self) -> Machine:
        found = add_machine(next(self._numbers), self._stack)
        _ip(f"route add default via {OUTSIDE}", within=("nsenter", f"--net={found.network}"))
        return found

    def start(self, recipe: Recipe, machine: Machine | None = None) -> Container:
        """machine: None: a new one."""
        machine, config = machine or self.machine(), self._image.config
        own = self._folder / f"container-{next(self._numbers)}"
        own.mkdir()
        (own / "hosts").write_text(f"127.0.0.1 localhost\n{machine.address} {machine.name}\n")
        environment = dict(entry.split("=", 1) for entry in config["Env"]) | recipe.environment
        environment.setdefault("PATH", "/usr/local/bin:/usr/bin:/bin")
        user, _, group = (recipe.user or config["User"]).partition(":")
        words = [
            *("nsenter", f"--net={machine.network}", "bwrap", "--die-with-parent", "--new-session"),
            *("--unshare-pid", "--as-pid-1", "--unshare-ipc", "--unshare-uts"),
            *("--hostname", machine.name, "--bind", self._image.root, "/"),
            *("--proc", "/proc", "--dev", "/dev", "--perms", "1777", "--tmpfs", "/dev/shm"),  # noqa: S108
            *("--ro-bind", own / "hosts", "/etc/hosts"),
            *(word for path, what in recipe.mounts.items() for word in self._mount(path, what)),
            *("--remount-ro", "/", "--chdir", "/", "--clearenv"),
            *(word for pair in environment.items() for word in ("--setenv", *pair)),
            *("setpriv", f"--reuid={user}", f"--regid={group or user}", "--clear-groups"),
            *("--no-new-privs", "--bounding-set=-all", "--inh-caps=-all", "--pdeathsig=KILL"),
            *recipe.command,
        ]
        container = Container(list(map(str, words)), machine, recipe.grace_s, own / "log")
        self._stack.callback(container.kill)
        return container

    def _mount(self, path: str, what: str) -> tuple[object, ...]:
        # bwrap would make what is missing for root alone.
        (self._image.root / path.lstrip("/")).parent.mkdir(parents=True, exist_ok=True)
        if what == "tmp":
            return "--perms", "1777", "--tmpfs", path
        if what in ("state", "events"):
            return "--bind", self._folder / what, path
        if what == "release":
            return "--ro-bind", self._image.root / "opt/trilith", path
        return "--ro-bind", self._folder / "tokens" / what.removeprefix("tokens"), path


@contextmanager
def site_of(image: Image, folder: Path) -> Iterator[Site]:
    """What still runs at its end is killed."""
    with isolated_network(), ExitStack() as stack:
        yield Site(image, folder, stack)
