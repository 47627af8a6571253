"""Run a job's real workers and shard servers as forks that talk over loopback, and collect their traces."""

from __future__ import annotations

import gc
import multiprocessing
import os
import secrets
import threading
import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import count
from multiprocessing.connection import wait
from typing import TYPE_CHECKING, Any, NoReturn

import pyarrow as pa

from benchmarks.scaling.hooks import grow_batches, hook_shard, hook_worker
from benchmarks.scaling.recorder import Recorder, merge_recordings
from benchmarks.scaling.replay import TraceError
from benchmarks.scaling.wrapping import TIMEOUT_S
from trilith.base.clock import SystemClock
from trilith.base.system import libc_function
from trilith.cluster.fleet.job_processes import make_worker
from trilith.ps.net.data_server import ShardDataServer
from trilith.ps.net.remote import RemoteShard
from trilith.ps.net.routing_table import Leader, RoutingTable
from trilith.ps.server.shard_server import ShardServer
from trilith.worker.reporting.heartbeat import Assignment, DesiredWorkerState

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from multiprocessing.connection import Connection

    from benchmarks.scaling.recorder import Recording
    from trilith.job.plan import Plan
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.worker.reporting.heartbeat import WorkerHeartbeat

# Page faults make the first batches of a fork several times slower.
_WARM_UP_BATCHES = 2
# A worker touches this many blocks of memory beforehand, for the batches that it reads ahead.
_WARM_BLOCKS, _BLOCK_BYTES = 16, 4 << 20
# The number of glibc's mallopt parameter.
_M_ARENA_MAX = -8


def use_one_heap() -> None:
    """Make all later threads share a heap, so that a run's threads reuse the pages that its warm-up has touched."""
    if mallopt := libc_function("mallopt"):
        mallopt(_M_ARENA_MAX, 1)


@dataclass(frozen=True)
class Run:
    """Training from a checkpoint to the end of the log. See grow_batches() and Recorder for the last two fields."""

    plan: Plan
    store: Location
    manifest: Manifest
    added_age: int
    slowdown: float | None
    token: str = field(default_factory=secrets.token_hex, init=False)

    def record(self, assignments: Sequence[Assignment]) -> Recording:
        """Return the recording of all processes. Raises TraceError."""
        with ExitStack() as stack:
            workers = [_fork(stack, self._work, number) for number in range(len(assignments))]
            with ExitStack() as warm_up:
                shards, routing = self._start_shards(warm_up, None)
                for number, given in enumerate(assignments):
                    alone = Assignment(given.generation + number, given.partitions, {})
                    workers[number].send(DesiredWorkerState(routing, alone))
                    _gather([workers[number]], watched=shards)
            shards, routing = self._start_shards(stack, self.slowdown)
            began_s = time.monotonic()
            for worker, given in zip(workers, assignments, strict=True):
                # Heartbeats are measured on their own, so only urgent ones are sent.
                worker.send(DesiredWorkerState(routing, given, beat_s=TIMEOUT_S))
            _gather(workers, watched=shards)

            for process in (*workers, *shards):
                process.send("finish")
            recording = merge_recordings(_gather([*workers, *shards]))
        return recording._replace(began_s=began_s)

    def _start_shards(
        self, stack: ExitStack, slowdown: float | None
    ) -> tuple[list[Connection], RoutingTable]:
        shards = [_fork(stack, self._serve, spec.shard, slowdown) for spec in self.plan.shards]
        return shards, RoutingTable((1, 1), tuple(_gather(shards)))

    def _serve(self, parent: Connection, shard: int, slowdown: float | None) -> None:
        specs, at = self.plan.shards, self.manifest.at
        server = ShardServer(
            "scaling", open_store=lambda: self.store, connect=_no_standbys, clock=SystemClock()
        )
        server.restore(1, specs[shard], len(specs), self.manifest)
        server.lead(1, at.generation + 1, epoch=at.epoch)
        recorder = Recorder(f"shard {shard}", slowdown)
        hook_shard(recorder)
        with ShardDataServer(server, token=self.token) as service:
            parent.send(Leader(shard, service.address, at.generation + 1))
            _hand_in(parent, recorder)

    def _work(self, parent: Connection, number: int) -> None:
        """Warm up on shards that are then discarded, and record the run."""
        grow_batches(self.added_age)
        self._train(number, _FixedCoordination(_gather([parent])[0]), _WARM_UP_BATCHES)
        gc.collect()  # so that the run reuses that worker's memory
        blocks = [b"x" * _BLOCK_BYTES for _ in range(_WARM_BLOCKS)]
        blocks.clear()

        recorder = Recorder(f"worker {number}", self.slowdown)
        hook_worker(recorder)
        parent.send("ready")

        def on_finished() -> None:
            parent.send("finished")
            _hand_in(parent, recorder)

        self._train(number, _FixedCoordination(_gather([parent])[0], on_finished), None)

    def _train(self, number: int, coordination: _FixedCoordination, batches: int | None) -> None:
        def on_batch(*_: object) -> None:
            if next(trained) == batches:
                coordination.ended.set()

        trained = count(1)
        clock = SystemClock()
        worker = make_worker(
            self.plan,
            number,
            workers=self.plan.cluster.workers,
            staleness=self.plan.cluster.staleness,
            connect=lambda to, shards: RemoteShard(
                to.address, to.shard, shards, token=self.token, clock=clock, deadline_s=TIMEOUT_S
            ),
            coordination=coordination,
            clock=clock,
            node="here",
            on_batch=on_batch,
        )
        worker.run(coordination.ended)
        if coordination.error is not None:
            raise coordination.error


class _FixedCoordination:
    """Stands in for the coordinator, and stops a worker at the end of its assignment.

    on_finished: Called before that stop, while the worker's connections are open.
    """

    def __init__(
        self, desired: DesiredWorkerState, on_finished: Callable[[], None] = lambda: None
    ) -> None:
        self._desired = desired
        self._on_finished = on_finished
        self.ended = threading.Event()
        self.error: Exception | None = None

    def worker_heartbeat(self, heartbeat: WorkerHeartbeat) -> DesiredWorkerState:
        if heartbeat.suspects:
            self.error = TraceError(f"shards {heartbeat.suspects} do not respond")
        self.error = self.error or heartbeat.error
        if heartbeat.phase == "finished":
            self._on_finished()
        if self.error or heartbeat.phase == "finished":
            self.ended.set()
        return self._desired


def _hand_in(parent: Connection, recorder: Recorder) -> None:
    """Send the recording once the parent requests it, and then stay idle until the parent ends this process."""
    _gather([parent])
    parent.send(recorder.finish())
    parent.poll(TIMEOUT_S)


def _no_standbys(*_: object) -> NoReturn:
    raise NotImplementedError("these shards have no standbys")


def _fork(stack: ExitStack, target: Callable[..., None], *args: object) -> Connection:
    """Start a process that ends with the stack, and return a pipe. `target` gets the pipe's other end first."""

    def main() -> None:
        gc.freeze()  # a collection would copy all of the parent's objects
        # Unlike a long run, a short one would spend much of its time on the fresh pages of Arrow's own pool.
        pa.set_memory_pool(pa.system_memory_pool())
        # A process with its own core would not lose its caches whenever another one wakes up.
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        target(child_end, *args)

    parent_end, child_end = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(target=main)
    with child_end:
        process.start()
    stack.callback(process.join)
    stack.callback(process.kill)
    return stack.enter_context(parent_end)


def _gather(pipes: Sequence[Connection], watched: Sequence[Connection] = ()) -> list[Any]:
    """Return a message from each pipe. Raises TraceError as soon as any process has failed."""
    messages: dict[Connection, Any] = {}
    while pending := [pipe for pipe in pipes if pipe not in messages]:
        ready: list[Any] = wait([*pending, *watched], TIMEOUT_S)
        if not ready:
            raise TraceError(f"the run did not finish within {TIMEOUT_S} s; use a shorter log")
        try:
            messages[ready[0]] = ready[0].recv()
        except EOFError, ConnectionError:
            raise TraceError("a worker or a shard failed; see its error above") from None
    return [messages[pipe] for pipe in pipes]
