"""A run with an operator who asks for things at a given batch, through threads of their own."""

from __future__ import annotations

import threading
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from tests.conditions import until
from tests.e2e.plans import plan_of
from trilith.base.clock import ManualClock
from trilith.base.errors import PsError
from trilith.cluster.fleet.local.run import LocalRun

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from tests.e2e.plans import Job
    from trilith.base.arrays import F32
    from trilith.cluster.coordinator.reports import Checkpoint
    from trilith.model.batch import Batch
    from trilith.ps.block.block import TableDelta
    from trilith.ps.store.manifest import Skips
    from trilith.ps.store.resume import ResumeSpec
    from trilith.ps.stream import Positions
    from trilith.serving.replica.replica import Replica
    from trilith.serving.replica_process import ReplicaProcess
    from trilith.worker.metrics.progress import RunProgress
    from trilith.worker.stream.micro_batch import MicroBatch

_LONG_S = 200.0  # whole runs are waited for
_NEVER_S = 3_600.0


class Operated:
    """One run, in the thread that calls run_to_end(). at: by number of the batch, what to ask after it.

    answers, errors: what came of it, by number of the batch. With a store whose checkpoint_every_s is 0,
    there is a checkpoint after every second batch, unless an operation is under way then, and no other but those
    that operations make.
    """

    def __init__(
        self,
        job: Job,
        at: Mapping[int, Callable[[LocalRun], Any]] | None = None,
        *,
        stop_at: int | None = None,
        skips: Skips | None = None,
        serve: bool = False,
        resume_from: ResumeSpec | None = None,
    ) -> None:
        self.answers: dict[int, Any] = {}
        self.errors: dict[int, BaseException] = {}
        self.said: list[str] = []
        self.batches = 0
        self.stop = threading.Event()
        self.progress: RunProgress | None = None
        self.clock = ManualClock(1)
        self._at = dict(at or {})
        self._stop_at = stop_at
        self._threads: list[threading.Thread] = []
        plan = plan_of(job)
        self._commits = plan.store is not None and not plan.store.checkpoint_every_s
        if plan.store is not None and self._commits:
            plan = replace(plan, store=replace(plan.store, checkpoint_every_s=_NEVER_S))
        self.run = LocalRun(
            plan,
            clock=self.clock,
            serve=serve,
            on_batch=self._observe,
            resume_from=resume_from,
            notify=self.said.append,
        )
        if skips is not None:
            self.run.coordinator.job.ownership.skips = skips

    def run_to_end(self) -> dict[str, Any]:
        """Run, close, and say what it came to."""
        with self.run:
            self.learn()
            assert self.progress is not None
            return result(self.run, self.progress)

    def learn(self) -> None:
        """Run to the end of the stream, or to the batch to stop at; all that was asked is answered."""
        try:
            self.progress = self.run.run(self.stop)
        finally:
            for thread in self._threads:
                thread.join(_LONG_S)
                assert not thread.is_alive()
        assert set(self.answers) | set(self.errors) >= set(self._at)

    def _observe(self, records: MicroBatch, batch: Batch, probabilities: F32) -> None:
        del records, batch, probabilities
        self.batches += 1
        number = self.batches
        self.clock.advance_s(0.02)
        if number == self._stop_at:
            self.stop.set()
        is_over = number not in self._at or self._beside(lambda: self._request(number))
        # What still goes on waits for the worker, and a checkpoint would wait for both.
        if self._commits and number % 2 == 0 and is_over:
            self._beside(self._commit)

    def _commit(self) -> None:
        # Of a store that fails, status tells.
        with suppress(PsError):
            self.run.coordinator.checkpoints.commit()

    def _request(self, number: int) -> None:
        try:
            self.answers[number] = self._at[number](self.run)
        except BaseException as error:  # noqa: BLE001  # the test looks at it
            self.errors[number] = error

    def _beside(self, do: Callable[[], object]) -> bool:
        """Have something done while the worker waits after this batch; whether it is over.

        The worker goes on once it is done, or once it wants something of the worker: a standstill,
        or what was counted so far, which it gets between this batch and the next.
        """
        [worker] = [local.loop for local in self.run.fleet._workers]
        before, done = worker._heartbeats.desired_state, threading.Event()

        def run() -> None:
            try:
                do()
            finally:
                done.set()

        thread = threading.Thread(target=run)
        self._threads.append(thread)
        thread.start()
        while not done.wait(0.001):
            if worker._heartbeats.desired_state != before:
                return False
        return True


def result(run: LocalRun, progress: RunProgress) -> dict[str, Any]:
    """What must be equal where two runs have learned the same."""
    return {
        "digest": run.digest(),
        "metrics": run.metrics.to_dict(),
        "examples": progress.examples,
        "rows": (progress.rows, progress.rows_admitted, progress.rows_expired),
        "quarantined": progress.quarantined,
        "event_ts_us": progress.event_ts_us,
        "dropped": progress.batches_dropped,
    }


def rows_of(run: LocalRun, table: str) -> list[TableDelta]:
    """The rows of a table, by shard."""
    leaders = run.coordinator.job.leaders.by_shard()
    return [led.instance.port.export().tables[table] for _, led in sorted(leaders.items())]  # type: ignore[attr-defined]


@contextmanager
def training_paused(run: LocalRun) -> Iterator[None]:
    """No batch between the steps of what an operator does: on a busy machine, that could be all."""
    run.target.pause("training")
    try:
        yield
    finally:
        run.target.resume("training")


def nth_checkpoint(run: LocalRun, number: int) -> Checkpoint:
    """The checkpoint of that number, from the oldest."""
    return run.target.checkpoints()[number]


def positions(run: LocalRun, shard: int = 0) -> Positions:
    """How far a shard has learned from each partition of the stream."""
    leaders = run.coordinator.job.leaders.routing_table.leaders
    leader = leaders[shard]
    assert leader is not None
    return run.fleet.connect(leader, len(leaders)).positions()


def wait_until_paused(run: LocalRun) -> None:
    """Wait until the workers stand still, as an operator who paused training wants them to."""
    members = run.coordinator.job.members
    until(
        lambda: all(worker.phase == "held" for worker in members.worker_heartbeats().values()),
        "all workers stand still",
    )


def wait_for_replicas(run: LocalRun) -> None:
    """Wait until every replica serves what the shards hold."""
    job = run.coordinator.job
    if job.lifecycle.stopped.is_set():
        leaders = [
            led.instance.port.hello().cursor for _, led in sorted(job.leaders.by_shard().items())
        ]
        epochs = [0 if at is None else at.epoch for at in leaders]
    else:
        epochs = [run.coordinator.checkpoints.seal()] * job.shard_count

    def is_current() -> bool:
        served = [
            [epoch for _, epoch in served_cursors(process.replica)]
            for process in run.fleet.replica_processes
        ]
        return all(
            len(found) == len(epochs)
            and all(at >= epoch for at, epoch in zip(found, epochs, strict=True))
            for found in served
        )

    until(is_current, f"replicas at {epochs}")


def bases_read(process: ReplicaProcess) -> int:
    """How often a replica has begun a shard anew."""
    follower = process.replication.follower
    assert follower is not None
    return follower.status().bases_read


def served_cursors(replica: Replica) -> list[tuple[int, int]]:
    """By shard, the generation and the epoch that a replica serves."""
    cursors = map(replica.cursor, range(replica.shard_count))
    return [(0, 0) if at is None else (at.generation, at.epoch) for at in cursors]
