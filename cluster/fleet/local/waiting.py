"""Serve another process's checkpoints while waiting to take over its training (docs/design/control-plane.md#handover).

Once this process holds the checkpoint store lock, its servers keep running and get updates from its shards.
"""

from __future__ import annotations

import socket
from contextlib import ExitStack
from dataclasses import replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, NamedTuple, Self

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
from trilith.cluster.coordinator.publishing.removal_checks import withholding_reason
from trilith.cluster.errors import RunError
from trilith.cluster.fleet.job_processes import make_replica, stop_replicas
from trilith.ingest.events_service.relay import EventsRelay
from trilith.job.changes.review import Use, review_change
from trilith.job.errors import ClusterError
from trilith.job.model_spec import TrainedModel
from trilith.job.opening.checkpoint import Checkpoint
from trilith.model.errors import ModelError
from trilith.ps.deletions import NO_DELETIONS
from trilith.ps.net.routing_table import RoutingTable
from trilith.ps.net.stored_blocks import StoredBlocks
from trilith.ps.store.catalog import CheckpointCatalog, NewestCheckpointPoller
from trilith.ps.store.inventory import age_sort_key
from trilith.ps.store.lifecycle.snapshots import is_publishing_paused
from trilith.ps.store.lineage import Lineage, StoreReplacedError
from trilith.ps.store.names import LAST_GOOD
from trilith.ps.store.opening import open_location
from trilith.ps.store.ownership import check_store_owner
from trilith.ps.store.records.deletions import read_deletions
from trilith.ps.store.records.lease import current_holder
from trilith.ps.store.records.serving_record import ServingRecord, read_serving_record
from trilith.ps.store.records.withdrawals import read_withdrawals
from trilith.ps.store.removals.skips import read_skip_history
from trilith.serving.errors import ServerStartError
from trilith.serving.heartbeat import DesiredReplicaState
from trilith.serving.replica.store_replication import StoreReplication
from trilith.serving.server.served_models import ServedModels

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.job_processes import AppendRecords
    from trilith.job.plan import Plan
    from trilith.ps.block.block import Cursor
    from trilith.ps.net.block_source import BlockSource
    from trilith.ps.net.receiver import Connect
    from trilith.ps.net.routing_table import Leader
    from trilith.ps.store.manifest import Manifest
    from trilith.serving.heartbeat import ReplicaCoordination, ReplicaHeartbeat
    from trilith.serving.replica_process import ReplicaProcess
    from trilith.serving.server.served_models import FollowedModel

# How often to check a local lease, and for new checkpoints. A remote lease is checked with the latter.
_LEASE_POLL_S = 0.2
_CHECKPOINT_POLL_S = 1.0
# The previous process frees its ports shortly after its lease.
_PORTS_S = 15.0
_NO_LEADERS = RoutingTable((0, 0), ())


class _OwnJob(NamedTuple):
    """The coordinator of this process's own run, and the function that connects to its shards."""

    coordination: ReplicaCoordination
    connect: Connect


class WaitingProcess:
    """A standby process that serves another process's checkpoints until it gets the store lock and can train.

    Until hand_over(), this object stands in for the coordinator of its replicas, and after that it forwards their calls.
    `replicas` is empty until the store has a checkpoint. Only replica_heartbeat() is thread-safe.
    """

    def __init__(
        self,
        plan: Plan,
        clock: Clock,
        notify: Callable[[str], None],
        use: Use = Use.TRAIN,
    ) -> None:
        """Open the job's checkpoint store. Raises NoStoreError, SpecError, StoreError.

        use: Whether the process has consent for a harmful change of the model.
        """
        if plan.store is None:
            raise NoStoreError("waiting for another process")
        if plan.serve.parts > 1:
            raise SpecError(
                "a process that waits to take over training holds all embeddings, so it cannot use "
                "serve.parts above 1; remove serve.parts, or do not wait"
            )

        self.replicas: list[ReplicaProcess] = []
        self._plan = plan
        self._clock = clock
        self._notify = notify
        self._use = use
        self._url = plan.store.url
        self._location = open_location(self._url)
        # A standby must not wait for a failover to find that it may not train.
        if use is Use.TRAIN:
            check_store_owner(self._location, plan.name)

        self._stack = ExitStack()
        self._followers: list[StoreReplication] = []
        self._lineage = Lineage(self._location, self._url)
        # The replicas from before the store was replaced, which serve until their successors do.
        self._outdated: list[ReplicaProcess] = []
        self._record = ServingRecord()
        # The checkpoint that was loaded for the current pause or hold of publishing, if any.
        self._held_at: Cursor | None = None
        self._models = ServedModels(0, plan.name)
        self._deletions = NO_DELETIONS
        self._reported: dict[str, str] = {}
        self._own_job: _OwnJob | None = None  # set by hand_over()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        stop_replicas([*self.replicas, *self._outdated])
        self._stack.close()

    def wait[Run](
        self, take: Callable[[], Run], stop: threading.Event, on_serving: Callable[[], None]
    ) -> Run | None:
        """Serve until the store lock is free, then return take(). Return None if `stop` is set first.

        `on_serving` is called when the servers listen. Raises IncompatibleModelError, ServerStartError, and
        the errors of take() except StoreInUseError.
        """
        next_poll_s = 0.0
        # The time since which the lease has been free, or None while it is taken.
        free_since_s = None
        while not stop.is_set():
            now_s = self._clock.monotonic_s()
            if now_s >= next_poll_s:
                next_poll_s = now_s + _CHECKPOINT_POLL_S
                self._poll_store(stop, on_serving)

            try:
                holder = current_holder(self._location, self._clock.now_us())
                if holder is None and not stop.is_set():
                    free_since_s = free_since_s or now_s
                    self._stop_replicas_of_replaced_store()
                    return take()
                free_since_s = None
                if holder is not None:
                    self._notify_if_changed(
                        "lease", f"{holder} is training; this process waits for the lease"
                    )
            except StoreInUseError:
                free_since_s = None  # another waiting process was faster
            except AdminStartError, ServerStartError:
                # The previous process may still have its ports, so retry for a while after its lease is free.
                if free_since_s is None or now_s - free_since_s > _PORTS_S:
                    raise
            except StoreUnavailableError as error:
                if not self.replicas and not self._outdated:
                    raise
                self._notify_if_changed("lease", f"{error}; serving the weights already loaded")
            stop.wait(_LEASE_POLL_S if self._location.is_local else _CHECKPOINT_POLL_S)
        return None

    def hand_over(
        self, plan: Plan, coordination: ReplicaCoordination, connect: Connect
    ) -> list[ReplicaProcess]:
        """Switch the replicas to this process's shards, and return them. Raises RunError if the model changed."""
        if plan.shards[0].model != self._plan.shards[0].model:
            raise RunError(
                "the stored model's features changed while this process was waiting; restart the process"
            )
        self._own_job = _OwnJob(coordination, connect)
        for replica in self.replicas:
            replica.request_heartbeat()
        return list(self.replicas)

    def replica_heartbeat(self, heartbeat: ReplicaHeartbeat) -> DesiredReplicaState:
        if self._own_job is not None:
            return self._own_job.coordination.replica_heartbeat(heartbeat)
        models = self._models
        held = self._record.held
        return DesiredReplicaState(
            _NO_LEADERS,
            publishing=held is None,
            deletions=self._deletions,
            models=None if models.version == heartbeat.models.version else models,
            other_checkpoints={} if held is None else held.others,
        )

    def _connect(self, leader: Leader, shards: int) -> BlockSource:
        if self._own_job is None:
            raise ShardUnavailableError(leader.address, "this process is not training yet")
        return self._own_job.connect(leader, shards)

    def _poll_store(self, stop: threading.Event, on_serving: Callable[[], None]) -> None:
        """Load the newest published weights from the checkpoint store, starting the replicas if necessary."""
        if not self.replicas:
            warn = partial(self._notify_if_changed, "fallback")
            newest = CheckpointCatalog(self._location).newest_intact(warn=warn)
            if newest is None or not newest.includes_all_shards:
                return
            self._lineage = Lineage(self._location, self._url)
            self._lineage.advance(newest)
            if self._start_replicas(newest, stop):
                self._stop_outdated_replicas()
                on_serving()
            return

        try:
            self._read_models()
            if not self._apply_hold_if_any():
                for follower in self._followers:
                    follower.catch_up()
        except StoreReplacedError as error:
            self._notify(f"{error}; loading its new model")
            self._outdate_replicas()
        except PsError as error:
            self._notify_if_changed(
                "weights", f"keeping the current weights: {_stale_reason(error)}"
            )

    def _outdate_replicas(self) -> None:
        """Forget everything about a store that has been replaced, so that the next poll starts new replicas."""
        self._location = open_location(self._url)
        self._outdated += self.replicas
        del self.replicas[:], self._followers[:]
        self._held_at = None
        self._models = ServedModels(0, self._plan.name)

    def _stop_outdated_replicas(self) -> None:
        stop_replicas(self._outdated)
        self._outdated = []

    def _stop_replicas_of_replaced_store(self) -> None:
        """Keep the weights of a replaced store from getting the updates of this process's shards."""
        if self.replicas:
            try:
                self._lineage.advance(NewestCheckpointPoller(self._location).poll())
            except StoreReplacedError:
                self._outdate_replicas()
        self._stop_outdated_replicas()

    def _apply_hold_if_any(self) -> bool:
        """Return whether publishing is paused or held, and if so serve the checkpoint for that."""
        catalog = CheckpointCatalog(self._location)
        held = self._record.held
        checkpoints = [] if held is None or held.checkpoint is None else [held.checkpoint]
        # Earlier releases record a hold only by this snapshot.
        if is_publishing_paused(self._location):
            checkpoints += [
                snapshot.manifest.at
                for snapshot in catalog.snapshots()
                if snapshot.name == LAST_GOOD
            ]

        oldest = min(checkpoints, key=age_sort_key, default=None)
        if oldest is not None and oldest != self._held_at:
            # If loading fails, the next poll must load again.
            self._held_at = None
            manifest = catalog.read(oldest)
            self._load_into_replicas(catalog.manifest_avoiding_damage(manifest, ()) or manifest)
        self._held_at = oldest

        is_held = held is not None or oldest is not None
        for replica in self.replicas:
            replica.replica.is_held = is_held
        return is_held

    def _start_replicas(self, newest: Manifest, stop: threading.Event) -> bool:
        """Create the replicas and listen once they are ready. Return whether they serve.

        They do not if the checkpoint is damaged, or if publishing is suspended without a checkpoint to serve.
        """
        plan = self._plan = self._plan.with_stored_model(TrainedModel(newest.description))
        self._read_models()
        if self._record.held is not None and self._record.held.checkpoint is None:
            self._notify_if_changed("weights", "nothing is served until publishing resumes")
            return False

        self._deletions = read_deletions(self._location)  # the replicas poll for later ones
        for number in range(plan.serve.replicas):
            self._add_replica(number)
        try:
            if not self._apply_hold_if_any():
                self._load_into_replicas(newest)
        except (CorruptFileError, FileMissingError, NoCheckpointError) as error:
            # The lease holder will write a new checkpoint or fall back to an older one.
            self._notify_if_changed(
                "weights", f"{error}; nothing is served until there is another checkpoint"
            )
            stop_replicas(self.replicas)
            del self.replicas[:], self._followers[:]
            return False

        # If another model was promoted, wait for it, so that the job's own model serves no request.
        while any(map(self._is_awaiting_live_model, self.replicas)):
            if stop.wait(_LEASE_POLL_S / 4):
                break
        for replica in self.replicas:
            replica.withdrawals.update(read_withdrawals(self._location))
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
            impressions=self._impression_sink,
        )
        self.replicas.append(replica)
        replica.start_without_listening()
        stored = StoredBlocks(
            self._location, model=specs[0].model, clock=self._clock, lineage=self._lineage
        )
        self._followers.append(StoreReplication(replica.replica, stored))

    def _is_awaiting_live_model(self, replica: ReplicaProcess) -> bool:
        return (
            replica.hello().models.version != self._models.version
            or replica.is_loading_external_model
        )

    def _load_into_replicas(self, manifest: Manifest) -> None:
        review = review_change(self._plan, self._location, manifest, self._use, notify=self._notify)
        for message in review.messages:
            self._notify(message)

        for replica in self.replicas:
            Checkpoint(self._plan, self._location, manifest, self._notify).load_into(
                replica.replica
            )

    @cached_property
    def _impression_sink(self) -> AppendRecords | None:
        """The function that appends impressions, through the training process's events service unless there is a topic."""
        plan = self._plan
        settings = self._plan.serve.impressions
        if plan.open_topic is not None:
            return plan.open_topic()
        if settings is None or plan.events is None:
            return None
        relay = EventsRelay(plan.events, self._clock)
        self._stack.callback(relay.close)
        return partial(relay.append_records, settings.stream)

    def _read_models(self) -> None:
        """Load the list of served models from the store. If any model is unreadable, keep the previous list."""
        plan = self._plan
        try:
            record = self._record = read_serving_record(self._location)
            is_known = record.version == self._models.version
            if is_known or plan.follow_model is None:
                return
            followed: list[FollowedModel] = [
                replace(plan.follow_model(source), added=source.added) for source in record.sources
            ]
            if record.held is None:  # otherwise the replicas serve pinned checkpoints
                history = read_skip_history(self._location)
                followed = [model for model in followed if not withholding_reason(model, history)]
        except (PsError, ClusterError, ModelError) as error:
            self._notify_if_changed("models", f"cannot load the list of served models yet: {error}")
            return
        live = record.live or plan.name
        self._models = ServedModels(record.version, live, dict(record.shares), tuple(followed))

    def _notify_if_changed(self, topic: str, message: str) -> None:
        """Log a message unless it repeats the last one on this topic."""
        if self._reported.get(topic) != message:
            self._reported[topic] = message
            self._notify(message)


def _stale_reason(error: PsError) -> str:
    if isinstance(error, NoCheckpointError):
        return "the training process uses different features than this job file"
    return str(error)
