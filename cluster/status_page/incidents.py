"""A job's recent messages, such as operator commands, guard alarms and process restarts."""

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
    """A message, with the wall time of its last occurrence and its number of consecutive repeats."""

    at_us: int
    text: str
    times: int = 1


class IncidentLog:
    """The latest messages of a job. Thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._incidents: deque[Incident] = deque(maxlen=_MOST)

    def wrap_notify(self, notify: Callable[[str], None]) -> Callable[[str], None]:
        """Wrap a message callback so that its messages are also recorded here."""

        def record_and_notify(message: str) -> None:
            self.record(message)
            notify(message)

        return record_and_notify

    def record(self, message: str) -> None:
        now_us = self._clock.now_us()
        text = str(message)
        with self._lock:
            if self._incidents and self._incidents[-1].text == text:
                last = self._incidents.pop()
                self._incidents.append(replace(last, at_us=now_us, times=last.times + 1))
            else:
                self._incidents.append(Incident(now_us, text))

    def latest(self) -> list[Incident]:
        with self._lock:
            return list(reversed(self._incidents))
