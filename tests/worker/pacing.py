"""Pacings for tests that read a stream without other workers."""

from itertools import islice

from trilith.base.clock import ManualClock
from trilith.ps.shard.alignment import Membership, Window
from trilith.worker.pacing.windows import Windows
from trilith.worker.stream.pacing import Pacing


class OpenWindows(Windows):
    """Windows of a worker with one of the job's partitions, which never has to wait."""

    def __init__(self, partitions_in_job=2):
        membership = Membership(("p",), partitions_in_job, 0, None, None, 15.0)
        super().__init__(None, 1, membership, ManualClock(), is_over=lambda: False)

    def _wait_for_window(self, *_):
        return Window(1 << 40)

    def _drain(self):
        return True


class EveryNth(Pacing):
    """Turns of one worker, without a meeting."""

    skips_batches = True

    def __init__(self, workers, rank):
        super().__init__(1 / workers)
        self.workers, self.rank = workers, rank

    def select(self, batches):
        return islice(batches, self.rank, None, self.workers)
