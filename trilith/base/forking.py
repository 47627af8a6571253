"""A fork server: a process that imports and compiles once, then forks children within milliseconds.

The children share its memory. It must run no threads and no gRPC, because neither survives a fork.
"""

from __future__ import annotations

import gc
import logging
import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NoReturn

from trilith.base.job_code.files import JobCode
from trilith.base.job_code.pinning import pin_code
from trilith.base.log_format import configure_logging
from trilith.base.process_channel import ProcessChannel

if TYPE_CHECKING:
    from collections.abc import Callable

logger = logging.getLogger(__name__)


def start_fork_server(module: str) -> tuple[subprocess.Popen[bytes], ProcessChannel]:
    """Run a module that calls `serve_forks`. The first message on the returned channel must be `sys.path`."""
    channel, theirs = ProcessChannel.pair()
    with theirs:
        process = subprocess.Popen(  # noqa: S603  # of this installation
            [sys.executable, "-P", "-m", module, str(theirs.fileno())],
            pass_fds=[theirs.fileno()],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,  # a reader of our output must see it end
            env={"OPENBLAS_NUM_THREADS": "1", **os.environ},  # a child has one core at most
            start_new_session=True,
        )
    return process, channel


def serve_forks(
    prepare: Callable[[Any], object],
    run: Callable[[ProcessChannel], object],
    channel: ProcessChannel | None = None,
) -> None:
    """Run the fork server's message loop until the parent process closes the channel.

    A message that is a JobCode is pinned, and gets no reply.

    prepare: Returns the reply to a message that has no socket attached. If the message cannot be unpickled,
        `prepare` receives the exception instead.
    run: Runs in a new child for each message with a socket attached. The reply is the child's process ID.
    channel: The channel to the parent, by default the one that `start_fork_server` created.
    """
    # The parent handles signals to the process group, and stops its children in order.
    for ignored in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(ignored, signal.SIG_IGN)
    configure_logging()

    channel = channel or ProcessChannel(socket.socket(fileno=int(sys.argv[1])))
    with suppress(EOFError):
        sys.path[:], _ = channel.receive()
        while True:
            try:
                message, sockets = channel.receive()
            except (AttributeError, ImportError) as error:
                message = error
                sockets = []

            if isinstance(message, JobCode):
                pin_code(message)
                continue

            if not sockets:
                channel.send(prepare(message))
                gc.collect()
                gc.freeze()  # otherwise a child's first collection would copy every page with objects
                continue

            _reap_exited_children()
            if (pid := os.fork()) == 0:
                channel.close_after_fork()
                _run_child(run, sockets[0])
            os.close(sockets[0])
            channel.send(pid)


def _reap_exited_children() -> None:
    with suppress(ChildProcessError):  # there are no children
        while os.waitpid(-1, os.WNOHANG) != (0, 0):  # (0, 0) means that all others still run
            pass


def _run_child(run: Callable[[ProcessChannel], object], end: int) -> NoReturn:
    """Call `run` in the forked child, then exit without running the parent's exit handlers."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    code = 0
    try:
        run(ProcessChannel(socket.socket(fileno=end)))
    except BaseException:
        logger.exception("a forked process failed")
        code = 1
    finally:
        logging.shutdown()
        os._exit(code)
