"""Assemble, start and stop a job's coordinator, for a local or a Ray fleet."""

from __future__ import annotations

import math
import threading
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.crash_points import crash_point
from trilith.base.errors import (
    JobBusyError,
    OperationCancelledError,
    SpecError,
    StoreError,
    TrilithError,
)
from trilith.base.fingerprint import code_fingerprint
from trilith.base.formatting import summarize_reasons
from trilith.base.priority import deprioritize_below_training
from trilith.base.units import RoutineMessage
from trilith.cluster.coordinator.checkpointing.checkpoints import Checkpoints
from trilith.cluster.coordinator.checkpointing.last_checkpoint import LastCheckpoint
from trilith.cluster.coordinator.checkpointing.recovery import (
    Recovery,
    adapt_plan_to_checkpoint,
    plan_recovery,
)
from trilith.cluster.coordinator.checkpointing.starting_removals import (
    absent_ids,
    check_start_reaches_live_model,
    inherited_removals,
    resume_without_skipped_records,
    stored_removals,
    with_recorded_skips,
)
from trilith.cluster.coordinator.context import (
    CoordinatorContext,
    EpochSequence,
    Lifecycle,
    PauseBarrier,
    Publishing,
    ShardLayout,
)
from trilith.cluster.coordinator.fanout import Fanout
from trilith.cluster.coordinator.heartbeats import HeartbeatHandler
from trilith.cluster.coordinator.history import HistorySwitch
from trilith.cluster.coordinator.operation_tracker import OperationTracker
from trilith.cluster.coordinator.partitions.ownership import PartitionOwnership, Partitions
from trilith.cluster.coordinator.partitions.parallelism import Parallelism
from trilith.cluster.coordinator.partitions.sharing import Sharing
from trilith.cluster.coordinator.publishing.holds import HoldManager
from trilith.cluster.coordinator.publishing.model_choice import ServedModelSet
from trilith.cluster.coordinator.publishing.removals import RemovalExchange
from trilith.cluster.coordinator.publishing.withdrawals import WithdrawalList
from trilith.cluster.coordinator.schedule import LONG_SYNC_INTERVAL_S, UNREAD_INTERVALS, Schedule
from trilith.cluster.coordinator.shards.leadership import LeaderElector
from trilith.cluster.coordinator.shards.standbys import Standbys
from trilith.cluster.coordinator.staleness import VersionClock
from trilith.cluster.coordinator.state.compatibility import CodeVersionCheck
from trilith.cluster.coordinator.state.deletions import DeletionList
from trilith.cluster.coordinator.state.leaders import LeaderRegistry
from trilith.cluster.coordinator.state.loop import LoopGate
from trilith.cluster.coordinator.state.members import Members
from trilith.cluster.coordinator.state.skips import SkipList
from trilith.cluster.coordinator.state.store import NoStore
from trilith.cluster.coordinator.state.stored_sample import StoredSample
from trilith.cluster.coordinator.stream_state import (
    describe_metric_resets,
    misaligned_in_checkpoint,
)
from trilith.cluster.coordinator.supervisor import Supervisor
from trilith.cluster.coordinator.training_state import TrainingState
from trilith.ingest.sources.ordering.passes import pass_number
from trilith.job.opening.removals import (
    check_log_deletions_follow,
    partitions_with_skips,
    source_removals,
)
from trilith.job.recipe.delay import delayed_examples_folder
from trilith.ps.loop import LOOP
from trilith.ps.shard.layer_sync import keepable_layers
from trilith.ps.store.description import describe_model
from trilith.ps.store.records.retired import load_retired_offsets
from trilith.ps.store.removals.clean import describe_unreplayable, unreplayable_partitions
from trilith.ps.store.resume import ResumeSpec
from trilith.ps.stream import current_stream_stage
from trilith.worker.accounting.state import read_worker_state

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.fleet import Fleet
    from trilith.cluster.coordinator.mover import BlockedMove
    from trilith.engine.checkpoint_store import CheckpointStore
    from trilith.engine.warm_start import WarmStart
    from trilith.job.plan import Plan
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.removals.notice import Removals
    from trilith.ps.stream import Positions
    from trilith.ps.withdrawals import WithdrawalChange
    from trilith.serving.heartbeat import DesiredReplicaState, ReplicaHeartbeat
    from trilith.worker.metrics.progress import HistoryProgress
    from trilith.worker.reporting.heartbeat import DesiredWorkerState, WorkerHeartbeat

# Each coordinator numbers its barriers from its term times this, so the numbers only rise.
_BARRIERS_PER_TERM = 1 << 32
_JOIN_S = 5.0
# How often a wait for the leaders checks for a request to stop.
_STOP_POLL_S = 0.05
# How long a deletion from the events service waits to complete. This fits into a relayed call.
_FORGET_S = 2.0
# How long to wait for capacity. An earlier resharding may have increased the shard count.
_CAPACITY_TIMEOUT_S = 600.0
# The attempts to compare imported embeddings with a live stream. Their waits double from 1 s, and add up to 36 hours.
_MATCH_ATTEMPTS = 17


class _StartingPoint(NamedTuple):
    """The open store of a new coordinator, and the state that the job starts from.

    plan: The job's plan, adapted to the checkpoint.
    removals: The removals of the store and of all other jobs that this one can reach.
    messages: The differences from the stored job, to report to the user.
    abandoned: The newest checkpoint, if the job itself has chosen another because of skipped records.
    """

    plan: Plan
    store: CheckpointStore | NoStore
    recovery: Recovery
    removals: Removals
    messages: tuple[str, ...] = ()
    warm_start: WarmStart | None = None
    abandoned: Manifest | None = None
    loop: LoopGate | None = None


class Coordinator:
    """The control plane of a job: it elects shard leaders, assigns partitions and commits checkpoints.

    If the coordinator stops or dies, workers, shards and replicas continue with their last instructions. A
    new coordinator with successor=True recovers its state from the store and from those processes.
    """

    def __init__(
        self,
        plan: Plan,
        fleet: Fleet,
        *,
        clock: Clock,
        notify: Callable[[str], None],
        resume_from: ResumeSpec | None = None,
        successor: bool = False,
        is_replaced: bool = False,
        is_current: Callable[[], bool] | None = None,
    ) -> None:
        """Become the job's coordinator, without starting any thread.

        1. Acquire the store's lease. A successor takes it from the previous coordinator.
        2. Choose the checkpoint to resume from, rejecting an incompatible store, or write the warm start.
        3. Commit that checkpoint as the newest, unless it already is.

        A crash between steps leaves at most unreferenced base snapshots.

        resume_from: The checkpoint to resume from and the parts to reset. A successor uses the newest checkpoint.
        successor: Whether this coordinator takes over a running job from one that has died.
        is_replaced: Whether another coordinator is started if this one dies.
        is_current: See ps.store.records.lease.acquire_lease.
        Raises StoreInUseError, IncompatibleModelError, NoCheckpointError, SpecError, StoreUnavailableError.
        """
        self._is_successor = successor
        resume_from = resume_from or ResumeSpec()
        if plan.store is None:
            plan = plan.with_pinned_encoders()
        partitions = self._partitions = Partitions(plan.source, notify)

        if plan.store is None:
            if not (successor or resume_from.accepts_change):
                check_log_deletions_follow(plan, plan.source)
            start = _StartingPoint(
                plan, NoStore(), Recovery(plan.shards), source_removals(plan, plan.source)
            )
        else:
            from trilith.engine.checkpoint_store import CheckpointStore

            crash_point("start.open_store")
            store = CheckpointStore(
                plan.name,
                plan.store,
                clock=clock,
                notify=notify,
                successor=successor,
                is_current=is_current,
                is_replaced=is_replaced,
                on_kept=partial(_release_unneeded_records, plan, partitions),
                run_tasks=fleet.run_store_tasks,
            )
            try:
                start = self._choose_starting_point(plan, store, resume_from, clock, notify)
            except BaseException:
                store.close()
                raise

        recovery = start.recovery
        self.plan = start.plan
        self.job = _create_context(start, fleet, partitions, clock, notify)
        self.models = ServedModelSet(self.job)
        self.withdrawals = WithdrawalList(self.job)
        self.removals = RemovalExchange(self.job, self.models, self.withdrawals)
        self.leadership = LeaderElector(self.job)
        self.standbys = Standbys(self.job)
        self.supervisor = Supervisor(self.job, self.leadership, self.standbys)
        self.checkpoints = Checkpoints(
            self.job,
            suspect=lambda shard: self.supervisor.report_unresponsive([shard]),
            restore=lambda shard: self.leadership.ensure_leader(shard, may_keep=False),
            milestone=self._layer_milestone,
        )
        self.holds = HoldManager(self.job, self.models, self.checkpoints)
        self.operations = OperationTracker(clock, notify)
        # The processes that cannot leave a draining machine. Only the drain loop writes this.
        self.blocked_moves: Sequence[BlockedMove] = ()
        # How often an operator has set the number of workers, even to the number that the job already had.
        self.manual_scalings = 0
        # The checkpoint that the latest rollback committed.
        self.rolled_back: Manifest | None = None
        # Whether the starting checkpoint is not the store's newest. It must then be committed, and the shards reloaded.
        self._is_new = recovery.is_new
        self._heartbeats = HeartbeatHandler(
            self.job, self.supervisor, self.checkpoints, self.models, self.withdrawals
        )
        self._threads: list[threading.Thread] = []
        self._close_lock = threading.Lock()

        start.store.start_writer(recovery.specs, recovery.chains, recovery.manifest)
        try:
            self._restore_state(start, resume_from.reset)
            self._report_on_data(start.warm_start)
            if self._is_new:
                # Base snapshots may have been written at the previous generation.
                start.store.next_generation()
                crash_point("start.commit_bases")
                self.checkpoints.commit_chains()
        except BaseException:
            self._close()
            raise

        self.training = TrainingState(self.job)
        self._last_checkpoint = LastCheckpoint(
            self.job,
            self.checkpoints,
            self.training,
            self.operations,
            self._end_training,
            lambda: self.holds.is_training_paused,
        )
        self.schedule = Schedule(self.job, self.checkpoints, self.training.has_enough_valid_records)
        self.history_switch: HistorySwitch | None = None
        if partitions.staged is not None:
            self.history_switch = HistorySwitch(
                self.job, partitions.staged, self.checkpoints, self.training, self.operations.turn
            )

    def _choose_starting_point(
        self,
        plan: Plan,
        store: CheckpointStore,
        resume_from: ResumeSpec,
        clock: Clock,
        notify: Callable[[str], None],
    ) -> _StartingPoint:
        """Choose the checkpoint to resume from or write the warm start, and adapt the plan to it."""
        requested_epoch = resume_from.epoch
        with store.open_catalog() as catalog:
            is_new_model = catalog.take_inventory().newest_manifest is None
            if is_new_model and not resume_from.accepts_change:
                check_log_deletions_follow(plan, plan.source)

            removals = source_removals(plan, plan.source)
            removals = removals.merged(stored_removals(plan, catalog, resume_from))
            removals = with_recorded_skips(removals, catalog)
            # A successor's shards are running, so they get new ranges as those of any running job do.
            if not self._is_successor:
                check_start_reaches_live_model(store.location, resume_from)
                resume_from = resume_without_skipped_records(catalog, removals, resume_from, notify)
            abandoned = None
            if resume_from.epoch != requested_epoch:
                abandoned = catalog.take_inventory().newest_manifest

            wanted = ResumeSpec() if self._is_successor else resume_from
            adapted = adapt_plan_to_checkpoint(plan, catalog, wanted)
        if adapted.start is not None:
            removals = removals.merged(inherited_removals(adapted.start, plan))
        # The stored model can turn shuffling off. The partitions must then come from the adapted plan's source.
        if plan.shuffles and not adapted.plan.shuffles:
            self._partitions.source = adapted.plan.source
        plan = adapted.plan.with_pinned_encoders()

        crash_point("start.plan_recovery")
        recovery = plan_recovery(
            plan,
            store,
            resume_from,
            clock=clock,
            successor=self._is_successor,
            start=adapted.start,
            notify=notify,
        )

        messages = adapted.changes + recovery.messages
        if plan.init_from is not None:
            messages += store.track_origin(plan.init_from, is_new=adapted.start is not None)
        if plan.definition is not None and not self._is_successor:
            store.save_definition(plan.definition)
        loop = None
        if not plan.task.has_model:
            loop = LoopGate(store, clock, recovery.source_epoch, is_changed=recovery.is_new)
        return _StartingPoint(
            plan, store, recovery, removals, messages, adapted.start, abandoned, loop
        )

    def _restore_state(self, start: _StartingPoint, reset: tuple[str, ...]) -> None:
        """Load the removals, the stream's state and the holds from the store."""
        job = self.job
        recovery = start.recovery
        warm_start = start.warm_start

        job.deletions.current = start.store.read_deletions()
        self.withdrawals.load()
        job.skips.load(self.plan.name, self.plan.source.offsets_per_record)
        self.removals.adopt(start.removals)
        job.ownership.skips = job.skips.current.ranges
        # Deleted IDs that the starting checkpoint may hold must be purged again. Epoch 0 selects all of them.
        job.deletions.prepare_return_to(recovery.source_epoch)
        if not self._is_successor and not recovery.source_epoch:
            job.deletions.mark_absent(absent_ids(start.removals, warm_start))

        if recovery.manifest is not None:
            if warm_start is None or recovery.manifest.worker:
                self._restore_stream(recovery.manifest, reset)
            messages = recovery.messages if self._is_successor else start.messages
            for message in messages:
                job.notify(message)

        self._match_skipped_files(start)
        self._partitions.check_history_not_empty()
        self.holds.restore(is_successor=self._is_successor)
        self.removals.restore()

    def _match_skipped_files(self, start: _StartingPoint) -> None:
        """Read files under the names that the skipped ranges have. Raises SpecError if going back would lose records."""
        job = self.job
        history = job.skips.current
        if not history.changes:
            return

        manifest = start.recovery.manifest
        known = {*(() if manifest is None else manifest.positions)}
        if manifest is not None and start.abandoned is not None:
            known |= start.abandoned.positions.keys()
            readable = self._partitions.names_in_stage(
                None, {name for name in known if not pass_number(name)}
            )
            location = job.store.require_store("resuming").location
            if lost := unreplayable_partitions(
                location, start.abandoned, manifest, history, readable
            ):
                raise SpecError(
                    describe_unreplayable(lost, f"pass --from {start.recovery.source_epoch}")
                )
        known |= partitions_with_skips(self._partitions.source, history, known)
        job.ownership.record_positions(dict.fromkeys(known, 0))

    def _report_on_data(self, warm_start: WarmStart | None) -> None:
        """Log the warnings about the data, and how well imported embeddings match its IDs."""
        plan = self.plan
        if not plan.task.has_model:
            return

        notify = self.job.notify
        if plan.data_notes is not None and not self._is_successor:
            for note in (*plan.warnings, *plan.data_notes(plan.source)):
                notify(note)

        if warm_start is not None and warm_start.url is None:
            report_matches = partial(warm_start.report_matches, plan, notify)
            is_compared = report_matches()
            if not is_compared and plan.source.is_live:
                threading.Thread(
                    target=self._match_later, args=[report_matches], daemon=True
                ).start()
            if names := ", ".join(warm_start.uncompared):
                notify(f"init_from is unchecked so far: the first records lack IDs of {names}")

    def start(self, must_wait: Callable[[set[str]], bool] = lambda _: False) -> None:
        """Create the shard instances and start the threads. Raises JobBusyError. See also wait_for_leaders().

        must_wait: Called with the source's partitions before each assignment, which is skipped if it returns True.
            A job that reads files needs OffsetRetirement.step here.
        """
        job = self.job
        if job.fleet.replicas:
            self.models.start_serving()
            self.holds.save(wait_s=0.0)

        job.fleet.resize(job.shard_count, _CAPACITY_TIMEOUT_S)
        for shard in range(job.shard_count):
            self.leadership.ensure_leader(shard, may_keep=not self._is_new)
        # Extra shard instances are left over from an interrupted or recent resharding.
        self.supervisor.retire()

        unsaved = self.supervisor.unsaved
        threads: dict[str, Callable[[], None]] = {
            "supervise": self.supervisor.run,
            "deal": partial(self.supervisor.run_assignment_loop, must_wait),
            "watch": self.supervisor.run_watch_loop,
            "purge": self.schedule.purge_loop,
            "save-early": partial(self.schedule.early_save_loop, unsaved),
        }
        if self.plan.store is not None:
            threads["commit"] = partial(
                self.schedule.checkpoint_loop,
                lambda: unsaved.size_bytes,
                lambda: self.supervisor.loop_progress,
            )
            threads["lease"] = self.schedule.lease_loop
        # Replicas and standbys need regular model versions. Without such readers, the versions that checkpoints
        # create are enough. A job with neither readers nor a store still seals, but at a slower pace. So does one
        # whose worker can fail alone with the layers, because a seal makes it publish them.
        may_lose_layers = keepable_layers(job.layout.specs) and not job.fleet.stops_at_checkpoints
        if job.fleet.replicas or job.has_standbys:
            threads["seal"] = self.schedule.run_seal_loop
        elif self.plan.store is None or may_lose_layers:
            threads["seal"] = partial(self.schedule.run_seal_loop, UNREAD_INTERVALS)
        if job.fleet.replicas and self.plan.serve.sync_interval_s > LONG_SYNC_INTERVAL_S:
            threads["milestones"] = partial(self.schedule.milestone_loop, self._milestone)
        if self.history_switch is not None:
            threads["history"] = self.history_switch.run

        for name, run in threads.items():
            self.start_thread(name, run)
        job.lifecycle.woken.set()

    def start_thread(self, name: str, run: Callable[[], None]) -> None:
        """Start a loop that ends when the coordinator stops."""
        thread = threading.Thread(target=run, name=name, daemon=True)
        thread.start()
        self._threads.append(thread)

    def _match_later(self, report_matches: Callable[[], bool]) -> None:
        """Compare imported embeddings with a stream that lacked their IDs, until `report_matches` returns True."""
        try:
            for attempt in range(_MATCH_ATTEMPTS):
                if self.job.lifecycle.stopped.wait(2**attempt) or report_matches():
                    return
        except TrilithError as error:
            self.job.notify(f"init_from was not compared with the records: {error}")

    def _milestone(self) -> object:
        """Return a value that changes when the served weights become obsolete.

        That happens when a shard gets a new leader or its first live batch, and when the history or the stream ends.
        Large layers also become obsolete when that leader has caught up, another model goes live, or a replica requests them.
        """
        job = self.job
        stages = [
            current_stream_stage(server.status.positions)
            for server in self.supervisor.seen.values()
            if server.role == "leading" and server.status is not None
        ]
        # Callers only compare the result with an earlier one, so the layout of these tuples does not matter.
        stream_progress = stages.count("live"), job.ownership.is_in_history, self.is_finished

        replicas = job.members.replica_heartbeats()
        requests = [(beat.process, beat.layer_requests) for beat in replicas if beat.layer_requests]
        routing_version = job.leaders.routing_table.version
        has_caught_up = self.supervisor.replay.has_caught_up(routing_version)
        layer_events = has_caught_up, self.models.live_model, requests
        return (
            routing_version,
            stream_progress,
            layer_events if self.checkpoints.paces_layers else None,
        )

    def _layer_milestone(self) -> object:
        """Return _milestone(), or None while one shard's layers are behind those of the others."""
        has_caught_up = self.supervisor.replay.has_caught_up(self.job.leaders.routing_table.version)
        return self._milestone() if has_caught_up or self.is_finished else None

    def wait_for_leaders(self, timeout_s: float, stop: threading.Event | None = None) -> None:
        """Wait until every shard has a leader. At job start, an older checkpoint replaces a damaged one.

        Raises a shard's permanent error at once, NoCheckpointError if no checkpoint is readable, and
        OperationCancelledError if `stop` is set. After `timeout_s` without progress, raises CodeMismatchError if a
        shard's process was rejected, else JobBusyError.
        """
        job = self.job
        if self._await_leaders_with_fallbacks(timeout_s, stop):
            return

        missing = [
            shard for shard in range(job.shard_count) if job.leaders.leader_of(shard) is None
        ]
        for shard in missing:
            for instance in job.fleet.instances(shard):
                rejection = job.compatibility.rejection_reason(instance.name)
                if rejection is not None:
                    raise rejection
        errors = self.leadership.errors
        why = summarize_reasons(
            f"shard {shard} has no leader yet: {errors.get(shard, 'it is still loading')}"
            for shard in missing
        )
        raise JobBusyError(f"not all shards were ready within {timeout_s:g} s: {why}")

    def _await_leaders_with_fallbacks(self, timeout_s: float, stop: threading.Event | None) -> bool:
        """Return whether all shards got a leader. Fall back to an older checkpoint whenever a restore finds damage."""
        job = self.job
        leadership = self.leadership
        # Each restore that makes progress extends this timer.
        time_left_s = leadership.make_stall_timer(timeout_s)
        poll_s = math.inf if stop is None else _STOP_POLL_S
        # The damaged files that a fallback has already avoided.
        avoided: set[str] = set()

        def is_interrupted() -> bool:
            has_new_damage = bool(leadership.damaged - avoided) and not self._is_successor
            has_failed = leadership.permanent_error is not None
            return has_new_damage or has_failed or job.lifecycle.stopped.is_set()

        while not job.leaders.wait_for_leaders(min(time_left_s(), poll_s), is_interrupted):
            if stop is not None and stop.is_set():
                raise OperationCancelledError("the job was stopped while its shards were loading")

            # A restore records its damaged files before its error, so read them in the opposite order.
            error = leadership.permanent_error
            damaged = set(leadership.damaged)
            if damaged - avoided and not self._is_successor:
                avoided |= damaged
                self._resume_from_undamaged(damaged)
            elif error is not None:
                raise error
            elif job.lifecycle.stopped.is_set() or time_left_s() <= 0:
                # The last leader may have been elected just after the wait timed out.
                return job.leaders.has_all_leaders
        return True

    @property
    def drifting_columns(self) -> Sequence[str]:
        """The columns whose drift is hidden because the source shuffles its records."""
        return self._partitions.drifting

    @property
    def is_finished(self) -> bool:
        """Whether the whole stream has been trained on. After a stop, only the last checkpoint counts."""
        return (
            self._last_checkpoint.holds_all
            if self.job.lifecycle.stopped.is_set()
            else self.training.is_finished
        )

    @property
    def failure(self) -> Exception | None:
        """The error that must end the job, or None. For the errors of workers, see failed_worker_heartbeat."""
        return self.job.lifecycle.replaced or self.schedule.state_error or self.leadership.failure

    @property
    def history(self) -> HistoryProgress | None:
        """The progress of training on historical data, or None if the job has no history left to train on."""
        return None if self.history_switch is None else self.history_switch.progress()

    @property
    def failed_worker_heartbeat(self) -> WorkerHeartbeat | None:
        """The heartbeat of a worker that failed in its current assignment, or None."""
        return self.training.failed_heartbeat

    def worker_heartbeat(self, heartbeat: WorkerHeartbeat) -> DesiredWorkerState:
        return self._heartbeats.on_worker_heartbeat(heartbeat)

    def replica_heartbeat(self, heartbeat: ReplicaHeartbeat) -> DesiredReplicaState:
        return self._heartbeats.on_replica_heartbeat(heartbeat)

    def forget(self, feature: str, ids: Sequence[str]) -> bool:
        """Delete IDs for good, and return whether the shards and replicas have completed that."""
        from trilith.cluster.coordinator.deletion.deletion_requests import resolve_ids
        from trilith.cluster.coordinator.deletion.forgetting import forget

        if self.job.lifecycle.stopped.is_set():
            raise JobBusyError(
                "the job has stopped; try again, or run ps-admin forget on its store"
            )
        model = describe_model(self.job.layout.specs)
        resolved = resolve_ids(model, feature, ids, self.plan.definition)
        return forget(self.job, self.removals, resolved, _FORGET_S)

    def change_withdrawals(self, changes: Sequence[WithdrawalChange], *, wait: bool) -> None:
        """Save changes. With `wait`, also wait for the replicas, and pass the changes on to other jobs."""
        self.withdrawals.change(changes, wait=wait)
        if wait:
            self.removals.share()

    def stop(self, *, to_end: bool = False) -> Manifest | None:
        """Stop the job gracefully, and return its last checkpoint. A second call has no effect.

        1. Commit the last checkpoint (see LastCheckpoint).
        2. Tell workers and replicas to exit.
        3. Stop, and release the store.

        If too many records were invalid, nothing more is saved, so that they are read again after the fix.
        With `to_end`, the checkpoint must cover the whole stream. Raises StoreError if it does not or cannot
        be saved. The job stops either way.
        """
        job = self.job
        job.ownership.is_stopping = True
        has_already_stopped = self._heartbeats.ending or job.lifecycle.stopped.is_set()
        if has_already_stopped:
            self._close()
            return job.store.newest

        try:
            if self.training.has_unusable_data:
                return job.store.newest
            if self.plan.store is not None:
                job.store.require_store("stopping").maintenance.prepare_to_stop()
            if to_end:
                self.schedule.purge_deleted_ids()  # a short run may end before the purge loop first runs
            with self.operations.track_shutdown("stop") as requested:
                crash_point("stop.commit")
                self._last_checkpoint.commit(requested, to_end=to_end)
        finally:
            crash_point("stop.request_exit")
            self._heartbeats.request_exit()
            job.fleet.request_heartbeat()
            crash_point("stop.close")
            self._close()

        if to_end and not self._last_checkpoint.holds_all:
            why = job.lifecycle.replaced or "a shard or a worker failed while the job was ending"
            raise StoreError(
                f"the last checkpoint may lack the end of the stream: {why}. Run the same command again "
                "to train on the rest"
            )
        return job.store.newest

    def _end_training(self) -> None:
        """Let nothing train beyond the last checkpoint. This is called during its pause."""
        self._heartbeats.request_exit()
        if self.job.loop is not None:
            self.job.loop.hold()

    def simulate_crash(self, join_s: float = _JOIN_S) -> None:
        """Stop the coordinator as if it had crashed: save no checkpoint, and leave the store locked."""
        self._stop_threads(join_s)
        if self.plan.store is not None:
            self.job.store.require_store("ending").maintenance.close(join_s)

    def _restore_stream(self, manifest: Manifest, reset: tuple[str, ...] = ()) -> None:
        """Restore a checkpoint's stream offsets, offset ranges to skip, and training metrics."""
        job = self.job
        location = job.store.require_store("resuming").location
        positions = load_retired_offsets(location, manifest.positions)
        self._partitions.restore_starts(location, positions)
        self._partitions.resume_at(positions, manifest.event_ts_us, self.plan.train.passes)

        state = read_worker_state(manifest)
        job.members.reset(state, job.term)
        skips = job.skips.current.ranges_after(replace(manifest, positions=positions))
        job.ownership.skips = dict(manifest.skips) if self._is_successor else skips
        job.ownership.record_positions(manifest.positions)
        self._partitions.uneven = misaligned_in_checkpoint(manifest)

        where = f"epoch {manifest.at.epoch}"
        url = job.store.require_store("resuming").url
        if self._is_successor:
            job.notify(RoutineMessage(f"took over at {where} from {url}"))
            return

        without = f", and reset {', '.join(reset)}" if reset else ""
        if not self.plan.task.has_model:
            step = positions.get(LOOP, 0)
            job.notify(RoutineMessage(f"resumed at {where}, step {step:,}, from {url}{without}"))
            return

        examples = 0 if state is None else state.examples
        job.notify(
            RoutineMessage(f"resumed at {where}, {examples:,} examples, from {url}{without}")
        )
        for what in describe_metric_resets(state, self.plan.train.metrics):
            job.notify(f"reset on resume: {what}")

    def _resume_from_undamaged(self, damaged: set[str]) -> None:
        """Resume from a checkpoint that needs none of the damaged files. Raises NoCheckpointError, StoreError."""
        job = self.job
        store = job.store.require_store("resuming from an older checkpoint")
        with self.leadership.suspend_elections(_CAPACITY_TIMEOUT_S):
            recovery = plan_recovery(
                self.plan,
                store,
                ResumeSpec(),
                clock=job.clock,
                successor=self._is_successor,
                damaged=damaged,
            )
            for message in recovery.messages:
                job.notify(message)

            job.deletions.prepare_return_to(epoch=0)  # purge all deleted IDs again
            if job.loop is not None:
                job.loop.begin_history()
            job.epochs.record(recovery.newest)
            store.replace_chains(recovery.chains)
            store.resume_from(recovery.manifest)
            if recovery.manifest is not None:
                self._restore_stream(recovery.manifest)
            store.next_generation()
            self.checkpoints.clear_row_counts()
            self.checkpoints.commit_chains()
            self.leadership.forget_errors()

        for shard in range(job.shard_count):
            self.leadership.ensure_leader(shard, may_keep=False)
        self.leadership.retry_elections()

    def _stop_threads(self, join_s: float = _JOIN_S) -> None:
        self.job.lifecycle.stopped.set()
        self.job.lifecycle.woken.set()
        self.supervisor.unsaved.save_due.set()  # wakes early_save_loop() so that it exits
        self.job.fleet.request_heartbeat()  # wakes threads that wait for a fleet change, if the fleet supports it
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join(join_s)
        self.leadership.close()
        self.job.fanout.close()
        self.job.saving.close()

    def _close(self) -> None:
        with self._close_lock:
            self._stop_threads()
            self.job.store.close()


def _create_context(
    start: _StartingPoint,
    fleet: Fleet,
    partitions: Partitions,
    clock: Clock,
    notify: Callable[[str], None],
) -> CoordinatorContext:
    """Create the state that the coordinator's components share."""
    plan = start.plan
    store = start.store
    specs = start.recovery.specs
    members = Members(clock, fleet.workers, fleet.replicas)
    compatibility = CodeVersionCheck(code_fingerprint(), notify)

    return CoordinatorContext(
        plan=plan,
        fleet=fleet,
        store=store,
        leaders=LeaderRegistry(store.term, len(specs)),
        epochs=EpochSequence(start.recovery.newest),
        version_clock=VersionClock(clock),
        members=members,
        ownership=PartitionOwnership(
            fleet,
            members,
            partitions,
            store,
            clock,
            is_fit=compatibility.allows_worker,
            parallelism=Parallelism(plan.train, fleet.shared_cpu_count),
            sharing=Sharing(plan.source, plan.train, plan.examples.event_time),
        ),
        barrier=PauseBarrier(store.term * _BARRIERS_PER_TERM),
        compatibility=compatibility,
        fanout=Fanout(),
        # On a cluster these threads only wait, and a low-priority thread that holds the GIL stalls all others.
        saving=Fanout("save", deprioritize_below_training if fleet.stops_at_checkpoints else None),
        clock=clock,
        notify=notify,
        layout=ShardLayout(specs),
        publishing=Publishing(),
        lifecycle=Lifecycle(notify),
        deletions=DeletionList(
            store, plan.examples.features, [table.name for table in specs[0].tables]
        ),
        skips=SkipList(store),
        sample=StoredSample(store, specs[0], clock),
        loop=start.loop,
    )


def _release_unneeded_records(plan: Plan, partitions: Partitions, positions: Positions) -> None:
    """Release the records and served values that no checkpoint at these stream offsets needs."""
    partitions.retain_from(plan.name, positions, plan.train.passes)
    if plan.train.delay is not None:
        delayed_examples_folder(plan).retain_from(positions)
