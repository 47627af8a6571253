"""Epochs while no coordinator asks for any: users get what is learned, though whoever decides hangs."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from trilith.base.errors import NotLeadingError

if TYPE_CHECKING:
    from trilith.ps.server.shard_server import ShardServer

# A coordinator that is replaced, or has much to do, may be late by so much.
_PATIENCE_S = 2.0


class UnattendedEpochs:
    """A thread that has a shard server seal by itself once nobody has asked it to for an interval and some patience.

    The numbers go on from the shard's own. A coordinator that comes back learns of them from the first answer, and
    counts on from the highest.
    """

    def __init__(self, server: ShardServer, every_s: float) -> None:
        """every_s: the interval at which the job seals."""
        self._server = server
        self._every_s = every_s
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="unattended", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()

    def _run(self) -> None:
        after_s = self._every_s + _PATIENCE_S
        while not self._stopped.wait(min(self._every_s, _PATIENCE_S)):
            try:
                self._server.seal_unattended(after_s)
            except NotLeadingError:
                continue  # it has been replaced meanwhile
