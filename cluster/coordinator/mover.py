"""The coordinator's interface for moving a job's processes to other machines."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence

Role = Literal["shard", "worker", "replica", "coordinator", "events"]


@dataclass(frozen=True, slots=True)
class Replacement:
    """A process that starts on another machine, to take the place of one that must leave.

    name: Its name. A shard's replacement is among Fleet.instances() under this name, so it becomes a standby.
    is_reserved: Whether it has a machine.
    is_ready: Whether it is up and, if it is a replica, serves requests.
    fault: Why it has no machine or does not start, if that is known.
    """

    name: str
    is_reserved: bool
    is_ready: bool
    fault: str | None = None


@dataclass(frozen=True, slots=True)
class Departure:
    """A process that must leave its machine, or that still has a replacement.

    name: The process's name, such as shard-2.0 or worker-1.
    number: The number of its shard, or its own number as a worker or replica.
    reason: A sentence about why it must leave. It is None if the reason is gone, as after the end of the machine.
    deadline_us: When the machine ends, if that is known.
    obstacle: Why the fleet cannot move the process at present, with advice.
    """

    name: str
    role: Role
    number: int
    reason: str | None
    deadline_us: int | None = None
    obstacle: str | None = None
    replacement: Replacement | None = None


class BlockedMove(NamedTuple):
    """A process that must leave its machine, and why it has not."""

    departure: Departure
    why: str


class Mover(Protocol):
    """The part of a fleet that moves processes. Moves outlive a coordinator, and no method waits for a process.

    A method that gets the name of a process which no longer exists does nothing.
    """

    def departures(self) -> Sequence[Departure]:
        """Return the processes that must leave their machines, and all others that have a replacement."""
        ...

    def start_replacement(self, name: str) -> None:
        """Begin to look for another machine, and start a replacement of the process there. Idempotent."""
        ...

    def cancel_replacement(self, name: str) -> None:
        """Stop a process's replacement, and free its resources."""
        ...

    def switch(self, name: str) -> None:
        """Make a process's replacement take its place, durably. The old process then stops, and its resources are freed.

        An old replica first keeps serving until clients have had time to find the new one.
        """
        ...

    def is_spare_replica(self, number: int, process: str) -> bool:
        """Return whether a process only runs beside replica `number`, as its replacement or its predecessor."""
        ...

    def move_coordinator(self) -> None:
        """End this coordinator's process, so that its successor starts on another machine."""
        ...
