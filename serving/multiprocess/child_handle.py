"""The parent's handle on one of a replica's request-serving processes."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.serving.multiprocess.process_messages import ProcessReport
from trilith.serving.multiprocess.state_sender import SentState

if TYPE_CHECKING:
    from trilith.base.process_channel import ProcessChannel


@dataclass(slots=True)
class ServingProcess:
    """The parent's record of a child serving process.

    sent: The state that has been sent to the child, and `revision`, the pool's count of changes at that time.
    report: The child's last report.
    is_serving: Whether the child has reported that it is ready, and has not been found to hang.
    listens_early: Whether it may listen before it is ready.
    is_silent: Whether its reports are overdue. It may still recover before it is killed.
    heard_s: The time of the child's last message, or None before the first and while a message is being handled.
    """

    pid: int
    channel: ProcessChannel
    sent: SentState = field(default_factory=SentState)
    revision: int | None = None
    report: ProcessReport = field(default_factory=ProcessReport)
    is_serving: bool = False
    listens_early: bool = False
    is_silent: bool = False
    heard_s: float | None = None

    @property
    def may_listen(self) -> bool:
        """Whether the child may get requests. Otherwise it receives every change before it is told to listen."""
        return self.is_serving or self.listens_early

    @property
    def is_warming_up(self) -> bool:
        """Whether the child has been sent a model that it has neither warmed up nor given up on."""
        return not self.sent.models <= self.report.prepared | self.report.faults.keys()

    def try_send(self, message: object) -> None:
        """Send a message, unless that would block or the process has exited."""
        with suppress(OSError):
            self.channel.send(message, wait=False)

    def kill(self) -> None:
        """Kill the process, unless it has already exited."""
        with suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)
