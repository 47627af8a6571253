"""Deltas rebuild every heartbeat and response exactly, whatever is lost, repeated or restarted."""

from __future__ import annotations

import pickle
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.seeds import seed_of
from trilith.base.clock import ManualClock
from trilith.base.errors import JobBusyError
from trilith.cluster.coordinator.state.members import Members
from trilith.ps.net.routing_table import Leader, RoutingTable
from trilith.worker.accounting.state import WorkerState
from trilith.worker.guard.observation import Observation, ObservedColumns, ObservedWindows
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics
from trilith.worker.reporting.deltas import apply_delta, compute_delta
from trilith.worker.reporting.heartbeat import DesiredWorkerState, WorkerHeartbeat
from trilith.worker.reporting.heartbeat_deltas import (
    DeltaReceiver,
    DeltaSender,
    DesiredDelta,
    HeartbeatDelta,
)

SPEC = MetricsSpec(
    window_s=10.0, keep_windows=8, group_by=("g",), group_capacity=3, impressions=True, shown="item"
)
COLUMNS = ObservedColumns(("user", "item"))


def over_the_wire(value: Any) -> Any:
    return pickle.loads(pickle.dumps(value))  # noqa: S301


values = st.recursive(
    st.sampled_from([None, 0, 1, True, 1.0, "a", (1, 2), b"", b"ab" * 200, b"ab" * 150 + b"c"]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from("abc"), inner),
    max_leaves=8,
)


@given(old=values, new=values)
@settings(max_examples=200)
def test_a_delta_rebuilds_the_value_with_its_types_and_order(old: Any, new: Any) -> None:
    before = repr(old)
    assert repr(apply_delta(old, over_the_wire(compute_delta(old, new)))) == repr(new)
    assert repr(old) == before


class Worker:
    """Counts random examples. Its messages pass through `send`."""

    def __init__(self, number: int, generation: int, send: Any, spec: MetricsSpec = SPEC) -> None:
        self.sender = DeltaSender(send)
        self.heartbeat = WorkerHeartbeat(
            number, f"process-{generation}", "here", "same", "learning", generation
        )
        self._metrics, self._examples = ProgressiveMetrics(spec), 0
        self._windows: dict[int, Observation] = {}

    def train(self, random: np.random.Generator, n: int) -> None:
        times_us = (self._examples + np.arange(n)) * 100_000
        self._examples += n
        self._metrics.update(
            random.random(n, np.float32),
            random.integers(0, 2, n).astype(np.float32),
            times_us,
            {"g": random.integers(0, 9, n)},
            records=np.arange(n) // 4,
            shown=random.integers(0, 500, n).astype(np.uint64),
        )
        seen = Observation.empty(COLUMNS)
        seen.values[:] = random.poisson(1, seen.values.shape)
        self._windows = dict([*self._windows.items()][-3:]) | {self._examples // 200: seen}
        positions = {f"p{self.heartbeat.worker}": self._examples}
        self.heartbeat = replace(
            self.heartbeat,
            state=WorkerState(self._metrics.to_dict(), positions=positions),
            counted=positions,
            observed=ObservedWindows(int(times_us[-1]), min(self._windows), self._windows),
        )


class Coordinator:
    """Receives deltas. sizes: of the requests and responses."""

    def __init__(self) -> None:
        self.members = Members(ManualClock())
        self.receiver = DeltaReceiver(self._respond)
        leaders = tuple(Leader(shard, f"host-{shard}:1", 1) for shard in range(64))
        self.desired = DesiredWorkerState(RoutingTable((1, 1), leaders))
        self.sizes: list[tuple[int, int]] = []

    def _respond(self, heartbeat: WorkerHeartbeat) -> DesiredWorkerState:
        self.members.record(heartbeat)
        return self.desired

    def receive(self, request: HeartbeatDelta) -> DesiredDelta:
        response = self.receiver.receive(over_the_wire(request))
        self.sizes.append((len(pickle.dumps(request)), len(pickle.dumps(response))))
        return over_the_wire(response)


def comparable_heartbeat(heartbeat: WorkerHeartbeat) -> object:
    observed = heartbeat.observed
    windows = [(number, seen.values.tobytes()) for number, seen in observed.windows.items()]
    return replace(heartbeat, observed=replace(observed, windows=windows))


@pytest.mark.parametrize("run", range(2))
def test_metrics_merged_from_deltas_match_full_heartbeats_under_any_faults(run: int) -> None:
    seed = seed_of(run)
    print("seed", seed)
    random = np.random.default_rng(seed)
    # The reference gets the same heartbeats whole.
    coordinator, reference = Coordinator(), Members(ManualClock())
    delayed: list[tuple[HeartbeatDelta, WorkerHeartbeat]] = []
    is_reliable = False

    def deliver(request: HeartbeatDelta, whole: WorkerHeartbeat) -> DesiredDelta:
        response = coordinator.receive(request)
        if response.is_accepted:
            reference.record(whole)
            assert comparable_heartbeat(
                coordinator.members.last_heartbeat(whole.worker)
            ) == comparable_heartbeat(whole)
        return response

    def send(request: HeartbeatDelta) -> DesiredDelta:
        message = request, workers[request.worker].heartbeat
        fate = "delivered" if is_reliable else random.choice(["lost", "unanswered", "repeated"])
        if fate in ("lost", "repeated"):
            delayed.append(message)
        response = None if fate == "lost" else deliver(*message)
        if response is None or fate == "unanswered":
            raise JobBusyError("no response")
        return response

    workers = [Worker(number, number + 1, send) for number in range(3)]
    for step in range(120):
        number, event = int(random.integers(3)), random.random()
        if event < 0.04:
            coordinator, reference = Coordinator(), Members(ManualClock())
        elif event < 0.08:
            workers[number] = Worker(number, step + 10, send)
        elif event < 0.2:
            table = RoutingTable((1, step), (None,) * int(random.integers(1, 4)))
            coordinator.desired = DesiredWorkerState(table, barrier=step)
        elif event < 0.4 and delayed:
            deliver(*delayed.pop(random.integers(len(delayed))))
        worker, is_reliable = workers[number], random.random() < 0.5
        if worker.heartbeat.state is None or random.random() < 0.7:
            worker.train(random, int(random.integers(1, 150)))
        if not is_reliable:
            with suppress(JobBusyError):
                assert worker.sender.worker_heartbeat(worker.heartbeat) == coordinator.desired
            continue
        # One heartbeat that gets through repairs everything.
        assert worker.sender.worker_heartbeat(worker.heartbeat) == coordinator.desired
        assert comparable_heartbeat(
            coordinator.members.last_heartbeat(number)
        ) == comparable_heartbeat(worker.heartbeat)
        assert coordinator.members.merged_state().encode() == reference.merged_state().encode()
        assert coordinator.members.metrics_positions == reference.metrics_positions


def test_only_changes_are_sent_also_after_a_lost_response() -> None:
    coordinator, random = Coordinator(), np.random.default_rng(1)

    def send(request: HeartbeatDelta) -> DesiredDelta:
        response = coordinator.receive(request)
        if len(coordinator.sizes) == 1:
            raise JobBusyError("no response")
        return response

    worker = Worker(0, 1, send, replace(SPEC, keep_windows=1_000))
    worker.train(random, 50_000)
    with pytest.raises(JobBusyError):
        worker.sender.worker_heartbeat(worker.heartbeat)
    state = coordinator.members.merged_state()
    worker.sender.worker_heartbeat(replace(worker.heartbeat, examples_per_s=5.0))
    assert coordinator.members.merged_state() is state
    worker.train(random, 20)
    worker.sender.worker_heartbeat(worker.heartbeat)
    whole, idle, trained = coordinator.sizes
    assert idle[0] < 200 < 50_000 < whole[0]
    assert trained[0] < whole[0] / 4
    assert trained[1] < 100 < 1_000 < whole[1]


def test_a_busy_coordinator_responds_once_and_the_worker_raises() -> None:
    calls = []

    def respond(heartbeat: WorkerHeartbeat) -> DesiredWorkerState:
        calls.append(heartbeat)
        raise JobBusyError("it is starting")

    receiver = DeltaReceiver(respond)
    worker = Worker(0, 1, lambda request: over_the_wire(receiver.receive(request)))
    with pytest.raises(JobBusyError, match=r"^it is starting$"):
        worker.sender.worker_heartbeat(worker.heartbeat)
    assert calls == [worker.heartbeat]
