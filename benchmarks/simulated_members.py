"""Simulated workers, shards and replicas that keep a real coordinator on Ray as busy as a large job would.

They use the product's heartbeat thread, metrics and shard servers, but train no model. Every partition advances with
the wall clock, so workers and shards agree on positions without exchanging batches.
"""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from typing import TYPE_CHECKING, Any, NoReturn

import numpy as np
import ray
from ray.exceptions import RayError

from trilith.base.clock import SystemClock
from trilith.base.errors import PsError
from trilith.base.fingerprint import code_fingerprint
from trilith.cluster.coordinator.pace import heartbeat_interval_s, replica_heartbeat_interval_s
from trilith.cluster.fleet.ray import slots, watch
from trilith.cluster.fleet.ray.actors import find_coordinator
from trilith.cluster.fleet.ray.coordination import ActorCoordination
from trilith.cluster.fleet.ray.coordinator import CoordinatorActor
from trilith.ps.messages import Push
from trilith.ps.server.shard_server import ShardServer
from trilith.ps.status import ReplicaStatus
from trilith.ps.store.opening import open_location
from trilith.ps.stream import Span
from trilith.serving.heartbeat import ReplicaCounts, ReplicaHeartbeat
from trilith.serving.replica_process import BEAT_S as REPLICA_BEAT_S
from trilith.serving.server.request_counts import LATENCY_BUCKETS_S, RequestCounts
from trilith.serving.server.served_models import ModelsReport, ModelStatus
from trilith.worker.accounting.state import WorkerState, read_worker_state
from trilith.worker.actor import WorkerHello
from trilith.worker.guard.observation import Observation, ObservedColumns, ObservedWindows
from trilith.worker.loop import STATE_EVERY_S
from trilith.worker.metrics.heads import new_metrics
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.reporting.heartbeat_thread import HeartbeatThread, WorkerIdentity

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.job.plan import Plan

# For each partition; 256 of them make 2 M events/s.
EVENTS_PER_S = 8_000
_HOUR_US = 3_600_000_000
# Event time at the start, a minute before a window of the metrics and of the guard closes.
_BEGIN_US = 490_000 * _HOUR_US - 60_000_000
_ITEMS, _SLATE = 6_000, 10
# The number of windows that worker.guard.observer keeps.
_GUARD_WINDOWS = 64
# Workers share so many streams of metrics, to save the simulation's CPU. The coordinator gets a copy from each worker.
_STREAMS = 4
_JOIN_S = 10.0
# A withdrawal must reach every replica within this time.
_REPORTING_S = 2.0
_STARTED_PER_POLL = 2
_PUSH_S, _POLL_S = 0.5, 0.1


def position(began_s: float) -> int:
    """Return the offset that every partition has reached by now."""
    return int((time.time() - began_s) * EVENTS_PER_S)


def event_ts_us(offset: int) -> int:
    """Return the event time of an offset."""
    return _BEGIN_US + offset * 1_000_000 // EVENTS_PER_S


class MetricsStream:
    """The metrics and guard observations of a worker that has run for weeks: all the windows that it keeps are filled."""

    def __init__(self, plan: Plan, seed: int) -> None:
        assert plan.guard is not None  # noqa: S101  # the default
        spec = plan.train.metrics
        self._random = np.random.default_rng(seed)
        self._metrics = new_metrics(spec)
        self._columns = ObservedColumns.from_layout(plan.examples.features.layout, spec)
        self._window_us = round(plan.guard.window_s * 1e6)
        self._offset = 0
        hours = np.repeat(np.arange(-spec.keep_windows, 0), 20 * _SLATE)
        self._count(_BEGIN_US + hours * _HOUR_US)
        self._count(np.full(200_000, _BEGIN_US))
        last = _BEGIN_US // self._window_us
        self._windows = {last - n: self._observation(20_000) for n in range(_GUARD_WINDOWS)[::-1]}
        self.advance(_SLATE)

    def advance(self, offset: int) -> None:
        """Count the events up to an offset."""
        events, now_us = (offset - self._offset) // _SLATE * _SLATE, event_ts_us(offset)
        if events <= 0:
            return
        self._offset += events
        self._count(np.full(events, now_us))
        number, new = now_us // self._window_us, self._observation(1_000)
        windows = self._windows
        windows[number] = windows[number].merged_with(new) if number in windows else new
        self._windows = dict(list(windows.items())[-_GUARD_WINDOWS:])
        self.metrics = self._metrics.to_dict()
        self.observed = ObservedWindows(now_us, min(self._windows), dict(self._windows))

    def _count(self, times_us: np.ndarray) -> None:
        random, n = self._random, len(times_us)
        scores = (1 / (1 + np.exp(-random.normal(-2.5, 1.2, n)))).astype(np.float32)
        labels = (random.random(n) < scores).astype(np.float32)
        items = (random.random(n) ** 3 * _ITEMS).astype(np.uint64)
        self._metrics.update(scores, labels, times_us, records=np.arange(n) // _SLATE, shown=items)

    def _observation(self, examples: int) -> Observation:
        found = Observation.empty(self._columns)
        found.sums[:3] = examples, 0, examples
        found.labels[:, :2] = examples, 0.1 * examples
        found.scores[:] = np.array([1.0, 0.1, 0.1, 0.1, 0.02, 0.02, 0.3, 0.4]) * examples
        found.values[:] = self._random.poisson(examples / 130, found.values.shape)
        return found


class _PatientCoordination(ActorCoordination):
    """Never replaces the coordinator: an overloaded one is to be measured too."""

    def _handle_heartbeat_timeout(self, *_: object, **__: object) -> None:
        pass


class SimulatedWorker:
    """Reports as worker.loop.WorkerLoop does, through the product's heartbeat thread."""

    def __init__(self, plan: Plan, number: int, stream: MetricsStream, began_s: float) -> None:
        clock = SystemClock()
        self._stream, self._began_s, self._every_s = stream, began_s, STATE_EVERY_S
        self._stages = StageTimer(clock)
        self.heartbeats = HeartbeatThread(
            _identity(number),
            _PatientCoordination(plan.name, clock, plan.cluster.hang_timeout_s),
            clock,
            self._stages,
            heartbeat_interval_s(plan.cluster.workers),
        )
        self._generation: int | None = None
        self._own: Sequence[str] = ()
        self._responded, self._kept_s = 0, 0.0

    @property
    def has_partition(self) -> bool:
        return bool(self._own)

    def step(self, partitions: Sequence[str], *, trains: bool) -> None:
        """Obey the latest response. If the worker trains, update its state when that is due or requested."""
        heartbeats = self.heartbeats
        seen, desired = heartbeats.received, heartbeats.desired_state
        if desired is None or desired.assignment is None:
            return
        if desired.assignment.generation != self._generation:
            self._generation, self._own = (
                desired.assignment.generation,
                desired.assignment.partitions,
            )
            heartbeats.set_assignment(desired.assignment, None)
            heartbeats.set_phase(seen, "learning")
        is_requested = desired.state_request != self._responded
        if trains and (is_requested or time.monotonic() - self._kept_s >= self._every_s):
            self._kept_s, offset = time.monotonic(), position(self._began_s)
            # A worker that has resumed from a checkpoint knows a position in every partition.
            positions = dict.fromkeys(partitions, 1) | dict.fromkeys(self._own, offset)
            now_us = event_ts_us(offset)
            state = WorkerState(
                self._stream.metrics, positions=positions, examples=offset, event_ts_us=now_us
            )
            self._stages.add("compute", self._every_s)
            self._stages.record_progress()
            heartbeats.set_progress(offset, now_us)
            heartbeats.set_reported_state(state, dict(positions), self._stream.observed)
        if is_requested:
            self._responded = desired.state_request
            heartbeats.ack_state_request(desired.state_request)


def run_workers(plan: Plan, began_s: float, stop: threading.Event) -> None:
    """Send the heartbeats of all workers and replicas of a plan until stop is set."""
    streams = [MetricsStream(plan, seed) for seed in range(_STREAMS)]
    partitions = plan.source.partitions()
    workers = [
        SimulatedWorker(plan, number, streams[number % _STREAMS], began_s)
        for number in range(plan.cluster.workers)
    ]
    with ExitStack() as stack:
        replicas = threading.Thread(target=_run_replicas, args=(plan, stop), daemon=True)
        replicas.start()
        stack.callback(replicas.join, _JOIN_S)
        for worker in workers:
            stack.enter_context(worker.heartbeats)
            time.sleep(
                heartbeat_interval_s(len(workers)) / len(workers)
            )  # Real workers do not start at the same instant.
        advanced_s, training = 0.0, 0
        while not stop.wait(_POLL_S):
            if time.monotonic() - advanced_s >= _PUSH_S:
                advanced_s = time.monotonic()
                for stream in streams:
                    stream.advance(position(began_s))
            # The first state of a worker travels whole. One process cannot send them all at once.
            if all(worker.has_partition for worker in workers):
                training += _STARTED_PER_POLL
            for number, worker in enumerate(workers):
                worker.step(partitions, trains=number < training)


def _run_replicas(plan: Plan, stop: threading.Event) -> None:
    """Send the replicas' heartbeats in turn. A thread for each would cost more CPU than the coordinator does."""
    coordinator = find_coordinator(plan.name, 0)
    assert coordinator is not None  # noqa: S101  # the job is running
    count = plan.serve.replicas
    heartbeats = [_replica(plan, number) for number in range(count)]
    gap_s = (replica_heartbeat_interval_s(count) or REPLICA_BEAT_S) / count

    responses: dict[int, Any] = {}
    due_s = time.monotonic()
    for heartbeat in cycle(heartbeats):
        due_s += gap_s
        if stop.wait(max(due_s - time.monotonic(), 0.0)):
            return
        # Like a real replica, each has at most one heartbeat in flight.
        if heartbeat.replica in responses:
            with suppress(RayError):
                ray.get(responses[heartbeat.replica], timeout=_JOIN_S)
        responses[heartbeat.replica] = coordinator.replica_heartbeat.remote(heartbeat, 0)


def _identity(number: int) -> WorkerIdentity:
    return WorkerIdentity(number, f"{number:032x}", "simulated", code_fingerprint())


def _replica(plan: Plan, number: int) -> ReplicaHeartbeat:
    shards = len(plan.shards)
    status = ReplicaStatus("127.0.0.1:0", True, [1] * shards, [1] * shards, 0, 1.0, 1.0, None, 1.0)
    model = ModelStatus(plan.name, True, 1.0, _BEGIN_US, 0, 0, epochs=(1,) * shards)
    requests = RequestCounts({"OK": 1_000}, (50,) * (len(LATENCY_BUCKETS_S) + 1), 1.0)
    return ReplicaHeartbeat(
        number,
        f"replica-{number}",
        "simulated",
        code_fingerprint(),
        shards,
        status,
        models=ModelsReport(models=(model,)),
        counts=ReplicaCounts(requests, 1_000, dict.fromkeys(range(shards), 1.0)),
    )


class Crowd:
    """One async Ray actor that answers the coordinator's calls to all shard servers, workers and replicas."""

    def __init__(self, job: Any, began_s: float) -> None:
        self._plan = plan = job.plan()
        self._began_s = began_s
        self._threads = ThreadPoolExecutor(8)
        self._servers = {
            f"shard-{shard}.{instance}": ShardServer(
                f"shard-{shard}.{instance}",
                open_store=partial(open_location, plan.store.url),
                connect=_no_connection,
                clock=SystemClock(),
                prepare=lambda _: None,
            )
            for shard in range(len(plan.shards))
            for instance in range(1 + plan.cluster.standbys)
        }
        threading.Thread(target=self._push, daemon=True).start()

    async def call(self, member: str, method: str, *args: Any, **named: Any) -> Any:
        """Answer a call to one member."""
        if method == "stay":
            await asyncio.Event().wait()
        kind, _, number = member.partition("-")
        if kind == "worker":
            return WorkerHello(_identity(int(number)), 0, is_running=True)
        if kind == "replica":
            return _replica(self._plan, int(number))
        do = partial(getattr(self._servers[member], method), *args, **named)
        return await asyncio.get_running_loop().run_in_executor(self._threads, do)

    def _push(self) -> None:
        """Advance every partition in every shard."""
        partitions = self._plan.source.partitions()
        reached = dict.fromkeys(self._servers, 0)
        while True:
            time.sleep(_PUSH_S)
            offset, pushes = position(self._began_s), dict[int, Push]()
            for instance, server in self._servers.items():
                begin = reached[instance]
                if begin not in pushes:
                    spans = tuple(Span(name, begin, offset) for name in sorted(partitions))
                    examples = (offset - begin) * self._plan.cluster.workers
                    pushes[begin] = Push(spans, event_ts_us(offset), examples=examples)
                with suppress(PsError):  # It does not lead yet.
                    server.push(pushes[begin])
                    reached[instance] = offset


def _no_connection(*_: object) -> NoReturn:
    raise NotImplementedError("simulated shards have no standbys")


@dataclass(frozen=True, slots=True)
class _CrowdHandle:
    """Looks like the actor handle of one member, or one of its methods, and calls the crowd."""

    crowd: Any
    member: str
    method: str = ""

    def __getattr__(self, method: str) -> _CrowdHandle:
        return _CrowdHandle(self.crowd, self.member, method)

    def options(self, **_: object) -> _CrowdHandle:
        return self

    def remote(self, *args: Any, **named: Any) -> Any:
        return self.crowd.call.remote(self.member, self.method, *args, **named)


class MeasuredCoordinator(CoordinatorActor):
    """The product's coordinator actor. It finds its members in the crowd instead of starting an actor for each."""

    def __init__(self, crowd: Any, *args: Any) -> None:
        def find(name: str, *_: object, **__: object) -> _CrowdHandle:
            return _CrowdHandle(crowd, name.partition(".")[2])

        setattr(slots, "make_member_actor", find)  # noqa: B010
        setattr(watch, "actor_process", lambda _: None)  # noqa: B010
        super().__init__(*args)

    def usage(self) -> dict[str, float]:
        """Return the CPU seconds of this process, all threads included, and counters of the work done."""
        coordinator = self._require_running_job().coordinator
        job = coordinator.job
        state = None if job.store.newest is None else read_worker_state(job.store.newest)
        return {
            "cpu_s": time.process_time(),
            "at_s": time.monotonic(),
            "generation": job.store.generation,
            "epochs": coordinator.checkpoints.seals,
            "checkpoints": job.store.require_store("counting").status().checkpoints,
            "workers": len(
                set(job.ownership.partition_owners().values())
                & {
                    number
                    for number, worker in job.members.worker_heartbeats().items()
                    if worker.state
                }
            ),
            "replicas": len(job.members.replica_heartbeats(_REPORTING_S)),
            "examples": 0 if state is None else state.examples,
        }
