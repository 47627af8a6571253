"""Run the trilith command in a separate process, for tests that send it signals or requests.

The process is forked from a server that has loaded the imports and kernels, which saves two CPU seconds each time.
Tests of imports (test_process.py) and of descriptors that are closed at startup (test_standard_streams.py) start
fresh processes instead.
"""

from __future__ import annotations

import multiprocessing
import os
import re
import signal
import sys
import threading
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from multiprocessing.process import BaseProcess

ROOT = Path(__file__).parents[2]
# Kernels may have to be compiled first.
_DEADLINE_S = 120.0
_processes = multiprocessing.get_context("forkserver")
_processes.set_forkserver_preload(["tests.faults.nursery"])


def start_command(said: Path, *arguments: object) -> BaseProcess:
    """A command under way, whose output of both kinds goes behind what a file holds."""
    process = _processes.Process(
        target=_run_to_file, args=([*map(str, arguments)], dict(os.environ), said)
    )
    process.start()
    return process


def start_with_descriptors(
    descriptors: Sequence[int | None], module: str, *arguments: object, **environment: str
) -> BaseProcess:
    """A command under way, whose standard input, output and error are these, or closed (None). module: has its main()."""
    theirs = [
        None if descriptor is None else Connection(os.dup(descriptor)) for descriptor in descriptors
    ]
    process = _processes.Process(
        target=_run_with_descriptors,
        args=(theirs, module, [*map(str, arguments)], {**os.environ, **environment}),
    )
    process.start()
    for connection in theirs:
        if connection is not None:
            connection.close()
    return process


def _run_with_descriptors(
    descriptors: list[Connection | None],
    module: str,
    arguments: list[str],
    environment: dict[str, str],
) -> None:
    for number, descriptor in enumerate(descriptors):
        if descriptor is None:
            os.close(number)
        else:
            os.dup2(descriptor.fileno(), number)
            descriptor.close()
    encoding = environment.get("PYTHONIOENCODING", "utf-8")
    sys.stdin, sys.stdout, sys.stderr = (
        None if descriptor is None else _stream(number, encoding)  # as Python has it
        for number, descriptor in enumerate(descriptors)
    )
    _run_main(arguments, environment, module)


def _stream(number: int, encoding: str) -> TextIO:
    """As Python opens a standard stream."""
    by_line = 1 if number == 2 or os.isatty(number) else -1
    return open(number, "w" if number else "r", by_line, encoding, closefd=False)


def _run_to_file(arguments: list[str], environment: dict[str, str], said: Path) -> None:
    with said.open("ab") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    sys.stdout.reconfigure(line_buffering=True)
    _run_main(arguments, environment)


def _run(
    arguments: list[str], environment: dict[str, str], out: Connection, err: Connection
) -> None:
    os.dup2(out.fileno(), 1)
    os.dup2(err.fileno(), 2)
    out.close()
    err.close()
    sys.stdout.reconfigure(line_buffering=True)
    _run_main(arguments, environment)


def _run_main(
    arguments: list[str], environment: dict[str, str], module: str = "trilith.cli"
) -> None:
    """Be the command."""
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(ROOT)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # tests may run under nohup
    sys.argv = ["trilith", *arguments]
    import_module(module).main()


class Process:
    """A command under way, its standard error read line by line, ended at the latest by the test."""

    def __init__(self, *arguments: object, deadline_s: float = _DEADLINE_S) -> None:
        (out, its_out), (err, its_err) = (_processes.Pipe(duplex=False) for _ in range(2))
        self._process = _processes.Process(
            target=_run, args=([*map(str, arguments)], dict(os.environ), its_out, its_err)
        )
        self._process.start()
        its_out.close()
        its_err.close()
        self._err = os.fdopen(os.dup(err.fileno()), encoding="utf-8")
        self._said: list[str] = []
        self._reader = threading.Thread(target=self._read, args=(out,), daemon=True)
        self._reader.start()
        self._watchdog = threading.Timer(deadline_s, self._process.kill)
        self._watchdog.start()

    @property
    def pid(self) -> int:
        """Its number."""
        assert self._process.pid is not None
        return self._process.pid

    @property
    def is_running(self) -> bool:
        """Whether it has not ended."""
        return self._process.is_alive()

    def wait_for(self, pattern: str) -> re.Match[str]:
        """The first line of standard error in which the pattern occurs."""
        seen = []
        for line in self._err:
            seen.append(line)
            if found := re.search(pattern, line):
                return found
        raise AssertionError(f"{pattern!r} never came:\n{''.join(seen)}")

    def end(self, number: signal.Signals | None = None) -> tuple[int, str, str]:
        """Send a signal, if any, and wait: exit code, standard output, rest of standard error."""
        if number is not None:
            os.kill(self.pid, number)
        err = self._err.read()
        self._reader.join()
        self._process.join()
        assert self._process.exitcode is not None
        return self._process.exitcode, "".join(self._said), err

    def close(self) -> None:
        self._watchdog.cancel()
        self._process.kill()
        self._process.join()
        self._err.close()

    def _read(self, out: Connection) -> None:
        with os.fdopen(os.dup(out.fileno()), encoding="utf-8") as lines:
            self._said += lines
        out.close()


@pytest.fixture
def start() -> Iterator[type[Process]]:
    started: list[Process] = []

    class Started(Process):
        def __init__(self, *arguments: object, deadline_s: float = _DEADLINE_S) -> None:
            super().__init__(*arguments, deadline_s=deadline_s)
            started.append(self)

    yield Started
    for process in started:
        process.close()
