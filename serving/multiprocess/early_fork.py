"""Create the fork server at process start, so that it shares loaded libraries with its parent.

Starting the fork server as a new interpreter takes about 60 MB more. Forking is only safe before anything
else runs, because threads and gRPC do not survive a fork.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
import threading
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, NoReturn

from trilith.base.forking import start_fork_server
from trilith.base.machine import thread_names
from trilith.base.process_channel import ProcessChannel
from trilith.base.system import exit_with_parent
from trilith.serving.multiprocess.fork_server import serve_fork_requests

if TYPE_CHECKING:
    import socket
    import subprocess

    from trilith.serving.multiprocess.child import ServingProcessSpec

# The only extra thread allowed. It belongs to pyarrow's allocator, which handles forks itself.
_HARMLESS = "jemalloc_bg_thd"

MODULE = "trilith.serving.multiprocess.fork_server"


@dataclass(slots=True)
class ForkServer:
    """A running fork server.

    is_warming_up: Whether warm_up_fork_servers() has sent it a model, to which its reply is still unread.
    """

    process: subprocess.Popen[bytes] | ForkedProcess
    channel: ProcessChannel
    is_warming_up: bool = False


# The fork servers that were created early, until a ForkClient takes them.
_ready: list[ForkServer] = []


class ForkedProcess:
    """A thread-safe handle on a forked child, with the subset of Popen that ForkClient needs."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._wait_lock = threading.Lock()
        self._has_ended = False

    def poll(self) -> int | None:
        """Return None while the process is running, and 0 once it has exited."""
        # If the lock is taken, a thread is waiting for the process, so it still runs.
        if self._wait_lock.acquire(blocking=False):
            try:
                self._check_exited(os.WNOHANG)
            finally:
                self._wait_lock.release()
        return 0 if self._has_ended else None

    def wait(self) -> int:
        """Block until the process has exited."""
        with self._wait_lock:
            self._check_exited(0)
        return 0

    def kill(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)

    def _check_exited(self, options: int) -> None:
        if not self._has_ended:
            exited_pid, _ = os.waitpid(self.pid, options)  # 0 if the process still runs
            self._has_ended = exited_pid != 0


def try_early_fork_server() -> bool:
    """Create a fork server for later use by a ForkClient. Return False if other threads make forking unsafe.

    Call this first in a command that will serve from child processes. If it returns False, the ForkClient
    starts the fork server as a new interpreter instead.
    """
    threads = [thread for thread, name in thread_names().items() if name != _HARMLESS]
    if threads != [os.getpid()]:  # the main thread has the ID of its process
        return False

    channel, theirs = ProcessChannel.pair()
    gc.collect()
    gc.freeze()  # garbage collection writes to every object, which would copy their pages
    with theirs:
        if (pid := os.fork()) == 0:
            _run_fork_server(theirs)
    _ready.append(ForkServer(ForkedProcess(pid), channel))
    return True


def start_fork_server_early() -> None:
    """Create a fork server like try_early_fork_server(), or else as a new interpreter that loads in the background."""
    with suppress(OSError):  # the ForkClient tries again, and reports the error
        if not try_early_fork_server():
            _ready.append(ForkServer(*start_fork_server(MODULE)))


def warm_up_fork_servers(spec: ServingProcessSpec) -> None:
    """Let the fork servers that were created early load a model's kernels while this process loads its own."""
    for server in _ready:
        with suppress(OSError):  # the ForkClient reports a dead fork server
            server.channel.send(sys.path)
            server.channel.send(spec)
            server.is_warming_up = True


def stop_fork_servers() -> None:
    """Stop the fork servers that were created early and that no ForkClient has taken."""
    while server := take_fork_server():
        server.process.kill()
        server.process.wait()
        server.channel.shutdown()


def take_fork_server() -> ForkServer | None:
    """Return a fork server that was created early, or None if all are taken."""
    return _ready.pop() if _ready else None


def _run_fork_server(end: socket.socket) -> NoReturn:
    """Run the fork server in the forked child, after closing all inherited files except standard error."""
    try:
        exit_with_parent()
        # Not a new session, which Linux would schedule as its own group regardless of priorities.
        os.setpgid(0, 0)
        signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # logging must not suspend a background group

        nothing = os.open(os.devnull, os.O_RDWR)
        os.dup2(nothing, 0)
        os.dup2(nothing, 1)  # readers of the parent's stdout must see EOF
        # Close every file after standard error, except the socket.
        os.closerange(3, end.fileno())
        os.closerange(end.fileno() + 1, os.sysconf("SC_OPEN_MAX"))
        serve_fork_requests(ProcessChannel(end))
    finally:
        os._exit(0)
