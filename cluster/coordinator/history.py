"""From history to the live stream: when a job goes over, and how far it has come."""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.errors import PsError
from trilith.base.formatting import instant
from trilith.cluster.coordinator.reports import CATCHING_UP
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.passes import pass_of
from trilith.ps.stream import stage_of

if TYPE_CHECKING:
    import threading

    from trilith.cluster.coordinator.checkpoints import Checkpoints
    from trilith.cluster.coordinator.job import Job
    from trilith.cluster.coordinator.training_state import TrainingState
    from trilith.ingest.sources.staged import StagedSource

logger = logging.getLogger(__name__)

# How often it is looked whether history has been learned; a worker's report is noticed at once.
_LOOK_S = 1.0
# After something has kept the job from going over.
_AGAIN_S = 0.2


@dataclass(frozen=True, slots=True)
class HistoryProgress:
    """How far a job has come in its history. share: of all passes over it, 0 to 1; None: nobody can tell.

    left_s: wall time until the live stream begins, as fast as it has gone so far; None: it has just begun.
    """

    share: float | None
    left_s: float | None

    def __str__(self) -> str:
        """As a person reads it: "catching up with history: 63 %, live in about 4 min"."""
        text = CATCHING_UP
        if self.share is not None:
            text += f": {math.floor(100 * self.share)} %"
        if self.left_s is not None:
            text += f", live in about {_about(self.left_s)}"
        return text


class HistorySwitch:
    """Has a job go over to its live stream once it has learned its history; run() is a thread's.

    Nothing of the live stream is given out before every shard has all of history in a checkpoint, and no shard comes
    back as it was before its newest checkpoint. So whoever has a position in the live stream has all of history:

    1. wait until every owner of a partition has learned it to its end, in every pass
    2. keep operations out, and look again: one may have gone back meanwhile
    3. make a checkpoint of all shards
    4. compare it with what workers have counted: a shard that was replaced just now may lack some of it, which is
       learned again first
    5. give out the partitions of the live stream, at a new generation

    A crash before 3 costs what the last checkpoint lacks, which is learned again. After 3, and until a checkpoint has
    something of the live stream, the next coordinator finds nothing left of history, and begins again at 1. A
    rollback to before 3 leads back to history.
    """

    def __init__(
        self,
        job: Job,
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
        self._first_us: int | None = None
        # The share learned when this process first knew it, and when that was.
        self._began: tuple[float, float] | None = None
        self._told: str | None = None

    def run(self) -> None:
        """Until the coordinator stops."""
        job, has_looked = self._job, False
        while not job.lifecycle.stopped.is_set():
            if not job.ownership.is_in_history:
                job.lifecycle.stopped.wait(_LOOK_S)
                continue
            if not has_looked:
                has_looked = True
                self._find_first()
            has_read_all = job.members.wait_for(lambda: self._training.has_read_all, _LOOK_S)  # 1
            if has_read_all and not self.step():
                job.lifecycle.stopped.wait(_AGAIN_S)

    def step(self) -> bool:
        """Go over, where history has been learned; whether that was done."""
        job = self._job
        if not self._operating.acquire(blocking=False):  # 2
            return False
        try:
            if not (job.ownership.is_in_history and self._training.has_read_all):
                return False
            if not self._is_saved():
                return False
            job.ownership.revoke(job.ownership.skips, job.members.merged(), stage="live")  # 5
        except (PsError, SourceError) as error:
            is_replaced = isinstance(error, PsError) and job.lifecycle.stop_if_replaced(error)
            if not is_replaced and str(error) != self._told:
                self._told = str(error)
                job.say(f"history has been learned, and the live stream waits: {error}")
            return False
        finally:
            self._operating.release()
        job.lifecycle.woken.set()
        job.say("history has been learned; going on with the live stream")
        return True

    def _is_saved(self) -> bool:
        """Whether a checkpoint has all of history in every shard. Raises PsError."""
        if self._job.plan.store is None:
            return True  # the shards live and die with this process
        counted = self._job.members.counted
        manifest = self._checkpoints.commit_all()  # 3
        return all(manifest.positions.get(name, 0) >= at for name, at in counted.items())  # 4

    def progress(self) -> HistoryProgress | None:
        """How far it has come, as workers have reported it; None: it has gone over."""
        job = self._job
        if not job.ownership.is_in_history:
            return None
        share = self._share()
        if share is None:
            return HistoryProgress(None, None)
        now_s = job.clock.monotonic_s()
        if self._began is None or share < self._began[0]:
            self._began = (share, now_s)
        before, since_s = self._began
        left_s = None if share <= before else (now_s - since_s) * (1 - share) / (share - before)
        return HistoryProgress(share, left_s)

    def _share(self) -> float | None:
        """The first pass by event time, as nobody knows how many records are left; later ones by positions."""
        workers = self._job.members.workers().values()
        times = [one.event_ts_us for one in workers if one.event_ts_us]
        if self._first_us is None or not times:
            return None
        length_us = max(1, self._source.until_us - self._first_us)
        first = min(1.0, max(0.0, (sum(times) / len(times) - self._first_us) / length_us))
        passes, records = self._job.plan.train.passes, [0, 0]
        for name, at in self._job.members.counted.items():
            if stage_of(name) is not None:
                records[pass_of(name) > 0] += at
        return min(1.0, (first + records[1] / max(1, records[0])) / passes)

    def _find_first(self) -> None:
        """When history begins; and whether the live stream reaches back to its end."""
        source = self._source
        try:
            self._first_us = source.stage("history").first_us()
            live_us = source.stage("live").first_us()
        except SourceError as error:
            logger.info("%s: nobody can tell how long history takes", error)
            return
        if live_us is not None and live_us > source.until_us:
            self._job.say(
                f"history ends at {instant(source.until_us)}, and the oldest event left in the live stream is of "
                f"{instant(live_us)} (UTC): if anything happened in between, nobody learns from it"
            )


def _about(seconds: float) -> str:
    """A duration in its largest unit, rounded up."""
    for unit, length_s in (("d", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= length_s:
            return f"{math.ceil(seconds / length_s)} {unit}"
    return f"{math.ceil(seconds)} s"
