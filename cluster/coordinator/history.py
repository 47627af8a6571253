"""Switch a job from training on historical data to the live stream, and report the progress until then."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.crash_points import crash_point
from trilith.base.errors import PsError, error_signature
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.ordering.passes import pass_number
from trilith.ps.stream import parse_stage_partition
from trilith.worker.metrics.progress import HistoryProgress

if TYPE_CHECKING:
    import threading

    from trilith.cluster.coordinator.checkpointing.checkpoints import Checkpoints
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.training_state import TrainingState
    from trilith.ingest.sources.staged import StagedSource
    from trilith.ps.block.block import Cursor
    from trilith.worker.reporting.heartbeat import WorkerHeartbeat

logger = logging.getLogger(__name__)

# How often to check whether the history is finished. A worker's heartbeat triggers a check at once.
_POLL_S = 1.0
# The delay before retrying a failed switch.
_AGAIN_S = 0.2


class _Progress(NamedTuple):
    """The fraction of the history that had been trained on at a monotonic time."""

    share: float
    at_s: float


class HistorySwitch:
    """Switches a job to its live stream once it has trained on all historical data.

    Live partitions are assigned only after a checkpoint covers the whole history in every shard. This ensures
    that a shard restored after the switch never lacks part of the history.

    1. Wait until the workers have finished all passes over the history, and find the time of its last event.
    2. Lock out admin operations and check again, because a rollback may have happened.
    3. Commit a checkpoint of all shards.
    4. Compare it with the workers' stream offsets. A shard that was just replaced must catch up first.
    5. Assign the live partitions at a new generation.

    After a crash, the next coordinator starts at step 1, unless a checkpoint has offsets in the live stream.
    A rollback to before step 3 returns to the history stage.

    operating: The lock that admin operations hold while they change the job.
    checkpoint, heartbeats: The checkpoint of step 3, and the workers' heartbeats at that time. The guard's polls may
        miss both, so it reads them here, and clears them.
    """

    def __init__(
        self,
        job: CoordinatorContext,
        source: StagedSource,
        checkpoints: Checkpoints,
        training: TrainingState,
        operating: threading.Lock,
    ) -> None:
        self._job = job
        self._source = source
        self._checkpoints = checkpoints
        self._training = training
        self._operating = operating
        # The first event time of the history, if it is known.
        self._first_us: int | None = None
        # The first known progress and its time, for estimating the speed.
        self._first_progress: _Progress | None = None
        # The signature of the last error that was logged.
        self._reported: str | None = None
        self._has_live_start = False
        self.checkpoint: Cursor | None = None
        self.heartbeats: dict[int, WorkerHeartbeat] = {}

    @property
    def until_us(self) -> int:
        """The event time from which on all events come from the live stream."""
        return self._source.until_us

    def run(self) -> None:
        """Run until the coordinator stops, switching to the live stream whenever historical data ends."""
        job = self._job
        has_found_start = False
        while not job.lifecycle.stopped.is_set():
            if not job.ownership.is_in_history:
                job.lifecycle.stopped.wait(_POLL_S)
                continue
            if not has_found_start:
                has_found_start = True
                self._find_first_event_time()

            crash_point("history.wait")
            has_read_all = job.members.wait_for(lambda: self._training.has_read_all, _POLL_S)
            if not has_read_all:
                continue
            if not self._has_live_start:
                self._choose_live_start()
            if not self.step():
                job.lifecycle.stopped.wait(_AGAIN_S)

    def _choose_live_start(self) -> None:
        """Find where the live stream takes over, and report a gap. This reads the history, so it holds no lock."""
        self._has_live_start = True
        with suppress(SourceError):  # step() tries again, and reports the error
            self._source.choose_boundary("live")
            if gap := self._source.describe_gap():
                self._job.notify(gap)

    def step(self) -> bool:
        """Switch to the live stream if the history is finished, and return whether that happened."""
        job = self._job
        crash_point("history.lock")
        if not self._operating.acquire(blocking=False):
            return False

        try:
            if not (job.ownership.is_in_history and self._training.has_read_all):
                return False
            if not self._try_checkpoint_history():
                return False
            crash_point("history.go_live")
            job.ownership.revoke(job.ownership.skips, job.members.merged_state(), stage="live")
        except (PsError, SourceError) as error:
            is_replaced = isinstance(error, PsError) and job.lifecycle.stop_if_replaced(error)
            if not is_replaced and error_signature(str(error)) != self._reported:
                self._reported = error_signature(str(error))
                job.notify(
                    f"the history is finished, but the live stream cannot start yet: {error}"
                )
            return False
        finally:
            self._operating.release()

        job.lifecycle.woken.set()
        job.notify("the history is finished; continuing with the live stream")
        return True

    def _try_checkpoint_history(self) -> bool:
        """Commit a checkpoint, and return whether it covers all historical data in every shard."""
        if self._job.plan.store is None:
            return True  # the shards live and die with this process
        reported_offsets = self._job.members.metrics_positions
        crash_point("history.checkpoint")
        manifest = self._checkpoints.commit_all()
        self.checkpoint = manifest.at
        self.heartbeats = dict(self._job.members.worker_heartbeats())
        crash_point("history.check_offsets")
        return all(
            manifest.positions.get(name, 0) >= offset for name, offset in reported_offsets.items()
        )

    def progress(self) -> HistoryProgress | None:
        """Return the progress through the historical data, or None once the job reads the live stream."""
        job = self._job
        if not job.ownership.is_in_history:
            return None
        share = self._trained_fraction()
        if share is None:
            return HistoryProgress(None, None)

        now_s = job.clock.monotonic_s()
        # Restart the estimate if the progress has gone backward, as after a rollback.
        if self._first_progress is None or share < self._first_progress.share:
            self._first_progress = _Progress(share, now_s)

        # Assume that the rest of the history takes as long per share as the part since the first progress.
        start = self._first_progress
        left_s = None
        if share > start.share:
            left_s = (now_s - start.at_s) * (1 - share) / (share - start.share)
        return HistoryProgress(share, left_s)

    def _trained_fraction(self) -> float | None:
        """Estimate the fraction of history trained on: by event time in the first pass, then by record count."""
        workers = self._job.members.worker_heartbeats().values()
        times = [worker.event_ts_us for worker in workers if worker.event_ts_us]
        if self._first_us is None or not times:
            return None

        length_us = max(1, self._source.until_us - self._first_us)
        reached_us = sum(times) / len(times)
        first_pass = min(1.0, max(0.0, (reached_us - self._first_us) / length_us))

        first_pass_records = later_records = 0
        for name, offset in self._job.members.metrics_positions.items():
            is_stream_partition = parse_stage_partition(name) is not None
            if not is_stream_partition:
                continue
            if pass_number(name) > 0:
                later_records += offset
            else:
                first_pass_records += offset
        # Each pass has its own offsets. Dividing by the length of the first pass converts records to passes.
        later_passes = later_records / max(1, first_pass_records)
        return min(1.0, (first_pass + later_passes) / self._job.plan.train.passes)

    def _find_first_event_time(self) -> None:
        """Find the history's first event time, and warn of a gap between the history and the live stream."""
        source = self._source
        try:
            self._first_us = source.stage_source("history").first_event_time_us()
            if gap := source.describe_late_start():
                self._job.notify(gap)
        except SourceError as error:
            logger.info("%s: cannot estimate how long the history takes", error)
