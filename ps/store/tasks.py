"""Store tasks: one shard's share of a compaction or a resharding, which any process can run (ADR 0075).

A task is safe to run twice, at the same time as its copy, or after its coordinator was replaced. It reads immutable files
and writes at most one base, atomically, under a name that is never used for other contents. It neither commits nor
deletes, so it needs no lease: a base has no effect until the holder of the lease names it in a manifest.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.ps.store.location import Location

    # Receives the number of bytes written so far.
    OnWritten = Callable[[int], None]

R = TypeVar("R")


@dataclass(frozen=True, slots=True)
class StoreTask(Generic[R]):
    """Work on the files of one shard. The function and its result must be picklable.

    action: for messages, such as "compacting".
    """

    action: str
    shard: int
    run: Callable[[Location, OnWritten], R]

    def __str__(self) -> str:
        return f"{self.action} shard {self.shard}"


class RunTasks(Protocol):
    """A way to run store tasks: run_in_place, or a fleet's."""

    def __call__(
        self,
        location: Location,
        tasks: Sequence[StoreTask[R]],
        on_written: OnWritten | None = None,
    ) -> list[R]:
        """Run the tasks on a store and return their results in order.

        on_written: receives the sum over all tasks. Raises the first error of a task; others may still be running then.
        """
        ...


def run_in_place(
    location: Location, tasks: Sequence[StoreTask[R]], on_written: OnWritten | None = None
) -> list[R]:
    """Run the tasks one after another in the calling thread. See RunTasks."""
    written = [0] * len(tasks)
    results: list[R] = []

    def note(n_bytes: int) -> None:
        written[len(results)] = n_bytes
        if on_written is not None:
            on_written(sum(written))

    results.extend(task.run(location, note) for task in tasks)
    return results
