"""Check all running trials at the same stream positions, and stop the losing ones early."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Protocol

from trilith.tools.compare.early_stopping import EarlyStopping

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.tools.compare.blocks import Blocks


class TrialMonitor(Protocol):
    """A receiver of progress reports from all trials. Thread-safe."""

    def record(self, number: int, blocks: Blocks) -> None:
        """Report that a trial has reached a check, with all its blocks so far."""
        ...

    def end(self, number: int, *, at_end: bool) -> None:
        """Report that a trial has ended. With `at_end`, it finished the stream and so reached every check."""
        ...


class TrialPruner:
    """A Judge that stops losing trials early, unless `keep_all` is set.

    on_stop: Called with the number of a trial to stop. Set it before training starts.
    stopped: For each stopped trial, the blocks of all trials that were running then.
    """

    def __init__(self, settings: int, *, keep_all: bool) -> None:
        self.on_stop: Callable[[int], object] = _nobody
        self.stopped: dict[int, Mapping[int, Blocks]] = {}
        self._hopeless = None if keep_all else EarlyStopping()
        self._running = set(range(settings))
        self._looks: dict[int, dict[int, Blocks]] = {}
        self._judging = threading.Lock()

    def record(self, number: int, blocks: Blocks) -> None:
        """Record a trial's blocks. The last trial to reach a check triggers the decision."""
        if self._hopeless is None:
            return
        with self._judging:
            if number in self._running:
                self._looks.setdefault(blocks.records, {})[number] = blocks
                self._judge(self._hopeless)

    def end(self, number: int, *, at_end: bool) -> None:
        if at_end or self._hopeless is None:
            return
        with self._judging:
            self._running.discard(number)
            self._judge(self._hopeless)

    def _judge(self, hopeless: EarlyStopping) -> None:
        for records in sorted(self._looks):
            known = {n: blocks for n, blocks in self._looks[records].items() if n in self._running}
            if len(known) < len(self._running):
                return
            del self._looks[records]
            for number in hopeless.look(known) if known else ():
                self.stopped[number] = known
                self._running.discard(number)
                self.on_stop(number)


def _nobody(number: int) -> None:
    del number
