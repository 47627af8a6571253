"""Roll all shards back to a checkpoint, optionally skipping ranges of the stream from then on."""

from __future__ import annotations

from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.crash_points import crash_point
from trilith.base.errors import (
    CorruptFileError,
    FileMissingError,
    NoCheckpointError,
    NotLeadingError,
    PsError,
    ShardUnavailableError,
    SpecError,
    StoreUnavailableError,
    TableFullError,
)
from trilith.cluster.coordinator.checkpointing.barrier import paused_workers
from trilith.cluster.coordinator.checkpointing.loop_barrier import fence_shards
from trilith.cluster.coordinator.context import without_worker_state
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER
from trilith.cluster.coordinator.operations.resharding import reshard
from trilith.cluster.coordinator.operations.snapshot import (
    PAUSE_WORKERS_S,
    await_checkpoint,
    commit_current_state,
)
from trilith.cluster.coordinator.partitions.frozen_weights import reason_records_would_stay
from trilith.cluster.coordinator.partitions.skip_ranges import resolve_skip_ranges
from trilith.cluster.coordinator.reports import RollbackReport
from trilith.cluster.coordinator.state.leaders import make_deadline_extender
from trilith.cluster.coordinator.stream_state import misaligned_in_checkpoint
from trilith.job.changes.review import Use, review_change
from trilith.ps.block.block import Cursor
from trilith.ps.server.port import LOAD_S
from trilith.ps.store.changes.reset_filter import build_reset_filter
from trilith.ps.store.reading.restore import explain_full_table
from trilith.ps.store.removals.clean import require_clean, with_all_offsets
from trilith.ps.store.removals.ranges import subtract_ranges
from trilith.ps.store.writer import WrittenEpoch
from trilith.ps.stream import Stage, current_stream_stage
from trilith.worker.accounting.state import read_worker_state

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.engine.checkpoint_store import CheckpointStore
    from trilith.ps.server.port import RollbackResult, ShardPort
    from trilith.ps.store.changes.reset_filter import ResetFilter
    from trilith.ps.store.manifest import Manifest, ShardChain, Skips
    from trilith.ps.store.removals.skips import SkipHistory

# How long to wait for running leader elections.
_ELECTIONS_TIMEOUT_S = 60.0
# How long to retry the commit during a store outage.
_COMMIT_S = 60.0
_RETRY_S = 0.5


class _ValidRollback(NamedTuple):
    """A rollback that has passed its checks.

    skipped, lifted: The changes to the job's history of skipped ranges.
    all_skips: The ranges that the job leaves out afterward.
    """

    target: Manifest
    skipped: Skips
    lifted: Skips
    all_skips: Skips


def prepare_rollback(
    coordinator: Coordinator,
    epoch: int,
    skips: Skips,
    reporter: WaitReporter,
    *,
    lifts: bool = False,
) -> None:
    """Validate a rollback and wait for the store, without blocking other operations.

    The shards read the whole checkpoint. An error at this point leaves them untouched, whereas a later error
    makes all of them reload.
    """
    reporter.report_waiting("the store")
    with _validate_rollback(coordinator.job, epoch, skips, lifts=lifts) as rollback:
        # A missing leader is no error here, because roll_back() waits until it has been replaced.
        with suppress(ShardUnavailableError, NotLeadingError):
            _compare_with_checkpoint(coordinator.job, rollback.target, reporter)
        await_checkpoint(coordinator, reporter)


def roll_back(
    coordinator: Coordinator,
    epoch: int,
    skips: Skips,
    reporter: WaitReporter = NO_REPORTER,
    *,
    lifts: bool = False,
    is_binding: bool = True,
) -> RollbackReport:
    """Roll the model back to a checkpoint, and replay the stream from that checkpoint's offsets.

    1. Pause the workers with all shards at the same offsets, and lock out other changes.
    2. Commit the current state, so that the rollback can be undone.
    3. Get a new generation (fencing token).
    4. Roll back every shard leader. Standbys and replicas receive the difference as a normal update.
    5. Commit a checkpoint with the target's worker state and the new skip ranges. If a difference is too
       large for one update, the checkpoint has new base snapshots, from which all processes reload.
    6. Revoke the workers' assignments, so that they get new ones.
    7. Publish the new generation, which fences workers with the old skip ranges, and resume the workers.
    8. Add `skips` to the job's history, so that no later return to an older checkpoint forgets them.

    lifts: Whether to train on the ranges that the job has skipped since the checkpoint.
    is_binding: Whether the other models that have trained on `skips` must go back too.

    Step 5 is the commit point. After a crash or error before it, the shards are restored from step 2, because
    a rolled-back shard may have trained on a range that the job still skips. Canceling is possible before
    step 3. Raises JobBusyError, NoCheckpointError, StoreError, ShardUnavailableError, IncompatibleModelError,
    or SpecError if the checkpoint has trained on skipped records.
    """
    job = coordinator.job
    with (
        _validate_rollback(
            job, epoch, skips, job.notify, lifts=lifts, is_binding=is_binding
        ) as rollback,
        _use_checkpoint_layout(coordinator, rollback.target, reporter),
    ):
        return _roll_back(coordinator, rollback, reporter, is_binding=is_binding)


@contextmanager
def _use_checkpoint_layout(
    coordinator: Coordinator, target: Manifest, reporter: WaitReporter
) -> Iterator[None]:
    """Give the job the checkpoint's number of shards within the context, if the checkpoint needs them.

    Rows at different stream offsets cannot share a shard, so their shards must catch up before they merge.
    """
    job = coordinator.job
    shards = coordinator.job.shard_count
    if target.aligned or len(target.shards) == shards:
        yield
        return

    job.notify(
        f"checkpoint {target.at.epoch} has {len(target.shards)} shards at different stream offsets, so "
        f"the job reshards to {len(target.shards)}, rolls back, and returns to {shards}"
    )
    reshard(coordinator, len(target.shards), reporter, is_detour=True)
    try:
        yield
    finally:
        try:
            reshard(coordinator, shards, reporter, is_detour=True)
        except PsError as error:
            job.notify(
                f"the job continues with {job.shard_count} shards: {error}; run ps-admin reshard --shards "
                f"{shards}"
            )


def _roll_back(
    coordinator: Coordinator, rollback: _ValidRollback, reporter: WaitReporter, *, is_binding: bool
) -> RollbackReport:
    """Perform the steps of roll_back()."""
    job = coordinator.job
    target = rollback.target
    all_skips = rollback.all_skips
    learned_again = subtract_ranges(job.ownership.skips, all_skips)

    assigned = job.ownership.partition_owners()

    crash_point("rollback.pause")
    with (
        paused_workers(job, "rollback", PAUSE_WORKERS_S, reporter),
        coordinator.leadership.suspend_elections(_ELECTIONS_TIMEOUT_S, reporter),
        coordinator.checkpoints.block_checkpoints(reporter),
    ):
        began_s = job.clock.monotonic_s()
        crash_point("rollback.save_present")
        present = commit_current_state(coordinator, reporter)

        job.deletions.prepare_return_to(target.at.epoch)
        newly_skipped = subtract_ranges(all_skips, job.ownership.skips)
        if newly_skipped:
            job.sample.discard()  # the recent examples may be the bad data

        # A checkpoint without staged offsets precedes the live stage. A job without stages ignores this value.
        stage = current_stream_stage(target.positions) or "history"
        manifest, generation, results = switch_to_checkpoint(
            coordinator, target, present, all_skips, stage, reporter
        )
        coordinator.rolled_back = manifest
        if target.positions != present.positions:
            # A stop must not train on the records again that were just rolled back.
            coordinator.training.had_finished = False

    job.lifecycle.woken.set()
    job.fleet.request_heartbeat()

    partitions = {*present.positions, *assigned}

    def record_change(history: SkipHistory) -> SkipHistory:
        now_us = job.clock.now_us()
        history = history.with_lifted(rollback.lifted, now_us)
        return history.with_skipped(rollback.skipped, now_us, partitions, is_binding=is_binding)

    crash_point("rollback.save_skips")
    _commit(job, lambda: job.skips.change(record_change))
    _wait_for_restores(coordinator, reporter)

    return RollbackReport(
        dry_run=False,
        from_epoch=present.at.epoch,
        to_epoch=target.at.epoch,
        epoch=manifest.at.epoch,
        generation=generation,
        positions=manifest.positions,
        skips=all_skips,
        rows_changed=sum(result.rows_changed for result in results),
        rows_removed=sum(result.rows_removed for result in results),
        seconds=job.clock.monotonic_s() - began_s,
        learned_again=learned_again,
    )


def _wait_for_restores(coordinator: Coordinator, reporter: WaitReporter) -> None:
    """Wait until every shard has a leader, the restores stall, or the job stops. Raises a failed election's error."""
    job = coordinator.job
    remaining_s = coordinator.leadership.make_stall_timer(LOAD_S)
    while not job.leaders.wait_for_leaders(_RETRY_S):
        if failure := coordinator.leadership.failure:
            raise failure
        if not remaining_s() or job.lifecycle.stopped.is_set():
            return
        reporter.report_waiting("the shards to be restored")


def switch_to_checkpoint(
    coordinator: Coordinator,
    target: Manifest,
    present: Manifest,
    all_skips: Skips,
    stage: Stage | None,
    reporter: WaitReporter,
) -> tuple[Manifest, int, list[RollbackResult]]:
    """Perform steps 3 to 7 of roll_back(). Return the new checkpoint, its generation and the shards' results.

    The caller has paused the workers, suspended elections, blocked checkpoints, and committed `present`.
    stage: The stage of the stream to continue with, or None to keep the current one.
    """
    job = coordinator.job
    reporter.mark_uncancelable()
    if job.loop is not None:
        job.loop.begin_history()
        fence_shards(job)
    crash_point("rollback.next_generation")
    generation = job.store.next_generation()

    target_for_shards = without_worker_state(target)
    present_for_shards = without_worker_state(present)
    newest_epoch = job.epochs.newest

    def roll_back_shard(port: ShardPort) -> RollbackResult:
        return port.roll_back(
            job.term, target_for_shards, present_for_shards, generation, epoch=newest_epoch
        )

    try:
        crash_point("rollback.roll_back_shards")
        results = _call_all_leaders(job, "roll back", roll_back_shard, reporter)
        crash_point("rollback.commit")
        manifest = _save_rollback(coordinator, target, all_skips, results, reporter)
    except Exception:
        # Include shards that did not respond, because their command may still arrive.
        _restore_leaders(coordinator)
        raise

    uneven = misaligned_in_checkpoint(target)
    crash_point("rollback.revoke_partitions")
    job.ownership.revoke(
        all_skips, read_worker_state(target), stage=stage, uneven=uneven, positions=target.positions
    )

    crash_point("rollback.route")
    for shard, leader in job.leaders.by_shard().items():
        routing_entry = replace(leader.leader, generation=generation)
        job.leaders.put(shard, replace(leader, leader=routing_entry))
    return manifest, generation, results


def plan_rollback(
    coordinator: Coordinator, epoch: int, skips: Skips, *, lifts: bool = False
) -> RollbackReport:
    """Report what a rollback would change, without performing it. Raises the same errors as roll_back().

    This commits a checkpoint while training continues. The shard leaders then compare their rows with the target.
    """
    job = coordinator.job
    with _validate_rollback(job, epoch, skips, lifts=lifts) as (target, _, _, all_skips):
        coordinator.checkpoints.commit()
        present = job.store.require_store("rollback").require_checkpoint()
        results = _compare_with_checkpoint(job, target, NO_REPORTER)
    return RollbackReport(
        dry_run=True,
        from_epoch=present.at.epoch,
        to_epoch=epoch,
        epoch=job.epochs.newest + 1,
        generation=job.store.generation + 1,
        positions=target.positions,
        skips=all_skips,
        rows_changed=sum(result.rows_changed for result in results),
        rows_removed=sum(result.rows_removed for result in results),
        seconds=0.0,
        learned_again=subtract_ranges(job.ownership.skips, all_skips),
    )


def _compare_with_checkpoint(
    job: CoordinatorContext, target: Manifest, reporter: WaitReporter
) -> list[RollbackResult]:
    # Only rows are compared, so their stream offsets need not agree.
    manifest = replace(without_worker_state(target), aligned=True)
    return _call_all_leaders(job, "compare", lambda port: port.compare(manifest), reporter)


@contextmanager
def _validate_rollback(
    job: CoordinatorContext,
    epoch: int,
    skips: Skips,
    notify: Callable[[str], None] = lambda _: None,
    *,
    lifts: bool,
    is_binding: bool = True,
) -> Iterator[_ValidRollback]:
    """Validate a rollback, and keep its checkpoint from pruning.

    notify: Receives the comparison of the two models, if another job file or code wrote the checkpoint.
    """
    store = job.store.require_store("rollback")
    target = store.manifest_at(epoch)
    has_workers = job.loop is None
    if has_workers and read_worker_state(target) is None and any(target.positions.values()):
        raise SpecError(
            f"checkpoint {epoch} has no readable worker state, so training cannot resume from it; "
            "choose another checkpoint"
        )

    with store.maintenance.pin_checkpoint(target.at):
        # Read the manifest again, because pruning may have deleted the checkpoint before it was pinned.
        intact = store.without_damage(store.manifest_at(epoch), set())
        if intact is None:
            raise NoCheckpointError(
                f"checkpoint {epoch} is missing files; choose another checkpoint (see ps-admin list)"
            )
        skipped = resolve_skip_ranges(job.plan, store, target, skips)
        reached = with_all_offsets(store.location, target)
        if (
            skipped
            and is_binding
            and (reason := reason_records_would_stay(job.plan, reached, skipped))
        ):
            raise SpecError(f"the skipped records would stay in the model, because {reason}")

        now_us = job.clock.now_us()
        history = job.skips.current.with_undated(job.ownership.skips)
        lifted = history.liftable_at(reached) if lifts else {}
        history = history.with_lifted(lifted, now_us)
        require_clean(store.location, target, history)
        all_skips = history.with_skipped(skipped, now_us).ranges_after(reached)

        review = review_change(job.plan, store.location, intact, Use.ROLL_BACK)
        for message in review.messages:
            notify(message)
        yield _ValidRollback(review.apply_to(target, job.plan), skipped, lifted, all_skips)


def _call_all_leaders(
    job: CoordinatorContext,
    what: str,
    call: Callable[[ShardPort], RollbackResult],
    reporter: WaitReporter,
) -> list[RollbackResult]:
    leaders = job.leaders.by_shard()
    extend = make_deadline_extender("load")
    if len(leaders) < job.shard_count:
        raise ShardUnavailableError("a shard", "its leader is being replaced")

    responses = job.fanout.call_all(
        what, leaders, lambda _, leader: call(leader.instance.port), LOAD_S, reporter, extend
    )
    try:
        responses.raise_first_error()
    except TableFullError as error:
        raise explain_full_table(error, job.layout.specs[0], job.shard_count) from error
    return list(responses.results.values())


def _save_rollback(
    coordinator: Coordinator,
    target: Manifest,
    skips: Skips,
    results: list[RollbackResult],
    reporter: WaitReporter,
) -> Manifest:
    """Commit the rollback as an update, or as base snapshots if a difference is too large."""
    job = coordinator.job
    checkpoints = coordinator.checkpoints
    if not any(result.is_too_large for result in results):
        return _commit(job, lambda: checkpoints.commit_all(worker=target.worker, skips=skips))

    reporter.report_waiting("new base snapshots to be written")
    manifest = _commit_as_base_snapshots(job, target, skips)
    _restore_leaders(coordinator)
    return manifest


def _restore_leaders(coordinator: Coordinator) -> None:
    """Make every shard reload the newest checkpoint, in the background."""
    for shard in range(coordinator.job.shard_count):
        coordinator.job.leaders.remove_leader(shard)
        coordinator.leadership.ensure_leader(shard, may_keep=False)


def _commit_as_base_snapshots(job: CoordinatorContext, target: Manifest, skips: Skips) -> Manifest:
    """Commit the target as new base snapshots. No live copy of a shard is recent enough to lead after that."""
    store = job.store.require_store("rollback")
    convert = build_reset_filter(target, job.layout.specs)

    def commit() -> Manifest:
        epoch = job.epochs.next_epoch()
        # The base snapshots hold all rows, so this epoch has no blocks.
        written = WrittenEpoch(
            headers={},
            n_bytes=0,
            at=epoch,
            worker=target.worker,
            skips=skips,
            rows=target.rows,
            event_ts_us=target.event_ts_us,
        )
        return store.commit(written)

    with store.compaction_canceled(), store.maintenance_paused():
        old_chains = store.chains
        chains = _write_base_snapshots(job, store, target, convert)

        # A job must continue at a higher generation than that of its base snapshots.
        store.next_generation()
        store.replace_chains(chains)
        try:
            return _commit(job, commit)
        except BaseException:
            store.replace_chains(old_chains)
            raise


def _write_base_snapshots(
    job: CoordinatorContext, store: CheckpointStore, target: Manifest, convert: ResetFilter
) -> tuple[ShardChain, ...]:
    """Rewrite a checkpoint as one base snapshot per shard. After a damaged file, retry with files that replace it."""
    damaged: set[str] = set()
    source = target
    while True:
        at = Cursor(job.epochs.next_epoch(), store.next_generation())
        try:
            return store.make_restorer().reshard(source, job.shard_count, at, convert)
        except (CorruptFileError, FileMissingError) as error:
            damaged.add(error.name)
            intact = store.without_damage(target, damaged)
            if intact is None:
                raise
            source = intact


def _commit[T](job: CoordinatorContext, commit: Callable[[], T]) -> T:
    """Commit the rollback, retrying through a brief store outage so that the work is not lost."""
    deadline_s = job.clock.monotonic_s() + _COMMIT_S
    while True:
        try:
            return commit()
        except StoreUnavailableError:
            if job.clock.monotonic_s() > deadline_s or job.lifecycle.stopped.wait(_RETRY_S):
                raise
