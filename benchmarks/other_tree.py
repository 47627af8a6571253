"""Run the working tree and another commit in child processes, each from its own checkout.

A child uses this interpreter, with its tree as the working directory and first on PYTHONPATH, so nothing is installed.
Creating a Tree verifies that imports come from there. Only this module knows which names differ between the trees.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

ROOT = Path(__file__).resolve().parents[1]
DATA_VARIABLE = "TRILITH_DATA"
# Compiling every kernel of a job for the first time takes a minute or two on a busy machine.
TIMEOUT_S = 600.0
STOP_S = 30.0
# Keys of job files, by section, that have been renamed: a tree is given the spelling that it knows.
SPELLINGS = (
    ("store", ("commit_every", "checkpoint_every")),
    ("store.keep", ("points", "checkpoints")),
)
# Which commit a checkout that stays was made of.
_MARKER = ".revision"
_LINES_SHOWN = 15


class TreeError(Exception):
    """A commit cannot be checked out, or its code would be imported from somewhere else."""


class ChildError(Exception):
    """A command of a tree failed. The message ends with what it said last."""


@dataclass(frozen=True, slots=True)
class Finished:
    """A child that ended with 0. wall_s: from its start to its end. peak_bytes: its largest RSS."""

    wall_s: float
    peak_bytes: int
    stdout: str
    cpu_s: float


class Child:
    """A command of a tree while it runs; a context manager that kills it at the end if it still does.

    log: its output goes there, standard output to NAME.out and standard error to NAME.err.
    """

    def __init__(
        self, tree: Tree, arguments: Sequence[str], log: Path, python: str = sys.executable
    ) -> None:
        self._title = f"{tree.name}: {' '.join(arguments)[:200]}"
        self._out, self._err = log.with_suffix(".out"), log.with_suffix(".err")
        self._begun_s = time.perf_counter()
        with self._out.open("wb") as out, self._err.open("wb") as err:
            self._process = subprocess.Popen(
                [python, *arguments],
                cwd=tree.root,
                env=tree.environment,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._process.returncode is None:
            self._process.kill()
            self._process.wait()

    @property
    def pid(self) -> int:
        """Its process ID."""
        return self._process.pid

    @property
    def runs(self) -> bool:
        """Whether it still does. Does not reap it, which finish() has to do."""
        if self._process.returncode is not None:
            return False
        found = os.waitid(os.P_PID, self._process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        return found is None

    def stop(self) -> Finished:
        """Ask it to stop in order, as SIGTERM does, and wait for its end. Raises ChildError."""
        self._process.send_signal(signal.SIGTERM)
        return self.finish(STOP_S, allowed=(0, 128 + signal.SIGTERM))

    def finish(self, timeout_s: float = TIMEOUT_S, allowed: Sequence[int] = (0,)) -> Finished:
        """Wait for its end. Raises ChildError for a time that is up, or another exit code."""
        killer = threading.Timer(timeout_s, self._process.kill)
        killer.start()
        try:
            # In place of Popen.wait(), which does not tell the memory. What Linux tells is at least
            # the peak of this process, which forked it: keep this process small.
            _, status, usage = os.wait4(self._process.pid, 0)
        finally:
            killer.cancel()
        wall_s = time.perf_counter() - self._begun_s
        code = self._process.returncode = os.waitstatus_to_exitcode(status)
        if code not in allowed:
            raise ChildError(
                f"{self._describe_exit(code, timeout_s)}: {self._title}\n{self.said()}"
            )
        stdout, cpu_s = self._out.read_text(errors="replace"), usage.ru_utime + usage.ru_stime
        return Finished(wall_s, 1024 * usage.ru_maxrss, stdout, cpu_s)

    def said(self) -> str:
        """The last lines of its standard output and standard error."""
        lines = [
            f"  | {line}"
            for file in (self._out, self._err)
            for line in file.read_text(errors="replace").splitlines()[-_LINES_SHOWN:]
        ]
        return "\n".join(lines)

    @staticmethod
    def _describe_exit(code: int, timeout_s: float) -> str:
        if code == -signal.SIGKILL:
            return f"killed after the timeout of {timeout_s:g} s"
        return f"exit code {code}"


class Tree:
    """A checkout whose commands run as child processes. Raises TreeError where they would not be its own.

    name: in messages and tables. Old trees have the flat packages ps, model, worker, serving and cluster;
    newer ones the package trilith.
    """

    def __init__(self, name: str, root: Path) -> None:
        self.name, self.root = name, root.resolve()
        self.flat = not (self.root / "trilith" / "__main__.py").exists()
        cluster = "cluster" if self.flat else "trilith.cluster"
        self._trilith = ("-m", "cluster" if self.flat else "trilith")
        self.admin = "ps.admin" if self.flat else "trilith.cluster.admin"
        self.environment = {
            **os.environ,
            "PYTHONPATH": str(self.root),
            DATA_VARIABLE: str(data_folder()),
        }
        imports = f"import {cluster}, {self.admin}; print({cluster}.__file__); print({self.admin}.__file__)"
        for file in self.run(["-c", imports]).stdout.split():
            if not Path(file).resolve().is_relative_to(self.root):
                raise TreeError(f"{name}: the code is imported from {file}, not from {self.root}")

    @cached_property
    def _schema(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self.run([*self._trilith, "job", "schema"]).stdout)
        return found

    def has_job_key(self, section: str, key: str) -> bool:
        """Whether a section of its job files has a key. section: with dots between what holds what."""
        options = [self._schema]
        for name in section.split("."):
            schema = json.dumps([option.get("properties", {}).get(name) for option in options])
            # One, or null as well: what a key refers to by name is all that can have keys itself.
            options = [
                self._schema["$defs"][name] for name in re.findall(r"#/\$defs/(\w+)", schema)
            ]
        return any(key in option.get("properties", {}) for option in options)

    def write_job(self, file: Path, text: str) -> Path:
        """Write a job file with its keys as this tree spells them; the file."""
        for section, spellings in SPELLINGS:
            known = next(
                (key for key in spellings if self.has_job_key(section, key)), spellings[-1]
            )
            text = re.sub(rf"\b(?:{'|'.join(spellings)}):", f"{known}:", text)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text, encoding="utf-8")
        return file

    def run(self, arguments: Sequence[str], timeout_s: float = TIMEOUT_S) -> Finished:
        """Run the interpreter with these arguments in the tree, to its end. Raises ChildError."""
        with (
            tempfile.TemporaryDirectory(prefix="trilith-child-") as folder,
            self.start(arguments, Path(folder) / "child") as child,
        ):
            return child.finish(timeout_s)

    def start(self, arguments: Sequence[str], log: Path) -> Child:
        """The same, without waiting for its end."""
        return Child(self, arguments, log)

    def train(self, job: Path, *options: str) -> tuple[Finished, dict[str, Any]]:
        """Run `trilith train`; the figures are what it writes with --json. Raises ChildError."""
        out = job.with_suffix(".figures.json")
        finished = self.run(self.train_arguments(job, out, *options))
        return finished, read_metrics(out)

    def train_arguments(self, job: Path, out: Path, *options: str) -> list[str]:
        """What runs `trilith train` with --json."""
        return [*self._trilith, "train", str(job), "--json", str(out), "--quiet", *options]

    def serve_arguments(self, job: Path) -> list[str]:
        """What runs `trilith serve`."""
        return [*self._trilith, "serve", str(job), "--quiet"]

    def ps_admin(self, target: str, *arguments: str) -> dict[str, Any]:
        """The JSON answer of ps-admin about a job (host:port) or a store. Raises ChildError."""
        has_cli_package = (self.root / "trilith" / "cli" / "admin").is_dir()
        module = "trilith.cli.admin" if has_cli_package else f"{self.admin}.cli"
        main = f"from {module} import main; main()"
        done = self.run(["-c", main, *arguments, "--target", target, "--json"])
        found: dict[str, Any] = json.loads(done.stdout)
        return found

    def checkpoints(self, store: str) -> list[dict[str, Any]]:
        """The checkpoints of a store, oldest first. Raises ChildError."""
        # The only member of the answer, which old trees call by another name.
        [found] = self.ps_admin(store, "snapshot", "list").values()
        checkpoints: list[dict[str, Any]] = found
        return checkpoints


def this_tree() -> Tree:
    """The tree that this module is part of, with what is not committed yet."""
    return Tree("this", ROOT)


@contextlib.contextmanager
def tree_of(revision: str, checkout: Path | None = None) -> Iterator[Tree]:
    """A tree of another commit, without a repository around it.

    checkout: a folder that holds the commit already, or that is made and left there, so that kernels are
    compiled once; None: a temporary folder, removed afterwards. Raises TreeError.
    """
    commit = _git("rev-parse", "--verify", "--quiet", f"{revision}^{{commit}}").strip()
    name = commit[:9]
    if checkout is not None:
        if not checkout.exists():
            _extract(commit, checkout)
        if _commit_of(checkout) != commit:
            raise TreeError(
                f"{checkout} does not contain {name}; choose another directory or remove this one"
            )
        yield Tree(name, checkout)
        return
    with tempfile.TemporaryDirectory(prefix=f"trilith-{name}-") as folder:
        _extract(commit, Path(folder) / "tree")
        yield Tree(name, Path(folder) / "tree")


def data_folder() -> Path:
    """Where data sets are looked for, as the tests do."""
    return Path(os.environ.get(DATA_VARIABLE, ROOT.parent / "shared" / "data")).resolve()


def read_metrics(file: Path) -> dict[str, Any]:
    """What `trilith train --json` has written."""
    found: dict[str, Any] = json.loads(file.read_text(encoding="utf-8"))
    return found


def _extract(commit: str, folder: Path) -> None:
    """Write the files of a commit. Their times are the commit's, so compiled kernels can be copied."""
    folder.mkdir(parents=True)
    try:
        with tempfile.NamedTemporaryFile(suffix=".tar") as packed:
            _git("archive", "--format=tar", "--output", packed.name, commit)
            with tarfile.open(packed.name) as archive:
                archive.extractall(folder, filter="data")
        (folder / _MARKER).write_text(commit + "\n")
    except BaseException:
        shutil.rmtree(folder)
        raise


def _commit_of(checkout: Path) -> str:
    """The commit that a folder was made of, or that git has checked out there unchanged."""
    marker = checkout / _MARKER
    if marker.exists():
        return marker.read_text().strip()
    if not (checkout / ".git").exists() or _git("status", "--porcelain", at=checkout):
        return ""
    return _git("rev-parse", "HEAD", at=checkout).strip()


def _git(*arguments: str, at: Path = ROOT) -> str:
    done = subprocess.run(
        ["git", "-C", str(at), *arguments], capture_output=True, text=True, check=False, timeout=120
    )
    if done.returncode != 0:
        raise TreeError(f"git {' '.join(arguments)}: {done.stderr.strip() or 'no such commit'}")
    return done.stdout
