"""Space out large checkpoints, so that saving takes a bounded share of the CPU (docs/design/checkpoints.md#pacing)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.worker.reporting.heartbeat import WorkerHeartbeat

# Merging, writing and later compacting a MiB takes 7 to 20 ms, so this rate costs up to 2% of a core.
# It lets small checkpoints keep the shortest interval.
_BYTES_PER_WALL_S = 1 << 20
# A job with time to spare saves after this much time without training.
_IDLE_S = 10.0


@dataclass(frozen=True, slots=True)
class SavingPace:
    """The trade between the cost of saving and the age of the last checkpoint.

    bytes_per_training_s: The bytes that a worker's training time earns, in addition to those for wall time.
    longest_s: The longest wait, whatever the size of the checkpoints.
    """

    bytes_per_training_s: int
    longest_s: float


# A worker that trains all the time spends up to a tenth of a core on saving. A challenger is served from its
# checkpoints, and by default a promotion allows it to lag by a minute.
LIVE_PACE = SavingPace(bytes_per_training_s=4 << 20, longest_s=50.0)
# If the source has an end, only the last checkpoint is the result, and the others only shorten the replay after a crash.
FINITE_PACE = SavingPace(bytes_per_training_s=0, longest_s=600.0)


class SavingBudget:
    """Delays each checkpoint until the job has trained long enough to pay for the previous one.

    After a checkpoint, the job earns bytes for its workers' training time and for wall time. The next checkpoint is
    allowed once these cover the size of the previous one, after _IDLE_S without training, or after the longest wait.
    """

    def __init__(self, pace: SavingPace) -> None:
        self._pace = pace
        # The total training time in the last heartbeat, by worker number and process.
        self._reported_s: dict[tuple[int, str], float] = {}
        # The step of a user's own loop at the last call of record_loop_step(), and the time of that call.
        self._loop_sample: tuple[int, float] | None = None
        self.spend(n_bytes=0, began_s=0.0)

    def spend(self, n_bytes: int, began_s: float) -> None:
        """Record the size of a checkpoint, and the monotonic time at which it began."""
        self._spent_bytes = n_bytes
        self._began_s = began_s
        self._training_s = 0.0
        self._idle_since_s = began_s

    def record_loop_step(self, step: int, now_s: float) -> None:
        """Count the time since the last call as training time if a user's own loop has made a step in it."""
        earlier_step, earlier_s = self._loop_sample or (step, now_s)
        self._loop_sample = step, now_s
        if step != earlier_step:
            self._training_s += now_s - earlier_s
            self._idle_since_s = now_s

    def allows_checkpoint(self, heartbeats: Iterable[WorkerHeartbeat], now_s: float) -> bool:
        """Count the training time in the workers' latest heartbeats, and return whether to save now."""
        previous_s = self._reported_s
        self._reported_s = {}
        for heartbeat in heartbeats:
            key = heartbeat.worker, heartbeat.process
            total_s = sum(heartbeat.stages.get(stage, 0.0) for stage in ("pull", "compute", "push"))
            # The first heartbeat of a process only sets its baseline.
            added_s = total_s - previous_s.get(key, total_s)
            self._reported_s[key] = total_s
            if added_s > 0:
                self._training_s += added_s
                self._idle_since_s = now_s

        wall_s = now_s - self._began_s
        earned_bytes = wall_s * _BYTES_PER_WALL_S
        earned_bytes += self._training_s * self._pace.bytes_per_training_s
        has_spare_time = wall_s >= self._training_s + _IDLE_S
        # The training time of several workers can exceed the wall time long after they have stopped.
        is_idle = now_s >= self._idle_since_s + _IDLE_S
        is_overdue = wall_s >= self._pace.longest_s
        return earned_bytes >= self._spent_bytes or has_spare_time or is_idle or is_overdue
