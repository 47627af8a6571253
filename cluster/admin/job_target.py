"""The implementation of the admin operations on a running job, whether local or on Ray."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError, PsError, SpecError
from trilith.cluster.admin import journal, operation_names
from trilith.cluster.admin.journal import OperationLog
from trilith.cluster.admin.loop_target import LoopTarget
from trilith.cluster.coordinator.checkpointing.loop_barrier import interrupt_loop
from trilith.cluster.coordinator.label_status import LabelStatus
from trilith.cluster.coordinator.operations import inspection, models, scaling, snapshot
from trilith.cluster.coordinator.operations.failover import check_shard_exists, fail_over
from trilith.cluster.coordinator.operations.resharding import plan_reshard, reshard
from trilith.cluster.coordinator.operations.rollback import (
    plan_rollback,
    prepare_rollback,
    roll_back,
)
from trilith.cluster.coordinator.reports import ForgetReport
from trilith.cluster.coordinator.status import job_status, training_state
from trilith.ingest.errors import RecordsError
from trilith.job.errors import ClusterError
from trilith.ps.features import resolve_fid, resolve_slot
from trilith.ps.store.description import describe_model
from trilith.ps.withdrawals import WithdrawalChange

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from contextlib import AbstractContextManager

    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.operation_tracker import RunningOperation, WaitReporter
    from trilith.cluster.coordinator.operations.stream_watch import StreamWatch
    from trilith.cluster.coordinator.reports import (
        Checkpoint,
        FailoverReport,
        JobStatus,
        Operation,
        Pausable,
        PruneReport,
        ReshardReport,
        RollbackReport,
        ScaleReport,
        ServedModel,
    )
    from trilith.engine.checkpoint_store import CheckpointStore
    from trilith.ps.block.row_order import RowOrder
    from trilith.ps.status import InspectedRow, InspectedSlot, TableStatus
    from trilith.ps.store.manifest import Skips
    from trilith.ps.store.records.serving_record import ModelSource

# How long resharding waits for other operations once there is capacity for the new shards.
_RESHARD_LOCK_TIMEOUT_S = 600.0
# How long a deletion waits for the shards and replicas. It continues afterward.
_FORGET_S = 20.0


class JobTarget:
    """Runs AdminClient's requests on a job's coordinator."""

    def __init__(self, coordinator: Coordinator, guard: StreamWatch | None = None) -> None:
        self._coordinator = coordinator
        self._guard = guard
        self._job = coordinator.job
        self._journal = OperationLog(self._job.notify, self._job.clock)
        self._started_us = self._job.clock.now_us()
        self._operations = coordinator.operations
        self._label_status = LabelStatus(self._job)
        self.loop = LoopTarget(coordinator)
        # Adds the problems and the balances to a status. RunningJob sets this after it has created the target.
        self.diagnose: Callable[[JobStatus], JobStatus] = lambda status: status

    @property
    def _paused_activities(self) -> tuple[Pausable, ...]:
        paused: list[Pausable] = []
        if self._coordinator.holds.is_training_paused:
            paused.append("training")
        if self._job.publishing.is_paused:
            paused.append("publishing")
        return tuple(paused)

    def status(self) -> JobStatus:
        status = job_status(
            self._coordinator,
            started_us=self._started_us,
            doing=self._operations.state,
            paused=self._paused_activities,
            guard=None if self._guard is None else self._guard.status(),
            models=self._served_models() if self._job.fleet.replicas else (),
            labels=self._label_status.labels(),
        )
        return self.diagnose(status)

    def state(self) -> str:
        return self._operations.state or training_state(self._coordinator, self._paused_activities)

    def tables(self) -> list[TableStatus]:
        self._check_running("tables")
        return inspection.table_statuses(self._job)

    def inspect_fid(
        self, fid: int, table: str | None, feature: str | None = None
    ) -> list[InspectedRow]:
        self._check_running("inspect")
        if feature is not None:
            fid, table = resolve_fid(
                describe_model(self._job.layout.specs).features, feature, fid, table
            )
        return inspection.inspect_fid(self._job, fid, table)

    def inspect_slot(
        self, slot: int | str, table: str | None, rows: int, order: RowOrder = "seen"
    ) -> list[InspectedSlot]:
        self._check_running("inspect")
        if isinstance(slot, str):
            slot, table = resolve_slot(describe_model(self._job.layout.specs).features, slot, table)
        return inspection.inspect_slot(self._job, slot, table, rows, order)

    def checkpoints(self) -> list[Checkpoint]:
        return snapshot.list_checkpoints(self._require_store("listing checkpoints"))

    def create_snapshot(self, name: str) -> Checkpoint:
        """Create a snapshot. Training pauses while changes since the last checkpoint are saved."""
        models.require_own_model_live(self._coordinator, "snapshot create")
        return self._run_operation(
            operation_names.snapshot_label(name),
            lambda operation: snapshot.create_snapshot(self._coordinator, name, operation),
            journal.summarize_snapshot,
            needs_lock=True,
            prepare=lambda operation: snapshot.prepare_snapshot(self._coordinator, name, operation),
        )

    def prune(self, *, dry_run: bool) -> PruneReport:
        store = self._require_store("pruning")
        if dry_run:
            return snapshot.prune_store(store, dry_run=True)

        def prune(operation: WaitReporter) -> PruneReport:
            snapshot.await_maintenance(self._job, store, operation)
            operation.mark_uncancelable()
            return snapshot.prune_store(store, dry_run=False)

        return self._run_operation(operation_names.PRUNE, prune, journal.summarize_pruning)

    def rollback(
        self, epoch: int, skips: Skips, *, dry_run: bool, lifts: bool = False
    ) -> RollbackReport:
        coordinator = self._coordinator
        models.require_own_model_live(coordinator, "rollback" if skips else "restore")
        if dry_run:
            return plan_rollback(coordinator, epoch, skips, lifts=lifts)

        report = self._run_operation(
            operation_names.rollback_label(epoch, skips),
            partial(roll_back, coordinator, epoch, skips, lifts=lifts),
            journal.summarize_rollback,
            needs_lock=True,
            state="rolling back",
            prepare=partial(prepare_rollback, coordinator, epoch, skips, lifts=lifts),
        )
        if skips or lifts:
            coordinator.removals.share()
        return report

    def reshard(self, shards: int, *, dry_run: bool) -> ReshardReport:
        """Change the number of shards. The job keeps running while this waits for cluster capacity."""
        if dry_run:
            return plan_reshard(self._coordinator, shards)

        def run_reshard(operation: RunningOperation) -> ReshardReport:
            def hold_operation_lock() -> AbstractContextManager[None]:
                return self._operations.hold_operation_lock(
                    operation, "resharding", timeout_s=_RESHARD_LOCK_TIMEOUT_S
                )

            return reshard(self._coordinator, shards, operation, hold_operation_lock)

        return self._run_operation(
            operation_names.reshard_label(shards),
            run_reshard,
            journal.summarize_reshard,
            is_single=True,
        )

    def scale(self, *, workers: int | None = None, replicas: int | None = None) -> ScaleReport:
        perform = partial(scaling.scale, self._coordinator, workers, replicas)
        return self._run_operation(operation_names.SCALE, perform, summarize=str, is_single=True)

    def failover(self, shard: int) -> FailoverReport:
        return self._run_operation(
            operation_names.failover_label(shard),
            lambda operation: fail_over(self._coordinator, shard, operation),
            journal.summarize_failover,
            needs_lock=True,
            state="failing over",
            prepare=lambda _: check_shard_exists(self._job, shard),
        )

    def pause(self, what: Pausable) -> None:
        """Pause training after the batches in flight, or pause publishing. This waits briefly for the store."""
        if what == "training":
            models.require_own_model_live(self._coordinator, "pause training")
        holds = self._coordinator.holds
        pause = (
            holds.pause
            if what == "publishing"
            else partial(holds.set_training_paused, is_paused=True)
        )
        self._journal.record(f"pause {what}", pause, lambda _: "paused")
        if what == "training" and self._job.loop is not None:
            interrupt_loop(self._job)

    def resume(self, what: Pausable) -> None:
        def resume() -> None:
            if what == "training":
                self._coordinator.holds.set_training_paused(is_paused=False)
                return
            with suppress(
                PsError
            ):  # a store that fails must not prevent this, and the next poll tries again
                self._coordinator.removals.withhold_unclean_models(is_resuming=True)
            if self._guard is not None:
                self._guard.accept_alarm()
            self._coordinator.holds.resume()

        self._journal.record(f"resume {what}", resume, lambda _: "resumed")

    def expire(self, *, dry_run: bool = False) -> Mapping[str, int]:
        models.require_own_model_live(self._coordinator, "expire")
        if dry_run:
            self._check_running("expire")
            return inspection.expire_rows(self._job, dry_run=True)

        def expire(operation: WaitReporter) -> Mapping[str, int]:
            operation.mark_uncancelable()
            return inspection.expire_rows(self._job, requested=operation)

        return self._run_operation(
            operation_names.EXPIRE, expire, journal.summarize_expiry, needs_lock=True
        )

    def withdraw(self, items: Sequence[str], *, restore: bool = False) -> None:
        """Withdraw or restore items without waiting for other operations."""
        from trilith.ingest.events_service.item_records import ItemRecords

        try:
            identities = ItemRecords(self._job.plan.examples).identities(items)
        except RecordsError as error:
            raise SpecError(str(error)) from error
        if not restore:
            self._coordinator.removals.require_durable("a lasting withdrawal")
        make_change = WithdrawalChange.restore if restore else WithdrawalChange.withdraw
        change = make_change(identities)._replace(now_us=self._job.clock.now_us())
        self._coordinator.change_withdrawals([change], wait=True)

    def forget(self, feature: str, ids: Sequence[str], *, dry_run: bool = False) -> ForgetReport:
        """Delete IDs without waiting for other operations. The log does not get the IDs."""
        from trilith.cluster.coordinator.deletion.deletion_requests import (
            remaining_data,
            resolve_ids,
        )
        from trilith.cluster.coordinator.deletion.forgetting import forget

        self._check_running("forget")
        job = self._job
        model = describe_model(self._job.layout.specs)
        ids_by_column = resolve_ids(model, feature, ids, job.plan.definition)
        count = sum(map(len, ids_by_column.values()))
        checkpoints = [] if job.plan.store is None else self.checkpoints()

        is_complete = False
        if not dry_run:
            is_complete = self._journal.record(
                f"forget {count:,} ID(s) of {feature}",
                partial(forget, job, self._coordinator.removals, ids_by_column, _FORGET_S),
                lambda is_done: "deleted" if is_done else "saved",
            )

        # The first name is that of the model which this job trains.
        other_models = self._coordinator.models.names[1:]
        remaining = tuple(remaining_data(model, feature, checkpoints, other_models, job.plan))
        return ForgetReport(dry_run, feature, count, is_complete, remaining)

    def cancel(self, name: str | None = None) -> Operation:
        cancelled = self._operations.cancel(name)
        self._job.notify(f"operator: {cancelled.name} was cancelled")
        return cancelled

    def models(self) -> list[ServedModel]:
        return models.list_models(self._coordinator)

    def add_model(
        self, source: ModelSource, share: float, *, new_columns: bool
    ) -> list[ServedModel]:
        def add(operation: WaitReporter) -> None:
            try:
                models.add_model(
                    self._coordinator, source, share, new_columns=new_columns, requested=operation
                )
            except ClusterError as error:
                raise SpecError(str(error)) from error

        return self._change_models(operation_names.add_model_label(source.file, share), add)

    def share_model(self, name: str, share: float) -> list[ServedModel]:
        return self._change_models(
            operation_names.share_model_label(name, share),
            lambda operation: models.set_model_share(self._coordinator, name, share, operation),
        )

    def remove_model(self, name: str) -> list[ServedModel]:
        return self._change_models(
            operation_names.remove_model_label(name),
            lambda operation: models.remove_model(self._coordinator, name, operation),
        )

    def promote(self, name: str, *, max_behind_s: float) -> list[ServedModel]:
        """Promote a challenger without waiting for other operations, since it may be urgent."""

        def promote(operation: WaitReporter) -> None:
            models.promote(self._coordinator, name, max_behind_s=max_behind_s, requested=operation)

        return self._change_models(operation_names.promote_label(name), promote)

    def _change_models(
        self, what: str, change: Callable[[WaitReporter], None]
    ) -> list[ServedModel]:
        self._run_operation(what, change, lambda _: journal.summarize_models(self._served_models()))
        return self._served_models()

    def _served_models(self) -> list[ServedModel]:
        return models.list_models(self._coordinator, scored=False)

    def _require_store(self, action: str) -> CheckpointStore:
        self._check_running(action)
        return self._job.store.require_store(action)

    def _check_running(self, action: str) -> None:
        if self._job.lifecycle.stopped.is_set():
            raise JobBusyError(f"{action}: the job has ended; run ps-admin status for details")

    def _run_operation[T](
        self,
        name: str,
        perform: Callable[[RunningOperation], T],
        summarize: Callable[[T], str],
        *,
        needs_lock: bool = False,
        is_single: bool = False,
        state: str | None = None,
        prepare: Callable[[RunningOperation], None] = lambda _: None,
    ) -> T:
        """Run an admin operation and log its result.

        summarize: Turns the result into a line for the log.
        needs_lock: Lock out other operations that change the job, and report `state` as the job's state
            meanwhile.
        is_single: Reject the operation if another of the same kind is in flight.
        prepare: Validates the request before the operation waits for the lock.
        """
        self._check_running(name)

        def run() -> T:
            with self._operations.track(name, is_single=is_single) as operation:
                prepare(operation)
                if not needs_lock:
                    return perform(operation)
                with self._operations.hold_operation_lock(operation, state):
                    return perform(operation)

        return self._journal.record(name, run, summarize)
