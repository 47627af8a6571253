"""Keep publishing model updates to replicas while the coordinator is unresponsive."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from trilith.base.errors import NonFiniteWeightsError, NotLeadingError

if TYPE_CHECKING:
    from trilith.ps.server.shard_server import ShardServer

# The allowed delay of a coordinator that is busy or being replaced.
_TIMEOUT_S = 2.0


class UnattendedEpochs:
    """A thread that makes a shard server publish model versions while the coordinator is unresponsive.

    A coordinator that recovers continues from the highest model version of any shard.
    """

    def __init__(self, server: ShardServer, every_s: float) -> None:
        """Start the thread. every_s is the job's sync interval."""
        self._server = server
        self._every_s = every_s
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._seal_loop, name="unattended", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()

    def _seal_loop(self) -> None:
        after_s = self._every_s + _TIMEOUT_S
        while not self._stopped.wait(min(self._every_s, _TIMEOUT_S)):
            try:
                self._server.seal_unattended(after_s)
            except NotLeadingError, NonFiniteWeightsError:
                continue  # the shard has just been replaced, or the next coordinator will end the job
