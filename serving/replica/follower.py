"""The follower, a loop that keeps a replica up to date by applying blocks (incremental model updates)."""

from __future__ import annotations

import logging
import threading
import traceback
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from trilith.base.backoff import RetryDelays
from trilith.base.contexts import StartStopContext
from trilith.base.errors import BlockGapError, ForeignBlockError, NotLeadingError, PsError
from trilith.ps.status import ReplicaStatus

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from trilith.ps.block.block import Block
    from trilith.serving.replica.replica import Replica

logger = logging.getLogger(__name__)


class BlockReceiver(Protocol):
    """A source of blocks (incremental model updates) for all shards, such as ps.net.receiver.LeaderReceiver."""

    def read(self, shard: int, after_epoch: int, *, generation: int) -> list[Block]:
        """Return a shard's next model updates after model version `after_epoch`, in order, if there are any.

        Raises BlockGapError if the next update is no longer stored, or ForeignBlockError if the shard's
        leadership number is no longer `generation`, as after a rollback.
        """
        ...

    def base(self, shard: int) -> Iterable[Block]:
        """Return the latest full snapshot of a shard, in pieces (ps.block.pieces)."""
        ...


# A shard's new leader is normally known within this many attempts, about ten seconds.
_MOVED_TRIES = 25
_MOVED_DELAY_S = 0.5


@dataclass(frozen=True, slots=True)
class FollowerStatus:
    """The status of the thread that applies model updates.

    failures: The total number of failed attempts, excluding those during leader changes.
    failures_in_a_row: The number of such failures since the last successful attempt.
    """

    running: bool
    bases_read: int
    failures: int
    failures_in_a_row: int
    last_error: str | None


class Follower(StartStopContext):
    """Applies model updates from a receiver to a replica, either in its own thread or through catch_up().

    The thread catches up every poll_s, and whenever the receiver calls wake(). It survives all errors.
    """

    def __init__(
        self,
        replica: Replica,
        receiver: BlockReceiver,
        *,
        poll_s: float = 0.25,
        delays: RetryDelays | None = None,
        is_current: Callable[[], bool] = lambda: True,
    ) -> None:
        """Create a follower. `is_current` reports whether the replica has caught up with training."""
        self._replica = replica
        self._receiver = receiver
        self._poll_s = poll_s
        self._delays = delays or RetryDelays()
        self._is_current = is_current

        # Other threads set `_woken` and `_stopping` while they hold this condition.
        self._changed = threading.Condition()
        self._woken = False
        self._stopping = False
        self._thread: threading.Thread | None = None

        # Only the thread that catches up writes these. status() reads them without a lock.
        self._bases_read = 0
        self._failures = 0
        self._failures_in_a_row = 0
        self._moved_in_a_row = 0  # the attempts since the last success that met a leader change
        self._last_error: str | None = None

    def start(self) -> None:
        """Start the follower thread, which catches up immediately."""
        if self._thread is not None:
            raise RuntimeError("this follower has already been started; create a new one")
        self._thread = threading.Thread(target=self._run_loop, name="block-follower", daemon=True)
        self._thread.start()

    def wake(self) -> None:
        """Signal that new model updates may be available. Does not block, and repeated calls are coalesced."""
        with self._changed:
            self._woken = True
            self._changed.notify_all()

    def stop(self, timeout_s: float = 10.0) -> bool:
        """Stop after the current model update, and return whether the thread ended within timeout_s."""
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        if self._thread is None:
            return True
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def status(self) -> FollowerStatus:
        """Return whether the follower thread is running, with its counters and last error."""
        return FollowerStatus(
            running=self._thread is not None and self._thread.is_alive(),
            bases_read=self._bases_read,
            failures=self._failures,
            failures_in_a_row=self._failures_in_a_row,
            last_error=self._last_error,
        )

    def catch_up(self) -> int:
        """Apply all available model updates of every shard, and return how many were applied.

        Do not call this while the thread runs. A failing shard does not delay the others; the first error is
        raised after all shards have been tried.
        """
        applied = 0
        errors: list[Exception] = []
        behind = list(range(self._replica.shard_count))
        while behind and not self._stopping:
            # One read of each shard per round, so that a busy shard does not delay the others.
            for shard in tuple(behind):
                try:
                    newly_applied = self._apply_next_blocks(shard)
                except Exception as error:  # noqa: BLE001  # raised below, once all were tried
                    self._log_error(shard, error)
                    traceback.clear_frames(error.__traceback__)  # frees a half-loaded shard
                    errors.append(error)
                    newly_applied = 0
                applied += newly_applied
                if newly_applied == 0:
                    behind.remove(shard)

        if errors:
            raise errors[0]
        return applied

    def _log_error(self, shard: int, error: Exception) -> None:
        """Log the first error of a series, and every unexpected error with its traceback."""
        text = f"shard {shard}: the replica cannot fetch or apply model updates; will retry"
        if not isinstance(error, PsError):
            logger.error(text, exc_info=error)
        elif self._failures_in_a_row == 0 and not self._is_leader_change(error):
            logger.warning("%s: %s", text, error)

    def _apply_next_blocks(self, shard: int) -> int:
        """Apply a shard's next model updates, or reload a full snapshot if they are no longer available."""
        cursor = self._replica.cursor(shard)
        if cursor is None:
            return self._reload_base(shard)

        applied = 0
        try:
            for block in self._receiver.read(shard, cursor.epoch, generation=cursor.generation):
                if self._stopping:
                    break
                applied += self._replica.apply(block)
        except (BlockGapError, ForeignBlockError) as error:
            # A restored shard always has a new generation, and the coordinator has reported the restore.
            level = logging.INFO if isinstance(error, ForeignBlockError) else logging.WARNING
            logger.log(level, "%s; reloading from a base snapshot", error)
            return applied + self._reload_base(shard)
        return applied

    def _reload_base(self, shard: int) -> int:
        applied = self._replica.apply_base(shard, self._receiver.base(shard))
        self._bases_read += 1
        return int(applied)

    def _run_loop(self) -> None:
        while not self._stopping:
            try:
                self.catch_up()
            except Exception as error:  # noqa: BLE001  # catch_up has logged it; the thread goes on
                self._record_catch_up(went_well=False)
                if self._is_leader_change(error):
                    self._moved_in_a_row += 1
                    self._back_off(
                        min(self._delays.delay_after(self._moved_in_a_row), _MOVED_DELAY_S)
                    )
                    continue

                self._failures += 1
                self._failures_in_a_row += 1
                self._last_error = f"{type(error).__name__}: {error}"
                self._back_off(self._delays.delay_after(self._failures_in_a_row))
            else:
                self._failures_in_a_row = self._moved_in_a_row = 0
                self._record_catch_up(went_well=True)
                self._wait_for_updates()

    def _record_catch_up(self, *, went_well: bool) -> None:
        if not self._replica.ready:
            self._replica.record_catch_up(is_current=went_well and self._is_current())

    def _is_leader_change(self, error: Exception) -> bool:
        """Return whether the error only means that the shard's leader has just changed."""
        return isinstance(error, NotLeadingError) and self._moved_in_a_row < _MOVED_TRIES

    def _wait_for_updates(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._woken or self._stopping, self._poll_s)
            self._woken = False

    def _back_off(self, seconds: float) -> None:
        """Wait after an error. stop() interrupts the wait, but wake() does not."""
        with self._changed:
            self._changed.wait_for(lambda: self._stopping, seconds)


def replica_status(
    address: str, replica: Replica, follower: Follower | None, fault: str | None = None
) -> ReplicaStatus:
    """Return a replica's status for operators.

    `follower` applies the replica's model updates, or is None before replication starts. The status shows the
    follower's error if it is failing, and `fault` otherwise.
    """
    stats = replica.stats()
    progress = None if follower is None else follower.status()
    if progress is not None and progress.failures_in_a_row:
        fault = progress.last_error

    return ReplicaStatus(
        address=address,
        ready=stats.ready,
        epochs=[shard.epoch for shard in stats.version.shards],
        generations=[shard.generation for shard in stats.version.shards],
        rows=stats.rows,
        staleness_p50_s=stats.staleness.p50_s,
        staleness_p99_s=stats.staleness.p99_s,
        last_error=replica.describe_fault(fault),
        age_s=stats.staleness_s,
        layers_age_s=replica.layers_age_s(),
        newest_event_ts_us=stats.version.newest_event_ts_us if stats.ready else None,
    )
