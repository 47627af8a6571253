"""Replica processes within this one, and the coordinator that they report to."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np

from tests.conditions import until
from tests.serving.learning import EVERY, make_specs
from tests.serving.world import CONTEXT, SPEC, TABLE, TWO, make_model
from trilith.base.clock import SystemClock
from trilith.ps.client import RoutingClient
from trilith.serving.config import ServingConfig
from trilith.serving.errors import PredictError
from trilith.serving.heartbeat import DesiredReplicaState
from trilith.serving.replica_process import ReplicaProcess

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from tests.ps.net.leaders import Leaders
    from trilith.ps.shard.spec import ShardSpec
    from trilith.serving.client import PredictClient
    from trilith.serving.heartbeat import ReplicaHeartbeat
    from trilith.serving.server.impressions import ImpressionSink


class FakeCoordinator:
    """Answers heartbeats with `desired`, or raises `error`."""

    def __init__(self, leaders: Leaders) -> None:
        self.desired = DesiredReplicaState(leaders.routing_table)
        self.error: Exception | None = None
        self.heartbeats: list[ReplicaHeartbeat] = []

    def replica_heartbeat(self, heartbeat: ReplicaHeartbeat) -> DesiredReplicaState:
        self.heartbeats.append(heartbeat)
        if self.error is not None:
            raise self.error
        return self.desired


def make_process(
    leaders: Leaders,
    coordinator: FakeCoordinator,
    config: ServingConfig | None = None,
    *,
    number: int = 0,
    node_ip: str | None = None,
    impressions: ImpressionSink | None = None,
    specs: Callable[[int], list[ShardSpec]] = make_specs,
    checkpoints=None,
    **options,
) -> ReplicaProcess:
    return ReplicaProcess(
        number,
        shards=2,
        specs=specs,
        features=SPEC,
        make_model=make_model,
        config=config or ServingConfig(),
        coordination=coordinator,
        connect=leaders.connect,
        store=leaders.location,
        clock=SystemClock(),
        fingerprint="f",
        node="here",
        node_ip=node_ip,
        beat_s=0.02,
        notice_s=0.2,
        impressions=impressions,
        checkpoints=checkpoints,
        **options,
    )


@contextmanager
def running(
    leaders: Leaders, coordinator: FakeCoordinator, config: ServingConfig | None = None
) -> Iterator[ReplicaProcess]:
    process = make_process(leaders, coordinator, config)
    process.start()
    try:
        yield process
    finally:
        assert process.stop()


def wait_for(process: ReplicaProcess, leaders: Leaders) -> None:
    wanted = [tuple(cursor) for cursor in leaders.cursors()]
    until(
        lambda: [(s.epoch, s.generation) for s in process.replica.version().shards] == wanted,
        f"{wanted}, at {process.replica.version()}, {process.replication.fault}",
    )
    until(lambda: process.replica.ready, "it is ready")


def assert_equal(process: ReplicaProcess, leaders: Leaders) -> None:
    client = RoutingClient(leaders.shards)
    weights = process.replica.read({TABLE: EVERY})
    np.testing.assert_array_equal(weights.rows[TABLE], client.pull({TABLE: EVERY})[TABLE])
    for name, wanted in client.pull_dense().items():
        np.testing.assert_array_equal(weights.dense[name], wanted)


def is_responding(client: PredictClient) -> bool:
    try:
        client.predict(CONTEXT, TWO)
    except PredictError:
        return False
    return True
