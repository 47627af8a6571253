"""Store tasks: one shard's part of a compaction or resharding, which any process can run (docs/design/checkpoints.md#tasks).

A task is safe to run twice, concurrently, or after its coordinator was replaced. It reads immutable files and
atomically writes a base snapshot or merged blocks, under names that are never reused. It needs no lease,
because a file has no effect until a manifest references it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.ps.store.location import Location

    # Receives the number of bytes written so far.
    OnWritten = Callable[[int], None]


@dataclass(frozen=True, slots=True)
class StoreTask[R]:
    """A unit of work on one shard's files. The function and its result must be picklable.

    action: A word for messages, such as "compacting".
    """

    action: str
    shard: int
    run: Callable[[Location, OnWritten], R]

    def __str__(self) -> str:
        return f"{self.action} shard {self.shard}"


class RunTasks(Protocol):
    """An executor of compaction and resharding tasks, either in this process or on a cluster."""

    def __call__[R](
        self,
        location: Location,
        tasks: Sequence[StoreTask[R]],
        on_written: OnWritten | None = None,
    ) -> list[R]:
        """Run the tasks on a store and return their results in order.

        on_written: Called with the total bytes that all tasks have written so far.
        Raises the first error of any task, even if other tasks are still running.
        """
        ...


def run_tasks_serially[R](
    location: Location, tasks: Sequence[StoreTask[R]], on_written: OnWritten | None = None
) -> list[R]:
    """Run the tasks one after another in the calling thread. See RunTasks."""
    written = [0] * len(tasks)
    results: list[R] = []

    def record_written(n_bytes: int) -> None:
        running_task = len(results)  # each earlier task has appended its result
        written[running_task] = n_bytes
        if on_written is not None:
            on_written(sum(written))

    for task in tasks:
        result = task.run(location, record_written)
        results.append(result)
    return results
