"""Shards in this process that a worker takes for remote ones, and the real batch loop to train on them."""

from functools import partial

from tests.ps.net.frames import decoded, received
from trilith.base.clock import SystemClock
from trilith.base.errors import PsError
from trilith.job.opening.stream import open_stream
from trilith.ps.exchange import messages
from trilith.ps.exchange.frames import Frame, Kind, write_frame
from trilith.ps.exchange.rounds import LinkedShard
from trilith.worker.accounting.quarantine import Quarantine
from trilith.worker.assigned_stream import AssignedStream
from trilith.worker.batch_loop import BatchLoop
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.reporting.heartbeat import Assignment


class _Response:
    def __init__(self, frame=None, error=None):
        self._frame, self._error = frame, error

    def result(self):
        if self._error is not None:
            raise self._error
        return self._frame


class FramedShard(LinkedShard):
    """A handle that serves real frames at once, and records the kinds of requests in each."""

    def __init__(self, shard):
        self.shard = shard
        self.frames = []

    def send_frame(self, frame):
        requests = decoded(frame)
        self.frames.append([Kind(request.kind).name.lower() for request in requests])
        try:
            return _Response(Frame(received(write_frame([*map(self._serve, requests)]))))
        except PsError as error:
            return _Response(error=error)

    def _serve(self, request):
        if request.kind == Kind.PUSH:
            return messages.encode_receipt(self.shard.push(messages.decode_push(request)))
        fids, dense = messages.decode_pull(request)
        return messages.encode_pulled(self.shard.begin_pull(fids, dense=dense).result())

    def fence(self, owners):
        self.shard.fence(owners)

    def positions(self):
        return self.shard.positions()


class Worker:
    """A worker's batch loop, without a coordinator. By default, it reads all partitions."""

    def __init__(self, plan, partitions=None, on_batch=None):
        clock = SystemClock()
        in_job = plan.source.partitions()
        assignment = Assignment(1, tuple(partitions or in_job), {}, partitions_in_job=len(in_job))
        opening = partial(open_stream, plan, clock)
        self.loop = BatchLoop(
            plan.make_model(), plan.parts(), opening, plan.train, StageTimer(clock)
        )
        self.stream = AssignedStream(assignment, plan.train, Quarantine(), on_batch=on_batch)

    def train(self, shards, interruption=lambda: None):
        return self.loop.train(self.stream, self.stream.claim_partitions(shards, []), interruption)
