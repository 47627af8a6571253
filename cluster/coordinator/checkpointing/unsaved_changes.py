"""Keep the changes that wait for a checkpoint within the shards' memory (docs/design/checkpoints.md#unsaved-changes)."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, NamedTuple

from trilith.base import formatting
from trilith.base.units import WarningLevel, WarningMessage
from trilith.ps.table.memory import change_memory_budget

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.ps.server.port import ShardServerStatus

# A save begins at this share of the budget, so that training can continue while it is written.
_SAVE_AT = 0.5
# A shorter pause only means that the job trains faster than it saves.
_WARN_AFTER_S = 10.0


class _Usage(NamedTuple):
    """The unsaved changes of one process, in bytes and as a share of its budget."""

    size_bytes: int
    fill: float


class UnsavedChanges:
    """Decides from the leaders' statuses when to save early, and when to pause training until a save is complete.

    The supervisor's thread calls observe(). Other threads may read the attributes.

    size_bytes: The most memory that any process needs for its unsaved changes.
    save_due: Set if a save must begin now.
    pauses_training: Whether the workers must wait between two batches.
    """

    def __init__(self, job: CoordinatorContext) -> None:
        self._job = job
        self.size_bytes = 0
        self.save_due = threading.Event()
        self.pauses_training = False

        # The monotonic times of the last early save, and of the last poll that did not pause training.
        self._saved_s = self._unpaused_s = job.clock.monotonic_s()
        self._has_warned = False

    def observe(self, statuses: Mapping[str, ShardServerStatus], polled_s: float) -> None:
        """Decide again from the status of each shard instance, by name. `polled_s` is when the poll began."""
        job = self._job
        # A replaced leader that hangs still appears to lead, so only the routing table is reliable.
        names = [leader.instance.name for leader in job.leaders.by_shard().values()]
        leaders = [statuses[name] for name in names if name in statuses]

        # A fleet with shared CPUs runs all shards in one process.
        is_one_process = job.fleet.shared_cpu_count is not None
        processes = [leaders] if is_one_process else [[leader] for leader in leaders]
        usages = [_measure_process(shards) for shards in processes]
        self.size_bytes = max((usage.size_bytes for usage in usages), default=0)
        fill = max((usage.fill for usage in usages), default=0.0)

        # A poll that began before the last save ended may still count the changes of that save.
        if fill >= _SAVE_AT and polled_s >= self._saved_s:
            self.save_due.set()
        self._set_paused(is_paused=fill >= 1, now_s=polled_s)

    @property
    def paused_s(self) -> float:
        """For how long training has been paused, or 0."""
        return self._job.clock.monotonic_s() - self._unpaused_s if self.pauses_training else 0.0

    def record_save_attempt(self) -> None:
        """Record the end of an early save, so that only a later poll can request the next one."""
        self._saved_s = self._job.clock.monotonic_s()
        self.save_due.clear()

    def _set_paused(self, *, is_paused: bool, now_s: float) -> None:
        job = self._job
        if is_paused != self.pauses_training:
            self.pauses_training = is_paused
            job.fleet.request_heartbeat()

        if not is_paused:
            self._unpaused_s = now_s
            self._has_warned = False
        elif now_s - self._unpaused_s >= _WARN_AFTER_S and not self._has_warned:
            self._has_warned = True
            job.notify(
                WarningMessage(
                    "training is paused until a checkpoint is saved, because a shard has no "
                    f"memory for more than its {formatting.format_bytes(self.size_bytes)} of unsaved changes; "
                    "check the store",
                    WarningLevel.JOB,
                )
            )


def _measure_process(shards: Sequence[ShardServerStatus]) -> _Usage:
    """Return the unsaved changes of a process that leads these shards. Without a memory limit, its fill is 0."""
    size_bytes = sum(shard.unsaved_bytes for shard in shards)
    limit_bytes = 0
    rows_bytes = 0.0
    for shard in shards:
        status = shard.status
        if status is not None and status.memory_limit_bytes is not None:
            limit_bytes += status.memory_limit_bytes
            rows_bytes += status.memory_limit_bytes * status.memory_fill

    if not limit_bytes:
        return _Usage(size_bytes, fill=0.0)
    return _Usage(size_bytes, size_bytes / change_memory_budget(limit_bytes, rows_bytes))
