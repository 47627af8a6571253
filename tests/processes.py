"""Processes that tests begin or kill, by their numbers."""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
from contextlib import suppress
from typing import TYPE_CHECKING

import psutil

from tests.conditions import until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from multiprocessing.connection import Connection

_processes = multiprocessing.get_context("forkserver")
_processes.set_forkserver_preload(["tests.faults.nursery"])


class Forked:
    """What `python -m` would begin, forked from a server that has the imports: that saves two seconds of a core.

    stdin, stdout: texts to it, and from it.
    """

    def __init__(self, main: Callable[[], None], *arguments: object) -> None:
        """main: a function of a module that can be imported; it finds the arguments in sys.argv."""
        (its_in, into), (out, its_out) = (_processes.Pipe(duplex=False) for _ in range(2))
        self._process = _processes.Process(
            target=_run_main, args=(main, [*map(str, arguments)], its_in, its_out)
        )
        self._process.start()
        self.stdin = os.fdopen(os.dup(into.fileno()), "w")
        self.stdout = os.fdopen(os.dup(out.fileno()))
        for end in (its_in, into, out, its_out):
            end.close()

    @property
    def pid(self) -> int:
        """Its number."""
        assert self._process.pid is not None
        return self._process.pid

    def signal(self, number: signal.Signals) -> None:
        """Send a signal, unless the process has ended. SIGSTOP has taken effect on return."""
        if self._process.exitcode is not None:
            return
        if number == signal.SIGSTOP:
            suspend(self.pid)
            return
        # The fork server reaps a process before it reports the exit code, so the process may be gone already.
        with suppress(ProcessLookupError):
            os.kill(self.pid, number)

    def end(self, timeout_s: float) -> int:
        """Close what it reads, and wait; its exit code. Raises TimeoutError."""
        self.stdin.close()
        self._process.join(timeout_s)
        if self._process.exitcode is None:
            raise TimeoutError(f"process {self.pid} does not end")
        self.stdout.close()
        return self._process.exitcode

    def kill(self, timeout_s: float = 60.0) -> None:
        """With -9; returns once it has ended."""
        self.signal(signal.SIGKILL)
        self.end(timeout_s)


def _run_main(
    main: Callable[[], None], arguments: list[str], its_in: Connection, its_out: Connection
) -> None:
    os.dup2(its_in.fileno(), 0)
    os.dup2(its_out.fileno(), 1)
    its_in.close()
    its_out.close()
    sys.stdin = os.fdopen(0)
    sys.argv = [main.__module__, *arguments]
    main()


def run_program() -> None:
    """What `python -c` does with a program. Its arguments: the text, and the folder to run in."""
    program, folder = sys.argv[1:]
    os.chdir(folder)
    exec(program, {"__name__": "__main__"})  # noqa: S102  # of a test


def is_running(pid: int) -> bool:
    """False for one that has ended, though nobody may have asked for its exit code yet."""
    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


def suspend(pid: int) -> None:
    """Send SIGSTOP, and wait until every thread of the process has stopped.

    The kernel hands the signal to one thread, and the others keep running until that one is scheduled.
    """

    def is_stopped(thread_id: int) -> bool:
        try:
            return psutil.Process(thread_id).status() == psutil.STATUS_STOPPED
        except psutil.NoSuchProcess:
            return True

    os.kill(pid, signal.SIGSTOP)
    threads = psutil.Process(pid).threads
    until(lambda: all(is_stopped(thread.id) for thread in threads()), f"process {pid} to stop")


def wait_until_gone(pids: Iterable[int]) -> None:
    """Return once none of them runs."""
    left = list(pids)
    until(lambda: not any(map(is_running, left)), f"the end of processes {left}")
