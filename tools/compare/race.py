"""Who is still in the running: the settings that learn, looked at together where all have come, the hopeless ones stopped."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Protocol

from trilith.tools.compare.hopeless import Hopeless

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.tools.compare.blocks import Blocks


class Judge(Protocol):
    """Is told by every setting how far it has come; from any thread."""

    def note(self, number: int, blocks: Blocks) -> None:
        """A setting has come to where all are looked at. blocks: all of its blocks there."""
        ...

    def end(self, number: int, *, at_end: bool) -> None:
        """A setting learns no more. at_end: since the stream has ended; then it has come to every look there is."""
        ...


class Race:
    """See Judge. Stops the hopeless, unless all are kept.

    on_stop: is told the number of one that need not learn on; set before any learns. stopped: by the number of each that was stopped, the blocks of all that still learned then.
    """

    def __init__(self, settings: int, *, keep_all: bool) -> None:
        self.on_stop: Callable[[int], object] = _nobody
        self.stopped: dict[int, Mapping[int, Blocks]] = {}
        self._hopeless = None if keep_all else Hopeless()
        self._running = set(range(settings))
        self._looks: dict[int, dict[int, Blocks]] = {}
        self._judging = threading.Lock()

    def note(self, number: int, blocks: Blocks) -> None:
        """The last one to come has all judged."""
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

    def _judge(self, hopeless: Hopeless) -> None:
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
