"""Run the requests of a user's own training loop on a job of tables alone."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from trilith.base.units import RoutineMessage
from trilith.cluster.coordinator.checkpointing.loop_barrier import require_loop
from trilith.cluster.coordinator.loop import operations, requests

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.loop.reports import LoopState, TablesSchema, WriterStart
    from trilith.cluster.coordinator.operation_tracker import RunningOperation
    from trilith.ps.loop import Position


class LoopTarget:
    """Runs LoopClient's requests on a job's coordinator. They raise SpecError if the job has a model of its own."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._job = coordinator.job

    def describe(self) -> TablesSchema:
        return requests.describe_tables(self._job)

    def heartbeat(self, writer: str, *, is_leaving: bool) -> LoopState:
        return requests.loop_heartbeat(self._coordinator, writer, is_leaving=is_leaving)

    def make_safe(self, step: int) -> int:
        return requests.make_safe(self._coordinator, step)

    def take_over(self, writer: str, expected: Position | None, *, continues: bool) -> WriterStart:
        with self._operation("start the loop") as operation:
            start = operations.take_over(
                self._coordinator, writer, expected, operation, continues=continues
            )
        self._job.notify(RoutineMessage(f"a loop starts training at step {start.position.step:,}"))
        return start

    def mark(self, position: Position | None) -> str:
        if position is not None and (mark := operations.find_mark(self._job, position)):
            return mark
        with self._operation("mark the tables") as operation:
            return operations.create_mark(self._coordinator, position, operation)

    def locate(self, mark: str) -> Position | None:
        """Return the tables' position if they are at a mark, or None if they could be restored to it."""
        position = operations.position_at_mark(self._job, mark)
        if position is None:
            operations.check_snapshot_exists(self._job, mark)
        return position

    def restore(self, mark: str, writer: str, *, force: bool) -> Position:
        if position := self.locate(mark):
            return position

        job = self._job
        with self._operation(f"restore the mark {mark}", "rolling back") as operation:
            if not force:
                operations.check_no_other_writer(job, mark, writer, operation)
            position = operations.restore_mark(self._coordinator, mark, operation)
        job.notify(f"a loop has rolled the tables back to its mark {mark}")
        return position

    @contextmanager
    def _operation(self, name: str, state: str | None = None) -> Iterator[RunningOperation]:
        """Lock out other operations that change the job, and report `state` as the job's state meanwhile."""
        require_loop(self._job)
        tracker = self._coordinator.operations
        with tracker.track(name) as operation, tracker.hold_operation_lock(operation, state):
            yield operation
