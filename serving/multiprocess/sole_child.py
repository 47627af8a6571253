"""The only serving process of a replica. `sole_process` is the parent's side."""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.watched_files import read_all_again
from trilith.serving.multiprocess.child import ServingChild
from trilith.serving.multiprocess.process_messages import (
    GetReady,
    Listen,
    Poll,
    ProcessState,
    Reload,
)
from trilith.serving.server.model_set import ModelSet
from trilith.serving.server.served_models import ServedModels

if TYPE_CHECKING:
    from trilith.base.process_channel import ProcessChannel
    from trilith.serving.multiprocess.child import ServingProcessSpec


class SoleChild(ServingChild):
    """A serving process that listens when it is told to, loads other jobs' models, and exits with its parent."""

    def __init__(self, channel: ProcessChannel, spec: ServingProcessSpec) -> None:
        threading.Thread(target=_exit_with_parent, args=(channel,), daemon=True).start()
        super().__init__(channel, spec)
        self._reporting = threading.Lock()
        self._polled = 0
        self._is_listening = False
        self._models = ModelSet(
            self._predictor, self._server, SystemClock(), lambda: self._report(has_changed=True)
        )

    def _obey(self, message: object) -> None:
        match message:
            case Poll(number):
                self._polled = number
                self._report()
            case ServedModels():
                self._models.turn_to(message)
            case GetReady():
                self._server.get_ready()
            case Listen() if not self._is_listening:
                self._is_listening = True
                self._server.start()
            case Reload():
                read_all_again()
            case _:
                super()._obey(message)

    def _on_first_model(self) -> None:
        """Do nothing, because the parent decides when to listen."""

    def _report(self, *, has_changed: bool = False) -> None:
        with self._reporting, suppress(OSError):
            # The number is read first, so that the rest is at least as new as that poll.
            polled, models = self._polled, self._models
            metrics = list(self._server.metrics.registry.collect())
            self._channel.send(
                ProcessState(polled, metrics, models.report(), models.awaits_live, has_changed)
            )

    def _outlive(self) -> None:
        """Do nothing, so that a restarted job finds its ports free."""


def _exit_with_parent(channel: ProcessChannel) -> None:
    """Exit as soon as the parent process does, even if the main thread is compiling or draining requests."""
    channel.wait_closed()
    os._exit(1)
