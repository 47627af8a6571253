"""Time calls and commands for benchmarks.interfaces."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Literal, NamedTuple

from benchmarks.harness import median, seconds
from benchmarks.other_tree import TIMEOUT_S, this_tree

if TYPE_CHECKING:
    from collections.abc import Callable

type Interface = Literal["command", "python", "grpc", "http"]

_POLL_S = 0.02
# A quick call is repeated for this long, so that its median is steady.
_REPEAT_S = 1.0


class Timing(NamedTuple):
    """The elapsed time of an operation through an interface."""

    operation: str
    interface: Interface
    seconds: float


def repeated_s(call: Callable[[], object]) -> float:
    """Return the median time of at least three calls, after one that warms up."""
    call()
    times_s: list[float] = []
    while len(times_s) < 3 or sum(times_s) < _REPEAT_S:
        times_s.append(seconds(call))
    return median(times_s)


def run_trilith(*arguments: object) -> None:
    """Run the trilith command to its end. Raises ChildError."""
    this_tree().run(["-m", "trilith", *map(str, arguments)])


def run_ps_admin(*arguments: object) -> None:
    """Run the ps-admin command to its end. Raises ChildError."""
    this_tree().run(["-c", "from trilith.cli.admin import main; main()", *map(str, arguments)])


def wait_until(condition: Callable[[], object], description: str) -> None:
    """Poll a condition. Raises TimeoutError."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"timed out while waiting for {description}")
        time.sleep(_POLL_S)
