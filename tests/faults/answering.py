"""A replica that is answered by several processes, from outside: started, killed, and asked."""

from __future__ import annotations

import json
import threading
from typing import TYPE_CHECKING

import numpy as np

from tests.faults import answering_life
from tests.faults.answering_life import ITEMS, USER
from tests.processes import Forked
from trilith.serving.client import PredictClient
from trilith.serving.errors import PredictError

if TYPE_CHECKING:
    from trilith.base.arrays import F32

PROCESSES = 3
CALLERS = 2
DEADLINE_S = 60.0


class Life:
    """The process that applies blocks, with those that it has started."""

    def __init__(self, port: int = 0, *, orphaned_s: float = DEADLINE_S) -> None:
        self._process = Forked(answering_life.main, port, PROCESSES, orphaned_s)
        self.port = int(self._read())

    @property
    def pid(self) -> int:
        """Of the process that applies blocks."""
        return self._process.pid

    def wait_serving(self, least: int, without: int = 0) -> tuple[list[int], int | None]:
        """Wait until so many processes answer. Returns the numbers of all, and that of the fork server.

        without: was killed: it must have been noticed, else it counts as one that answers.
        """
        while True:
            self._process.stdin.write("\n")
            self._process.stdin.flush()
            serving, answering, fork_server = json.loads(self._read())
            if serving >= least and without not in answering:
                return answering, fork_server
            threading.Event().wait(0.02)

    def kill(self) -> None:
        self._process.kill(DEADLINE_S)

    def end(self) -> None:
        assert self._process.end(DEADLINE_S) == 0

    def _read(self) -> str:
        return self._process.stdout.readline()


class Callers:
    """Threads that ask for all items again and again, and keep whatever is wrong with the answers. pause_s: between two calls."""

    def __init__(self, port: int, pause_s: float = 0.0) -> None:
        self.errors: list[PredictError] = []
        self.answers = 0
        self.torn: list[F32] = []
        self._stop = threading.Event()
        self._port = port
        self._pause_s = pause_s
        self._threads = [threading.Thread(target=self._call) for _ in range(CALLERS)]
        for thread in self._threads:
            thread.start()

    def end(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(DEADLINE_S)

    def _call(self) -> None:
        items = np.arange(ITEMS)
        while not self._stop.is_set():
            # A new connection now and then, so that all processes are asked.
            with PredictClient(f"127.0.0.1:{self._port}", timeout_s=DEADLINE_S) as client:
                for _ in range(50):
                    self._stop.wait(self._pause_s)
                    try:
                        found = client.predict_packed({"user_id": USER}, {"item_id": items})
                    except PredictError as error:
                        self.errors.append(error)
                        continue
                    self.answers += 1
                    if not np.allclose(found.probabilities, 0.5, atol=1e-4):
                        self.torn.append(found.probabilities)
