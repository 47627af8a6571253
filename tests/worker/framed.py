"""The real batch loop, to train on shards in this process that a worker takes for remote ones."""

from functools import partial

from trilith.base.clock import SystemClock
from trilith.job.opening.stream import open_stream
from trilith.worker.accounting.quarantine import Quarantine
from trilith.worker.assigned_stream import AssignedStream
from trilith.worker.batch_loop import BatchLoop
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.reporting.heartbeat import Assignment


class Worker:
    """A worker's batch loop, without a coordinator. By default, it reads all partitions."""

    def __init__(self, plan, partitions=None, on_batch=None):
        clock = SystemClock()
        in_job = plan.source.partitions()
        assignment = Assignment(1, tuple(partitions or in_job), {}, partitions_in_job=len(in_job))
        opening = partial(open_stream, plan)
        self.loop = BatchLoop(
            plan.make_model(), plan.parts(), opening, plan.train, StageTimer(clock)
        )
        self.stream = AssignedStream(assignment, plan.train, Quarantine(), on_batch=on_batch)

    def train(self, shards, interruption=lambda: None):
        return self.loop.train(self.stream, self.stream.claim_partitions(shards, []), interruption)
