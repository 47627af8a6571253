"""Processes that are stopped and woken again: many side by side, since one that hangs costs nothing."""

from __future__ import annotations

import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from tests.conditions import until

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    import numpy as np

SHORTEST_S = 1.0


class Hangs:
    """How long each hang of a run lasts. From SHORTEST_S to longest_s, spread evenly over the logarithm, in any order.

    rng: of the run; done: those so far that a process really felt.
    """

    def __init__(self, rng: np.random.Generator, count: int, longest_s: float) -> None:
        self.rng = rng
        self.done: list[float] = []
        at = (rng.permutation(count) + rng.uniform(size=count)) / count
        self._left = (SHORTEST_S * (longest_s / SHORTEST_S) ** at).tolist()

    def __bool__(self) -> bool:
        """Whether there are more to come."""
        return bool(self._left)

    def hang(self, pid: int, *, wake: bool = True) -> bool:
        """Have a process hang for the next of them; False where it has ended before. wake: else it is left as it is."""
        if not stop(pid):
            return False
        seconds = self._left.pop()
        threading.Event().wait(seconds)
        self.done.append(seconds)
        if wake:
            send_signal_if_alive(pid, signal.SIGCONT)
        return True

    def pause(self, longest_s: float) -> None:
        """Let the others go on until any instant up to longest_s."""
        threading.Event().wait(self.rng.uniform(0.0, longest_s))


def stop(pid: int) -> bool:
    """Have a process stand still; returns once it does. False: it has ended."""
    send_signal_if_alive(pid, signal.SIGSTOP)
    until(lambda: state_of(pid) in "TZX", f"process {pid} to stand still")
    return state_of(pid) == "T"


def state_of(pid: int) -> str:
    """As ps has it: T where it is stopped, X where there is none."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return "X"


def send_signal_if_alive(pid: int, number: signal.Signals) -> None:
    """Where there still is such a process."""
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def run_concurrently(runs: Mapping[str, Callable[[], None]]) -> None:
    """Do all at once, each in a thread. Raises what failed, all of it, by the names of the runs."""
    errors: list[Exception] = []
    with ThreadPoolExecutor(len(runs)) as threads:
        for name, future in {name: threads.submit(run) for name, run in runs.items()}.items():
            error = future.exception()
            if error is not None:
                error.add_note(f"in {name}")
                if not isinstance(error, Exception):
                    raise error
                errors.append(error)
    if errors:
        raise ExceptionGroup("some runs failed", errors)
