"""Several real batch loops on a seeded scheduler: no push reaches a worker that is reading state for earlier events."""

from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

from tests.e2e.training.test_many_workers import Inputs, shared_user
from tests.ps.net.loopback import LoopbackShard
from tests.simulation.environment import simulation
from tests.worker.framed import Worker
from trilith.base.errors import ShardUnavailableError
from trilith.job.warmup import warm_up
from trilith.ps.server.alignment import SharedAligner
from trilith.ps.shard.shard import Shard
from trilith.worker import batch_loop
from trilith.worker.learning.enrichment import EnrichmentStep
from trilith.worker.pacing.windows import Windows

pytestmark = pytest.mark.system

MAX_WAIT_S = 2


class Job:
    """Three workers with dense partitions, and one that has records in few windows."""

    def __init__(self, *, is_remote=True, staleness=0):
        stream, self.seconds = shared_user([160, 160, 100, 4], "impression")
        grain = {"grain": "batch"} if staleness else {}
        plan = stream.plan(16, workers=4, shards=2, max_wait=f"{MAX_WAIT_S}s", **grain)
        self.plan = replace(plan, train=replace(plan.train, staleness=staleness))
        warm_up(self.plan)
        self.is_remote = is_remote
        self.inputs = Inputs(self.plan)
        self.reports = Counter()
        self.handles = []
        self.workers = []

    def run(self, seed, delay_s=lambda *_: 0.0, is_failover=lambda: False):
        """Train on all records. delay_s(partition, offset, random) is a worker's pause before it reads a batch's state."""
        with simulation(seed) as scheduler, pytest.MonkeyPatch.context() as patch:
            shards = [*map(Shard, self.plan.shards)]
            aligners = [SharedAligner()]
            enrich = EnrichmentStep.__call__

            def pause_and_enrich(step, ready):
                [span] = ready.prepared.batch.spans
                scheduler.sleep(delay_s(span.partition, span.begin, scheduler.random))
                return enrich(step, ready)

            def connect():
                """Return handles that, as after a real failover, stop working once the aligner is replaced."""
                aligner = aligners[-1]

                def if_leading(call, *arguments):
                    if aligner is not aligners[-1]:
                        raise ShardUnavailableError("the last shard", "it was replaced")
                    return call(*arguments)

                remote = partial(LoopbackShard, shards=len(shards))
                handles = [*map(remote if self.is_remote else LocalHandle, shards)]
                if self.is_remote:
                    handles[-1].send_frame = partial(if_leading, handles[-1].send_frame)
                handles[-1].align = partial(if_leading, align, aligner)
                handles[-1].meet = NotImplemented
                self.handles.append(handles[-1])
                return handles

            def align(aligner, report, wait_s):
                if is_failover():
                    aligners.append(SharedAligner())
                scheduler.sleep(0.002 * scheduler.timing.random())
                window = aligner.report(report, wait_s, scheduler, shards[-1].trained)
                self.reports[report.state] += window is not None
                scheduler.sleep(0.002 * scheduler.timing.random())
                return window

            def train(partition):
                worker, has_ended = Worker(self.plan, [partition], self.inputs), False
                while not has_ended:
                    with suppress(ShardUnavailableError):
                        has_ended = worker.train(connect())
                self.workers.append(worker)

            patch.setattr(EnrichmentStep, "__call__", pause_and_enrich)
            patch.setattr(batch_loop, "needs_check", lambda *_: False)
            scheduler.preempt_every = 5
            for partition in self.plan.source.partitions():
                scheduler.spawn(partition, partial(train, partition))
            assert scheduler.until(lambda: len(self.workers) == 4, 600), f"seed {seed}"

        examples = sum(worker.stream.ledger.examples for worker in self.workers)
        assert examples == 2 * len(self.seconds), f"seed {seed}"

    def missing_views(self):
        """Check that no example has seen a later event. The result is NaN for an example without statistics."""
        return self.inputs.check_none_is_from_the_future(self.seconds)


class LocalHandle:
    def __init__(self, shard):
        self.begin_pull, self.begin_push = shard.begin_pull, shard.begin_push
        self.fence, self.positions = shard.fence, shard.positions


def slow_worker(partition, _offset, random):
    return 0.3 * random.random() if partition == "p0" else 0.0


def hanging_once():
    """Return the pauses of a job in which one worker hangs until it is skipped, and then rejoins the others."""
    hung = []

    def delay_s(partition, offset, _random):
        if partition == "p0" and offset > 80 and not hung:
            hung.append(offset)
            return 2.0 * MAX_WAIT_S
        return 0.3 if partition == "p1" else 0.0

    return delay_s


@pytest.mark.slow
@pytest.mark.parametrize("is_remote", [True, False])
@pytest.mark.parametrize("seed", range(3))
def test_a_slow_worker_reads_no_later_events(seed, is_remote):
    job = Job(is_remote=is_remote)
    job.run(seed, slow_worker)
    # An example lacks at most the other workers' events of its own window and of the one before.
    assert job.missing_views().max() <= 2 * 3 * 16


@pytest.mark.parametrize("staleness", [1, 2])
def test_a_pipelined_worker_keeps_seeing_the_events_of_the_others(staleness):
    job = Job(staleness=staleness)
    job.run(0, slow_worker)
    # The batches in the other workers' queues are missing too.
    assert job.missing_views().max() <= (2 + staleness) * 3 * 16


@pytest.mark.parametrize("is_remote", [True, False])
def test_a_worker_that_waits_for_a_hung_one_is_not_stalled(monkeypatch, is_remote):
    stalls_s = Counter()
    step = batch_loop.BatchLoop._step

    def record_stall(loop, stream, *arguments):
        has_more = step(loop, stream, *arguments)
        [partition] = stream.assignment.partitions
        stalls_s[partition] = max(stalls_s[partition], loop.learners.stages.stalled_s)
        return has_more

    monkeypatch.setattr(batch_loop.BatchLoop, "_step", record_stall)
    Job(is_remote=is_remote).run(0, hanging_once())
    assert 0 < stalls_s["p2"] < MAX_WAIT_S / 2


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_skipped_worker_discards_the_state_that_it_read(seed):
    job = Job()
    job.run(seed, hanging_once())
    assert 0 < np.isnan(job.missing_views()).mean() < 0.2


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_no_worker_reads_later_events_after_a_failover(seed):
    job, calls = Job(), iter(range(10**6))
    job.run(seed, slow_worker, is_failover=lambda: next(calls) == 40 + seed)
    job.missing_views()


@pytest.mark.parametrize(
    ("rule", "replacement", "delays"),
    [
        ("may_push", lambda _: True, lambda: slow_worker),
        ("_is_left_behind", property(lambda _: False, lambda *_: None), hanging_once),
    ],
)
def test_later_events_leak_without_the_rule(monkeypatch, rule, replacement, delays):
    monkeypatch.setattr(Windows, rule, replacement, raising=False)
    job = Job()
    job.run(0, delays())
    with pytest.raises(AssertionError):
        job.missing_views()


def test_a_batch_takes_about_one_report_and_its_push_rarely_leaves_alone():
    job = Job()
    job.run(0, lambda *_: 0.01)
    batches = sum(worker.stream.batches for worker in job.workers)
    # The exceptions are the batches whose worker has no record in the next window.
    assert job.reports.total() < 1.25 * batches
    assert sum(handle.request_kinds.count(["push"]) for handle in job.handles) < 0.25 * batches
