"""The ramp: the highest rate at which servers answer in time, found by loads of different rates."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.tools.load.summary import LoadSummary, summarise

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable

    from trilith.tools.load.open_loop import Recording

# The highest rate that holds and the lowest that does not are at most this far apart in the end. Two loads at the same
# rate differ by as much.
_CLOSE = 1.05
# From one request a second to a million and back.
_MOST_STEPS = 30


@dataclass(frozen=True, slots=True)
class Step:
    """A load at one rate. holds: whether enough of its requests were answered within their deadline."""

    rate_per_s: float
    holds: bool
    recording: Recording
    load: LoadSummary


def ramp(
    measure: Callable[[float], Recording],
    first_per_s: float,
    wanted: float,
    stop: threading.Event,
) -> list[Step]:
    """Loads at rising rates until one does not hold, then between those two. In the order in which they were measured.

    measure: loads the servers at a rate. wanted: the share of all requests that must be answered within their deadline.
    stop: ends it; the load that it cut short is left out.
    """
    steps: list[Step] = []
    low = high = 0.0
    rate = first_per_s
    while len(steps) < _MOST_STEPS and not (low and high and high <= low * _CLOSE):
        recording = measure(rate)
        if stop.is_set():
            break
        steps.append(step_of(rate, recording, wanted))
        low, high = (rate, high) if steps[-1].holds else (low, rate)
        rate = (low * high) ** 0.5 if low and high else 2 * low or high / 2
    return steps


def step_of(rate_per_s: float, recording: Recording, wanted: float) -> Step:
    """A load that was measured. wanted: see ramp."""
    load = summarise(recording)
    return Step(rate_per_s, load.answered >= wanted * load.requests, recording, load)


def best(steps: list[Step]) -> Step | None:
    """The highest rate that held; None: none did."""
    return max((one for one in steps if one.holds), key=lambda one: one.rate_per_s, default=None)
