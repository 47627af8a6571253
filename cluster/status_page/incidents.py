"""What people were told of a job lately: operators' doings, the guard's alarms, who died and who is back."""

from __future__ import annotations

import threading
from collections import deque
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock

_MOST = 50


@dataclass(frozen=True, slots=True)
class Incident:
    """at_us: when it was said last, wall time. times: how often in a row."""

    at_us: int
    text: str
    times: int = 1


class Incidents:
    """The latest messages of a job. Safe to use from several threads."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._changing = threading.Lock()
        self._kept: deque[Incident] = deque(maxlen=_MOST)

    def beside(self, say: Callable[[str], None]) -> Callable[[str], None]:
        """Says what it is told, and keeps it."""

        def note_and_say(message: str) -> None:
            self.note(message)
            say(message)

        return note_and_say

    def note(self, message: str) -> None:
        now_us, text = self._clock.now_us(), str(message)
        with self._changing:
            if self._kept and self._kept[-1].text == text:
                last = self._kept.pop()
                self._kept.append(replace(last, at_us=now_us, times=last.times + 1))
            else:
                self._kept.append(Incident(now_us, text))

    def latest(self) -> list[Incident]:
        """Those kept, the newest first."""
        with self._changing:
            return list(reversed(self._kept))
