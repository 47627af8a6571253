"""List the product's crash points, and act when a thread reaches one."""

from __future__ import annotations

import os
import re
import signal
from contextlib import contextmanager
from functools import cache
from itertools import count
from typing import TYPE_CHECKING

from trilith.base import PACKAGE_ROOT
from trilith.base.crash_points import listeners

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


@cache
def all_crash_points() -> list[str]:
    """Return the name in each call of crash_point(), in the order of the code."""
    files = sorted(PACKAGE_ROOT.glob("*/**/*.py"))  # rglob() skips the linked packages
    return [
        name for file in files for name in re.findall(r'crash_point\("(.+)"\)', file.read_text())
    ]


def crash_points_of(*protocols: str) -> list[str]:
    """Return the crash points of these protocols.

    Raises LookupError for a protocol that has none, because its crash tests would silently have no cases.
    """
    points = []
    for protocol in protocols:
        names = [name for name in all_crash_points() if name.startswith(f"{protocol}.")]
        if not names:
            raise LookupError(f'no code calls crash_point("{protocol}.STEP")')
        points += names
    return points


@contextmanager
def on_reaching(point: str, act: Callable[[], object]) -> Iterator[list[str]]:
    """Call `act` in the first thread that reaches `point`. The yielded list then contains the point."""
    reached: list[str] = []

    def listen(name: str) -> None:
        if name == point and not reached:
            reached.append(name)
            act()

    listeners.append(listen)
    try:
        yield reached
    finally:
        listeners.remove(listen)


def die_at(point: str, occurrence: int) -> None:
    """Kill this process with SIGKILL when its threads reach `point` for the `occurrence`-th time."""
    occurrences = count(1)

    def listen(name: str) -> None:
        if name == point and next(occurrences) == occurrence:
            os.kill(os.getpid(), signal.SIGKILL)

    listeners.append(listen)
