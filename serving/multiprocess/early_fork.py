"""A fork server forked from this process at its very start, so that both have the interpreter and its libraries in common.

Started anew, it takes some 60 MB more. But only a process in which nothing runs yet can fork one: threads, and gRPC, do not
survive a fork.
"""

from __future__ import annotations

import gc
import os
import signal
import threading
from typing import TYPE_CHECKING, NoReturn

from trilith.base.machine import thread_names
from trilith.base.process_channel import ProcessChannel
from trilith.serving.multiprocess.fork_server import serve

if TYPE_CHECKING:
    import socket

# The only thread beside the first one that may be there. Its library (pyarrow's allocator) sees to forks itself.
_HARMLESS = "jemalloc_bg_thd"

_ready: list[tuple[ForkedProcess, ProcessChannel]] = []


class ForkedProcess:
    """A child that was not started by subprocess, with as much of its Popen as ForkClient needs. For any thread."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._waiting = threading.Lock()
        self._has_ended = False

    def poll(self) -> int | None:
        """None while it runs."""
        if self._waiting.acquire(blocking=False):  # else somebody waits: it runs
            try:
                self._look(os.WNOHANG)
            finally:
                self._waiting.release()
        return 0 if self._has_ended else None

    def wait(self) -> int:
        """Return once it has ended."""
        with self._waiting:
            self._look(0)
        return 0

    def kill(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)

    def _look(self, options: int) -> None:
        if not self._has_ended:
            self._has_ended = os.waitpid(self.pid, options)[0] != 0


def fork_early() -> bool:
    """Fork a fork server for the next ForkClient of this process; whether it was safe to.

    For the first thing that a command does, where it will have answering processes. If it was not safe, the ForkClient
    starts one.
    """
    if not _is_alone():
        return False
    channel, theirs = ProcessChannel.pair()
    gc.collect()
    gc.freeze()  # a collection writes to each object that it looks at, and so would copy all of them
    pid = os.fork()
    if pid == 0:
        _serve(theirs)
    theirs.close()
    _ready.append((ForkedProcess(pid), channel))
    return True


def take_forked() -> tuple[ForkedProcess, ProcessChannel] | None:
    """What fork_early() has forked, and the channel to it; once."""
    return _ready.pop() if _ready else None


def _is_alone() -> bool:
    """Whether nothing runs in this process but the caller."""
    return [thread for thread, name in thread_names().items() if name != _HARMLESS] == [os.getpid()]


def _serve(end: socket.socket) -> NoReturn:
    """Be the fork server, with nothing of the parent's but its memory and standard error."""
    try:
        os.setsid()
        nothing = os.open(os.devnull, os.O_RDWR)
        os.dup2(nothing, 0)
        os.dup2(nothing, 1)  # who reads the parent's must see its end
        os.closerange(3, end.fileno())
        os.closerange(end.fileno() + 1, os.sysconf("SC_OPEN_MAX"))
        serve(ProcessChannel(end))
    finally:
        os._exit(0)
