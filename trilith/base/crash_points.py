"""Named points between the steps of a protocol, at which tests kill or interrupt the process."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

# Only tests add listeners. Each is called with the name of every point that a thread reaches.
listeners: list[Callable[[str], None]] = []


def crash_point(name: str) -> None:
    """Declare that the protocol recovers from a crash here. The name is `protocol.next_step`, as a literal string."""
    for listener in listeners:
        listener(name)
