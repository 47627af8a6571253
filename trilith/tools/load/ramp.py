"""Search for the highest request rate at which the servers still meet their deadlines."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.tools.load.summary import LoadSummary, summarize

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable

    from trilith.tools.load.open_loop import Recording

# The search ends when the passing and the failing rate are within this factor, which is about the noise
# between two runs.
_CLOSE = 1.05
# Enough steps to go from one request per second to a million and back.
_MOST_STEPS = 30


@dataclass(frozen=True, slots=True)
class RampStep:
    """A load test at one rate. `holds` is whether enough requests met their deadline."""

    rate_per_s: float
    holds: bool
    recording: Recording
    load: LoadSummary


def find_max_rate(
    measure: Callable[[float], Recording],
    first_per_s: float,
    wanted: float,
    stop: threading.Event,
) -> list[RampStep]:
    """Double or halve the rate until one load test has passed and one has failed, then bisect.

    Return the steps in the order measured, without one that `stop` interrupts. `measure` runs one load test at a rate.
    `wanted` is the fraction of requests that must meet their deadline.
    """
    steps: list[RampStep] = []
    passing_rate: float | None = None
    failing_rate: float | None = None
    rate = first_per_s
    while len(steps) < _MOST_STEPS:
        recording = measure(rate)
        if stop.is_set():
            break
        steps.append(build_ramp_step(rate, recording, wanted))
        if steps[-1].holds:
            passing_rate = rate
        else:
            failing_rate = rate

        if failing_rate is None:
            rate *= 2
        elif passing_rate is None:
            rate /= 2
        elif failing_rate > passing_rate * _CLOSE:
            rate = (passing_rate * failing_rate) ** 0.5
        else:
            break
    return steps


def build_ramp_step(rate_per_s: float, recording: Recording, wanted: float) -> RampStep:
    load = summarize(recording)
    return RampStep(rate_per_s, load.success_count >= wanted * load.requests, recording, load)


def best_passing_step(steps: list[RampStep]) -> RampStep | None:
    """Return the passing step with the highest rate, or None."""
    return max(
        (step for step in steps if step.holds), key=lambda step: step.rate_per_s, default=None
    )
