"""Start and control the fork server that creates the training processes of `trilith compare`.

The server starts before the command's heavy imports, so both processes import in parallel.
"""

from __future__ import annotations

import subprocess
import sys
from typing import Any, Self

from trilith.base.forking import start_fork_server
from trilith.base.jit.compilation import notify_compile_started
from trilith.base.process_channel import ProcessChannel, SharedPayload
from trilith.cluster.errors import RunError

# How long to wait for the processes to exit after their channels close.
_END_S = 10.0
_HAS_DIED = (
    "the process that forks the training processes has died; try again, or add --processes 1"
)


class LearnerServer:
    """A context manager that runs the fork server. Not thread-safe.

    `processes` is the maximum number of training processes (default: one per CPU).
    """

    def __init__(self, processes: int | None = None) -> None:
        self.processes = processes
        # This turns False once a warm-up has left a server unable to fork. See compile().
        self._warms_up = True
        self._start()

    def _start(self) -> None:
        self._has_forked = False
        self._process, self._channel = start_fork_server("trilith.tools.compare.learner_process")
        self._channel.send(sys.path)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._channel.shutdown()
        if not self._has_forked:
            self._process.kill()  # it may still be importing
        try:
            # The server exits only after all its children have.
            self._process.wait(_END_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def compile(self, plans: object) -> None:
        """Compile the numba kernels in the fork server, so that every training process inherits them.

        If the models start threads, as PyTorch does on a machine with a GPU, the server can no longer fork. A new
        server that runs no model then replaces it, and its processes load the kernels from the cache.

        plans: The job configurations (learner_messages.Compile). Raises RunError or a configuration's error.
        """
        try:
            parcel = SharedPayload(plans)
        except Exception as error:
            raise RunError(
                f"cannot send these trials to other processes ({error}); add --processes 1 to train "
                "them in this process"
            ) from error
        if not self._warms_up:
            return
        can_fork = self._request(parcel)
        if isinstance(can_fork, Exception):
            raise can_fork
        if not can_fork:
            self._warms_up = False
            self.__exit__()
            self._start()

    def fork(self) -> tuple[int, ProcessChannel]:
        """Fork a process, and return its PID and its channel. Raises RunError."""
        channel, theirs = ProcessChannel.pair()
        self._has_forked = True
        with theirs:
            return self._request(None, [theirs.fileno()]), channel

    def _request(self, message: object, files: list[int] | None = None) -> Any:
        """Return the server's reply to a message. With a socket in `files`, the server forks and returns the PID."""
        try:
            self._channel.send(message, files or ())
            while isinstance(reply := self._channel.receive()[0], str):
                notify_compile_started(reply)  # the name of a kernel that the server is compiling
        except (OSError, EOFError) as error:
            raise RunError(_HAS_DIED) from error
        return reply
