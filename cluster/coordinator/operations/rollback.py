"""Roll all shards back to a checkpoint, optionally skipping ranges of the stream from then on."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import IncompatibleModelError, SpecError, StoreUnavailableError
from trilith.cluster.coordinator.barrier import paused_workers
from trilith.cluster.coordinator.context import without_worker_state
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER
from trilith.cluster.coordinator.operations.snapshot import (
    PAUSE_WORKERS_S,
    await_checkpoint,
    commit_present,
)
from trilith.cluster.coordinator.reports import RollbackReport
from trilith.cluster.coordinator.skip_ranges import skips_from
from trilith.cluster.coordinator.stream_state import state_in
from trilith.ingest.stream.offset_ranges import difference
from trilith.ps.store.changed_fids import all_fids
from trilith.ps.store.compatibility import differences
from trilith.ps.store.description import describe
from trilith.ps.stream import stage_at

if TYPE_CHECKING:
    from trilith.cluster.coordinator.checkpoint_store import CheckpointStore
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.fanout import FanoutResults
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.ps.server.port import RolledBack
    from trilith.ps.store.manifest import Manifest, Skips

# Each leader loads the checkpoint from the store, in addition to its current state.
_GO_BACK_S = 1_800.0
_REPLACED_S = 60.0
_COMMIT_S = 60.0
_RETRY_S = 0.5


def prepare_rollback(
    coordinator: Coordinator, epoch: int, skips: Skips, requested: WaitReporter
) -> None:
    """Validate a rollback and wait for the store, without blocking other operations."""
    requested.waits_for("the store")
    _checked(coordinator.job, epoch, skips)
    await_checkpoint(coordinator, requested)


def roll_back(
    coordinator: Coordinator, epoch: int, skips: Skips, requested: WaitReporter = NO_REPORTER
) -> RollbackReport:
    """Roll the model back to a checkpoint, and replay the stream from that checkpoint's offsets.

    1. Pause the workers with all shards at the same offsets, and lock out other changes.
    2. Commit the current state, so that the rollback can be undone.
    3. Get a new generation (fencing token).
    4. Roll back every shard leader. Standbys and replicas receive the difference as a normal update.
    5. Commit a checkpoint with the target's worker state and the new skip ranges.
    6. Revoke the workers' assignments, so that they get new ones.
    7. Publish the new generation, which fences workers with the old skip ranges, and resume the workers.

    Step 5 is the commit point. After a crash or error before it, the shards are restored from step 2, because
    a rolled-back shard may have trained on a range that the job still skips. Canceling is possible before
    step 3. Raises JobBusyError, NoCheckpointError, StoreError, ShardUnavailableError, IncompatibleModelError,
    or SpecError if the checkpoint has trained on `skips`.
    """
    job = coordinator.job
    _, target, left_out = _checked(job, epoch, skips)
    learned_again = difference(job.ownership.skips, left_out)
    with (
        paused_workers(job, "rollback", PAUSE_WORKERS_S, requested),  # 1
        coordinator.leadership.suspended(_REPLACED_S, requested),
        coordinator.checkpoints.alone(requested),
    ):
        began_s = job.clock.monotonic_s()
        present = commit_present(coordinator, requested)  # 2
        requested.changes()
        generation = job.store.draw()  # 3
        try:
            gone = _roll_back(job, target, present, generation, requested)  # 4
            manifest = _commit(coordinator, target, left_out)  # 5
        except Exception:
            # Include shards that did not respond, because their command may still arrive.
            for shard in range(job.shards):
                job.leaders.vacate(shard)
                coordinator.leadership.ensure(shard, may_keep=False)
            raise
        stage = stage_at(target.positions) or "history"
        job.ownership.revoke(left_out, state_in(target), stage=stage)  # 6
        for shard, led in job.leaders.all().items():  # 7
            job.leaders.put(shard, replace(led, leader=replace(led.leader, generation=generation)))
    job.lifecycle.woken.set()
    job.fleet.nudge()
    went = list(gone.results.values())
    return RollbackReport(
        dry_run=False,
        from_epoch=present.at.epoch,
        to_epoch=epoch,
        epoch=manifest.at.epoch,
        generation=generation,
        positions=manifest.positions,
        skips=left_out,
        rows_changed=sum(one.rows_changed for one in went),
        rows_removed=sum(one.rows_removed for one in went),
        seconds=job.clock.monotonic_s() - began_s,
        learned_again=learned_again,
    )


def plan_rollback(coordinator: Coordinator, epoch: int, skips: Skips) -> RollbackReport:
    """Report what a rollback would change, without performing it. Commits a checkpoint while training
    continues.

    Loads one shard at a time, or two if the changed rows are unknown. Raises the same errors as roll_back().
    """
    job = coordinator.job
    store, target, left_out = _checked(job, epoch, skips)
    coordinator.checkpoints.commit()
    present = store.present()
    changed = store.changed_since(target, present, job.shards)
    here = missing = 0
    for spec in job.layout.specs:
        restored = store.restore(target, spec, job.shards)
        if changed is None:
            before = store.restore(present, spec, job.shards)
            [by_table] = all_fids([before], [restored])
        else:
            by_table = changed[spec.shard]
        for table, fids in by_table.items():
            found = int(restored.table(table).contains(fids).sum())
            here += found
            missing += fids.size - found
    return RollbackReport(
        dry_run=True,
        from_epoch=present.at.epoch,
        to_epoch=epoch,
        epoch=job.epochs.newest + 1,
        generation=job.store.generation + 1,
        positions=target.positions,
        skips=left_out,
        rows_changed=here,
        rows_removed=missing,
        seconds=0.0,
        learned_again=difference(job.ownership.skips, left_out),
    )


def _checked(
    job: CoordinatorContext, epoch: int, skips: Skips
) -> tuple[CheckpointStore, Manifest, Skips]:
    """Validate a rollback. Return the store, the target checkpoint and the offset ranges to skip."""
    store = job.store.checkpoints("rollback")
    target = store.manifest_of(epoch)
    changed = differences(target.description, describe(job.layout.specs))
    if changed:
        raise IncompatibleModelError(store.url, changed)
    if state_in(target) is None and any(target.positions.values()):
        raise SpecError(
            f"checkpoint {epoch} has no readable worker state, so training cannot resume from it; "
            "choose another checkpoint"
        )
    return store, target, skips_from(job.plan, store, target, skips)


def _roll_back(
    job: CoordinatorContext,
    target: Manifest,
    present: Manifest,
    generation: int,
    requested: WaitReporter,
) -> FanoutResults[int, RolledBack]:
    sent, there, epoch = (
        without_worker_state(target),
        without_worker_state(present),
        job.epochs.newest,
    )
    answers = job.fanout.each(
        "roll back",
        job.leaders.all(),
        lambda _, one: one.instance.port.roll_back(job.term, sent, there, generation, epoch=epoch),
        _GO_BACK_S,
        requested,
    )
    answers.raise_first()
    return answers


def _commit(coordinator: Coordinator, target: Manifest, left_out: Skips) -> Manifest:
    """Commit the rollback, retrying through a brief store outage so that the work is not lost."""
    job = coordinator.job
    by_s = job.clock.monotonic_s() + _COMMIT_S
    while True:
        try:
            return coordinator.checkpoints.commit_all(worker=target.worker, skips=left_out)
        except StoreUnavailableError:
            if job.clock.monotonic_s() > by_s or job.lifecycle.stopped.wait(_RETRY_S):
                raise
