"""The shared state of a coordinator whose processes are scripted, for tests of one component at a time."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.simulation.threads import Event
from trilith.cluster.coordinator.context import (
    CoordinatorContext,
    EpochSequence,
    Lifecycle,
    PauseBarrier,
    Publishing,
    ShardLayout,
)
from trilith.cluster.coordinator.fanout import Fanout
from trilith.cluster.coordinator.partitions.ownership import PartitionOwnership, Partitions
from trilith.cluster.coordinator.partitions.parallelism import Parallelism
from trilith.cluster.coordinator.partitions.sharing import Sharing
from trilith.cluster.coordinator.staleness import VersionClock
from trilith.cluster.coordinator.state.compatibility import CodeVersionCheck
from trilith.cluster.coordinator.state.deletions import DeletionList
from trilith.cluster.coordinator.state.leaders import LeaderRegistry, ShardLeader
from trilith.cluster.coordinator.state.members import Members
from trilith.cluster.coordinator.state.skips import SkipList
from trilith.cluster.coordinator.state.store import NoStore
from trilith.cluster.coordinator.state.stored_sample import StoredSample
from trilith.ingest.stream.source import Source
from trilith.job.tasks.task import Task
from trilith.ps.block.block import Cursor
from trilith.ps.net.routing_table import Leader
from trilith.ps.server.port import ShardServerStatus
from trilith.ps.status import ReplicaStatus
from trilith.ps.store.settings import StoreSection
from trilith.serving.heartbeat import ReplicaHeartbeat
from trilith.worker.reporting.heartbeat import WorkerHeartbeat
from trilith.worker.settings import TrainingSettings


class Instance:
    """A shard instance. Its port records all calls, and responds to hello() with `status`."""

    def __init__(self, shard, number, shards):
        self.name = self.process = f"shard-{shard}.{number}"
        role = "following" if number else "leading"
        self.status = ShardServerStatus(
            self.name, "node", 1, self.name, role, "code", shard, shards, Cursor(1, 1)
        )
        self.port = Mock()
        self.port.hello.side_effect = self.port.lead.side_effect = lambda *_, **__: self.status

    def report(self, **changes):
        self.status = replace(self.status, **changes)


class ListedSource(Source):
    def __init__(self, names, *, is_live):
        self.names, self.is_live = list(names), is_live

    def partitions(self):
        return self.names

    def read(self, *_):
        return iter(())


class Job:
    """A CoordinatorContext in which each shard has a leader. `processes` holds the ID of each live worker."""

    term, record = 1, CoordinatorContext.record
    prepare_leader = CoordinatorContext.prepare_leader
    next_version_time_us = CoordinatorContext.next_version_time_us

    def __init__(
        self, clock, *, workers=0, shards=1, standbys=0, names="pq", is_live=False, **train
    ):
        self.clock, self.shard_count, self.messages = clock, shards, []
        self.notify = self.messages.append
        self.processes = dict.fromkeys(range(workers), "first")
        self.instances = [
            [Instance(shard, number, shards) for number in range(1 + standbys)]
            for shard in range(shards)
        ]
        self.fleet = Mock(
            workers=workers,
            replicas=0,
            stops_at_checkpoints=False,
            worker_process=self.processes.get,
            instances=self.instances.__getitem__,
            down_reasons=dict,
            mover=None,
        )
        self.plan = SimpleNamespace(
            task=Task(),
            shards=(SimpleNamespace(evicts=False),),
            name="job",
            code_hash="",
            store=StoreSection("store"),
            train=TrainingSettings(batch_size=10, active_workers="all", **train),
            serve=SimpleNamespace(
                sync_interval_s=0.25,
                layer_sync_interval_s=None,
                replicas=1,
                parts=1,
            ),
            guard=None,
            active_guard=None,
        )
        self.store, self.source = NoStore(), ListedSource(names, is_live=is_live)
        self.plan.source = self.source
        self.loop = None
        self.version_clock = VersionClock(clock)
        self.leaders, self.epochs = LeaderRegistry(1, shards), EpochSequence()
        self.members, self.barrier, self.publishing = Members(clock), PauseBarrier(), Publishing()
        self.lifecycle, self.compatibility = (
            Lifecycle(self.notify),
            CodeVersionCheck("code", self.notify),
        )
        self.deletions = DeletionList(self.store, None, ())
        self.skips = SkipList(self.store)
        self.sample = StoredSample(self.store, None, clock)
        self.fanout = self.saving = Fanout()
        self.layout = ShardLayout(
            tuple(SimpleNamespace(model="ctr", shard=shard, dense=()) for shard in range(shards))
        )
        self.ownership = PartitionOwnership(
            self.fleet,
            self.members,
            Partitions(self.source, self.notify),
            self.store,
            clock,
            self.compatibility.allows_worker,
            Parallelism(self.plan.train, None),
            Sharing(self.source, self.plan.train, None),
        )
        for shard in range(shards):
            self.lead(shard)

    def lead(self, shard, number=0):
        """Put an instance into the routing table."""
        instance = self.instances[shard][number]
        self.leaders.put(
            shard, ShardLeader(Leader(shard, instance.name, 1), instance, instance.process)
        )

    def send_heartbeat(self, number=0, **fields):
        self.members.record(heartbeat(number, **fields))

    def assignment(self, worker):
        return self.ownership.assignment_for(worker, self.processes[worker])


def heartbeat(number=0, **fields):
    return replace(WorkerHeartbeat(number, "first", "node", "code", "learning"), **fields)


def replica_heartbeat(number=0, *, ready=True, **fields):
    status = ReplicaStatus("address", ready, [1], [1], 0, None, None, None)
    return replace(ReplicaHeartbeat(number, "first", "node", "code", 1, status), **fields)


def hang(*_, **__):
    Event().wait()


def virtual_duration_s(scheduler, action):
    """Run an action, and return its virtual duration for an approximate comparison."""
    began_s = scheduler.monotonic_s()
    action()
    return pytest.approx(scheduler.monotonic_s() - began_s, abs=0.15)


class Attempts:
    """A function that records when it is called, and raises `error` unless that is None."""

    def __init__(self, clock, error=None):
        self.clock, self.error, self.times_s = clock, error, []

    def __call__(self, *_, **__):
        self.times_s.append(self.clock.monotonic_s())
        if self.error is not None:
            raise self.error

    @property
    def delays_s(self):
        return [round(later - earlier, 2) for earlier, later in pairwise(self.times_s)]
