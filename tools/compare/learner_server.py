"""The command's end of the process from which learners' processes are forked (tools.compare.learner_process).

It is started before anything else is imported here: both import at the same time.
"""

from __future__ import annotations

import subprocess
import sys
from typing import Any, Self

from trilith.base.forking import start_fork_server
from trilith.base.process_channel import Parcel, ProcessChannel
from trilith.cluster.errors import RunError

# Processes whose channel has ended have nothing to finish.
_END_S = 10.0
_HAS_DIED = "the process that starts those in which settings learn has died; try again, or with --processes 1"


class LearnerServer:
    """One process, from here to the end of the context. For one thread.

    processes: in how many settings are to learn at most; None: as many as there are processors.
    """

    def __init__(self, processes: int | None = None) -> None:
        self.processes = processes
        self._has_forked = False
        self._process, self._channel = start_fork_server("trilith.tools.compare.learner_process")
        self._channel.send(sys.path)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._channel.end()
        if not self._has_forked:
            self._process.kill()  # it may be importing, for nobody
        try:
            # Then all that it has forked are gone, too.
            self._process.wait(_END_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def compile(self, plans: object) -> None:
        """Have it compile what these plans call to learn, which every process has then.

        plans: learner_messages.Compile. Raises RunError, and what a plan raises that cannot learn.
        """
        try:
            parcel = Parcel(plans)
        except Exception as error:
            raise RunError(
                f"these settings cannot be sent to other processes ({error}); --processes 1 takes them as they are"
            ) from error
        failure = self._ask(parcel)
        if failure is not None:
            raise failure

    def fork(self) -> tuple[int, ProcessChannel]:
        """Start a process: its number, and the channel to it. Raises RunError."""
        channel, theirs = ProcessChannel.pair()
        self._has_forked = True
        with theirs:
            return self._ask(None, [theirs.fileno()]), channel

    def _ask(self, message: object, files: list[int] | None = None) -> Any:
        try:
            self._channel.send(message, files or ())
            return self._channel.receive()[0]
        except (OSError, EOFError) as error:
            raise RunError(_HAS_DIED) from error
