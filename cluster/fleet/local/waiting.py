"""A process that waits for its turn to learn: it serves the checkpoints of the one that has the store's lease meanwhile.

Its servers stay as they are when it takes the lease; only their weights come from its own shards then (docs/adr/0064).
"""

from __future__ import annotations

import socket
from contextlib import ExitStack
from dataclasses import replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Self, TypeVar

from trilith.base.errors import (
    CorruptFileError,
    FileMissingError,
    NoCheckpointError,
    NoStoreError,
    PsError,
    ShardUnavailableError,
    SpecError,
    StoreInUseError,
    StoreUnavailableError,
)
from trilith.cluster.admin.errors import AdminStartError
from trilith.cluster.errors import RunError
from trilith.cluster.fleet.job_processes import make_replica, stop_together
from trilith.ingest.events_service.relay import EventsRelay
from trilith.job.checkpoint_model import load_checkpoint
from trilith.job.errors import ClusterError
from trilith.job.plan import Learned
from trilith.model.errors import ModelError
from trilith.ps.net.feed_store import StoredBlocks
from trilith.ps.routing_table import RoutingTable
from trilith.ps.store.catalog import Catalog
from trilith.ps.store.lease import current_holder
from trilith.ps.store.names import LAST_GOOD
from trilith.ps.store.opening import open_location
from trilith.ps.store.serving_record import read_serving_record
from trilith.ps.store.snapshots import is_held
from trilith.serving.errors import ServerStartError
from trilith.serving.heartbeat import DesiredReplicaState
from trilith.serving.replica.evidence import keeps_evidence
from trilith.serving.replica.store_replication import StoreReplication
from trilith.serving.server.served_models import ServedModels

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.job_processes import AppendRecords
    from trilith.job.plan import Plan
    from trilith.ps.net.feed import Connect
    from trilith.ps.net.feed_source import BlockSource
    from trilith.ps.routing_table import Leader
    from trilith.ps.store.manifest import Manifest
    from trilith.serving.heartbeat import Coordination, ReplicaHeartbeat
    from trilith.serving.replica_process import ReplicaProcess
    from trilith.serving.server.served_models import FollowedModel

_Run = TypeVar("_Run")

# Between two looks at the lease, and at the checkpoints.
_LEASE_S, _CHECKPOINT_S = 0.2, 1.0
# The process before gives its ports up a moment after its lease.
_PORTS_S = 15.0
_NO_LEADERS = RoutingTable((0, 0), ())


class WaitingProcess:
    """The replicas of a job in this process, from before it learns. One thread's, but for heartbeats.

    replicas: none until the store has a checkpoint.
    """

    def __init__(
        self,
        plan: Plan,
        clock: Clock,
        say: Callable[[str], None],
    ) -> None:
        """Raises NoStoreError, SpecError, StoreError."""
        if plan.store is None:
            raise NoStoreError("waiting for another process")
        if plan.serve.parts > 1:
            raise SpecError(
                "serve.parts is more than 1, and a process that waits holds all rows; leave one of the two out"
            )
        self.replicas: list[ReplicaProcess] = []
        self._plan = plan
        self._clock = clock
        self._say = say
        self._location = open_location(plan.store.url)
        self._stack = ExitStack()
        self._followers: list[StoreReplication] = []
        self._is_held = False
        self._models = ServedModels(0, plan.name)
        self._told: dict[str, str] = {}
        self._fleet: tuple[Coordination, Connect] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        stop_together(self.replicas)
        self._stack.close()

    def wait(
        self, take: Callable[[], _Run], stop: threading.Event, on_serving: Callable[[], None]
    ) -> _Run | None:
        """Serve until the lease is free, and return what take() makes of it; None: stop was set first.

        on_serving: called once its servers listen. Raises what take() does but for StoreInUseError, IncompatibleModelError,
        ServerStartError.
        """
        look_s, free_since_s = 0.0, None
        while not stop.is_set():
            now_s = self._clock.monotonic_s()
            if now_s >= look_s:
                look_s = now_s + _CHECKPOINT_S
                self._look(stop, on_serving)
            try:
                holder = current_holder(self._location, self._clock.now_us())
                if holder is None and not stop.is_set():
                    free_since_s = free_since_s or now_s
                    return take()
                free_since_s = None
                if holder is not None:
                    self._tell("lease", f"{holder} learns; this process waits for its turn")
            except StoreInUseError:
                free_since_s = None  # another one that waits was faster
            except (AdminStartError, ServerStartError):
                if free_since_s is None or now_s - free_since_s > _PORTS_S:
                    raise
            except StoreUnavailableError as error:
                if not self.replicas:
                    raise
                self._tell("lease", f"{error}; serving what was read until then")
            stop.wait(_LEASE_S)
        return None

    def hand_over(
        self, plan: Plan, coordination: Coordination, connect: Connect
    ) -> list[ReplicaProcess]:
        """The replicas, which now follow the shards of this process. plan: the coordinator's. Raises RunError."""
        if plan.shards[0].model != self._plan.shards[0].model:
            raise RunError(
                "the features of the store's model have changed while this process waited; start it again"
            )
        self._fleet = coordination, connect
        for replica in self.replicas:
            replica.nudge()
        return list(self.replicas)

    def replica_heartbeat(self, heartbeat: ReplicaHeartbeat) -> DesiredReplicaState:
        if self._fleet is not None:
            return self._fleet[0].replica_heartbeat(heartbeat)
        models = self._models
        is_known = models.version == heartbeat.models.version
        return DesiredReplicaState(_NO_LEADERS, models=None if is_known else models)

    def _connect(self, leader: Leader, shards: int) -> BlockSource:
        if self._fleet is None:
            raise ShardUnavailableError(leader.address, "this process does not learn yet")
        return self._fleet[1](leader, shards)

    def _look(self, stop: threading.Event, on_serving: Callable[[], None]) -> None:
        """Serve what the job's own servers do, as far as the store tells."""
        if not self.replicas:
            newest = Catalog(self._location).newest_whole()
            if newest is not None and newest.holds_all_shards and self._begin(newest, stop):
                on_serving()
            return
        try:
            self._read_models()
            if not self._heeds_hold():
                for follower in self._followers:
                    follower.catch_up()
        except PsError as error:
            self._tell("weights", f"the weights stay as they are: {_why_stale(error)}")

    def _heeds_hold(self) -> bool:
        """Serve the last good checkpoint from when the guard holds publishing; whether it does."""
        holds = is_held(self._location)
        if holds and not self._is_held:
            self._load(Catalog(self._location).named(LAST_GOOD))
        self._is_held = holds
        for replica in self.replicas:
            replica.replica.is_held = holds
        return holds

    def _begin(self, newest: Manifest, stop: threading.Event) -> bool:
        """Make the replicas, and have them listen once they can answer; False: the checkpoint is damaged."""
        plan = self._plan = self._plan.fitted(Learned(newest.description))
        self._read_models()
        for number in range(plan.serve.replicas):
            self._add_replica(number)
        try:
            if not self._heeds_hold():
                self._load(newest)
        except (CorruptFileError, FileMissingError) as error:
            # Whoever has the lease makes another one, or goes on from an older one.
            self._tell("weights", f"{error}; nothing is served until there is another checkpoint")
            stop_together(self.replicas)
            del self.replicas[:], self._followers[:]
            return False
        # Nobody is answered by the job's own model where another one was promoted.
        while any(map(self._awaits_live, self.replicas)) and not stop.wait(_LEASE_S / 4):
            pass
        for replica in self.replicas:
            replica.listen()
        return True

    def _add_replica(self, number: int) -> None:
        specs = self._plan.shards
        replica = make_replica(
            self._plan,
            number,
            connect=self._connect,
            coordination=self,
            store=None,
            checkpoints=self._location,
            clock=self._clock,
            node=socket.gethostname(),
            notice_s=0.0,
            impressions=self._impressions,
        )
        self.replicas.append(replica)
        replica.start_unheard()
        stored = StoredBlocks(
            self._location,
            model=specs[0].model,
            clock=self._clock,
            with_state=keeps_evidence(specs),
        )
        self._followers.append(StoreReplication(replica.replica, stored))

    def _awaits_live(self, replica: ReplicaProcess) -> bool:
        return replica.hello().models.version != self._models.version or replica.awaits_live

    def _load(self, manifest: Manifest) -> None:
        for replica in self.replicas:
            load_checkpoint(replica.replica, self._plan, self._location, manifest, self._say)

    @cached_property
    def _impressions(self) -> AppendRecords | None:
        plan, settings = self._plan, self._plan.serve.impressions
        if plan.open_topic is not None:
            return plan.open_topic()
        if settings is None or plan.events is None:
            return None
        relay = EventsRelay(plan.events, self._clock)
        self._stack.callback(relay.close)
        return partial(relay.append_records, settings.stream)

    def _read_models(self) -> None:
        """Take up the store's choice of models, whole or not at all: a replica is told of each choice once."""
        plan = self._plan
        if plan.follow_model is None or plan.serve.processes > 1:
            return
        try:
            record = read_serving_record(self._location)
            if record.version == self._models.version:
                return
            followed: list[FollowedModel] = [
                replace(plan.follow_model(source), added=source.added) for source in record.sources
            ]
        except (PsError, ClusterError, ModelError) as error:
            self._tell("models", f"the choice of models cannot be taken up yet: {error}")
            return
        live = record.live or plan.name
        self._models = ServedModels(record.version, live, dict(record.shares), tuple(followed))

    def _tell(self, topic: str, message: str) -> None:
        """Once, until there is something else to say of the topic."""
        if self._told.get(topic) != message:
            self._told[topic] = message
            self._say(message)


def _why_stale(error: PsError) -> str:
    if isinstance(error, NoCheckpointError):
        return "the process that learns has other features than this job file"
    return str(error)
