"""Change a running job's number of shards. Training pauses, and serving continues."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.crash_points import crash_point
from trilith.base.errors import ShardUnavailableError, SpecError
from trilith.cluster.coordinator.checkpointing.barrier import paused_workers
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER
from trilith.cluster.coordinator.operations.snapshot import (
    PAUSE_WORKERS_S,
    await_checkpoint,
    await_maintenance,
    commit_current_state,
)
from trilith.cluster.coordinator.reports import ReshardReport
from trilith.cluster.coordinator.state.leaders import (
    InstanceProcess,
    ShardLeader,
    make_deadline_extender,
)
from trilith.ps.block.block import Cursor
from trilith.ps.net.routing_table import Leader
from trilith.ps.server.port import LOAD_S
from trilith.ps.shard.buckets import MAX_SHARDS

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.fleet import ShardInstance
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.engine.checkpoint_store import CheckpointStore
    from trilith.ps.server.port import ShardServerStatus
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.manifest import Manifest, ShardChain

# Machines may have to be started for the new shards.
_CAPACITY_TIMEOUT_S = 600.0
# How long to wait for running leader elections.
_ELECTIONS_TIMEOUT_S = 60.0
# How long a restored process may take to become the leader.
_LEAD_S = 60.0


def reshard(
    coordinator: Coordinator,
    shards: int,
    reporter: WaitReporter = NO_REPORTER,
    turn: Callable[[], AbstractContextManager[None]] = nullcontext,
    *,
    is_detour: bool = False,
) -> ReshardReport:
    """Change the number of shards of a running job.

    1. Create instances for the new shards, while training and other operations continue.
    2. Take the operation lock `turn`, and pause the workers with all shards at the same stream offsets.
    3. Commit a checkpoint of the old shards.
    4. Write full snapshots of the new shards, under a new fencing token.
    5. Restore each new shard, if possible in a process that is not a leader.
    6. Make those processes the leaders, with the next fencing token.
    7. Commit the new snapshots.
    8. Publish the new leaders atomically.
    9. Resume the workers, and stop surplus instances once the replicas have switched.

    Step 7 is the commit point. After a crash or error before it, the old shards remain, restored from step 3
    if their process was reused. Canceling is possible before step 4, and releases the new instances. Raises
    SpecError, JobBusyError, StoreError, ShardUnavailableError, OperationCancelledError.

    is_detour: Whether this is one of two reshardings that cancel out, which paused replicas need not follow.
    """
    job = coordinator.job
    supervisor = coordinator.supervisor
    _validate_reshard(coordinator, shards, is_detour=is_detour)
    # This raises early if the cluster can never have the capacity.
    job.fleet.describe_capacity(shards)

    running_shards = _running_shard_count(job)
    supervisor.cancel_retirement()
    try:
        crash_point("reshard.resize")
        job.fleet.resize(shards, _CAPACITY_TIMEOUT_S, reporter)
        await_checkpoint(coordinator, reporter)
        with turn():
            store, specs = _validate_reshard(coordinator, shards, is_detour=is_detour)
            return _reshard(coordinator, store, specs, reporter)
    except BaseException:
        # The new layout did not take effect, so stop only the instances that step 1 added.
        if job.shard_count != shards:
            job.fleet.retire(max(running_shards, job.shard_count))
        raise
    finally:
        crash_point("reshard.retire")
        supervisor.retire()
        job.lifecycle.woken.set()


def _reshard(
    coordinator: Coordinator,
    store: CheckpointStore,
    specs: tuple[ShardSpec, ...],
    reporter: WaitReporter,
) -> ReshardReport:
    """Perform steps 2 to 8 of reshard(), and resume the workers. The caller holds the operation lock."""
    job = coordinator.job
    shards = len(specs)
    old_shard_count = job.shard_count
    # Let a running compaction end before the workers pause, which keeps the pause short.
    with store.compaction_canceled():
        await_maintenance(job, store, reporter)

    crash_point("reshard.pause")
    with (
        store.compaction_canceled(),  # another compaction may have started since
        store.maintenance_paused(),
        paused_workers(job, "resharding", PAUSE_WORKERS_S, reporter),
        coordinator.leadership.suspend_elections(_ELECTIONS_TIMEOUT_S, reporter),
        coordinator.checkpoints.block_checkpoints(reporter),
    ):
        began_s = job.clock.monotonic_s()
        crash_point("reshard.save_present")
        present = commit_current_state(coordinator, reporter)

        reporter.mark_uncancelable()
        try:
            at = Cursor(job.epochs.next_epoch(), job.store.next_generation())
            crash_point("reshard.write_bases")
            chains = store.reshard(present, shards, at)

            crash_point("reshard.restore")
            instances = _restore_new_shards(
                coordinator, specs, replace(present, shards=chains), reporter
            )

            generation = job.store.next_generation()
            crash_point("reshard.lead")
            leaders = _activate_leaders(job, instances, generation, reporter)

            crash_point("reshard.commit")
            committed = _commit_new_shards(coordinator, store, chains)
        except BaseException:
            # A process that was reused for a new shard no longer leads its old one.
            coordinator.supervisor.report_unresponsive(range(old_shard_count))
            job.fleet.retire(old_shard_count)
            raise

        coordinator.checkpoints.clear_row_counts()
        job.layout.specs = specs
        crash_point("reshard.route")
        job.leaders.replace(leaders)
        job.fleet.request_heartbeat()

    return ReshardReport(
        dry_run=False,
        shards_before=old_shard_count,
        shards_after=shards,
        epoch=job.epochs.newest,
        generation=generation,
        rows=sum(committed.rows.values()),
        seconds=job.clock.monotonic_s() - began_s,
    )


def _commit_new_shards(
    coordinator: Coordinator, store: CheckpointStore, chains: Sequence[ShardChain]
) -> Manifest:
    """Commit a checkpoint of the new shards. If that fails, the store keeps the old shard layout."""
    old_chains = store.chains
    store.replace_chains(chains)
    try:
        return coordinator.checkpoints.commit_chains()
    except BaseException:
        store.replace_chains(old_chains)
        raise


def plan_reshard(coordinator: Coordinator, shards: int) -> ReshardReport:
    """Return the report of a dry run of reshard(). Raises SpecError."""
    job = coordinator.job
    _validate_reshard(coordinator, shards)
    newest = job.store.newest
    return ReshardReport(
        dry_run=True,
        shards_before=job.shard_count,
        shards_after=shards,
        # Steps 3, 4 and 7 each take an epoch. Steps 4 and 6 each take a generation.
        epoch=job.epochs.newest + 3,
        generation=job.store.generation + 2,
        rows=0 if newest is None else sum(newest.rows.values()),
        seconds=0.0,
        room=job.fleet.describe_capacity(shards),
    )


def _running_shard_count(job: CoordinatorContext) -> int:
    """Count the shards that have processes, including old shards that replicas still read from."""
    shards = job.shard_count
    while job.fleet.instances(shards):
        shards += 1
    return shards


def _validate_reshard(
    coordinator: Coordinator, shards: int, *, is_detour: bool = False
) -> tuple[CheckpointStore, tuple[ShardSpec, ...]]:
    """Return the store and the specs of the new shards. Raises SpecError."""
    job = coordinator.job
    store = job.store.require_store("resharding")
    if not 1 <= shards <= MAX_SHARDS:
        raise SpecError(f"the number of shards must be from 1 to {MAX_SHARDS:,}, not {shards}")
    if shards == job.shard_count:
        raise SpecError(f"the job has {shards} shard(s) already")
    if job.plan.needs_local_shard:
        raise SpecError(
            "cannot reshard a job that trains example by example without the kalman optimizer; set "
            "train.grain: batch first"
        )
    if not job.publishing.is_enabled and not is_detour:
        raise SpecError(
            "cannot reshard while publishing is paused, because replicas need model updates to switch "
            "to the new shards; resume publishing first"
        )
    return store, job.plan.shard_specs(shards)


def _restore_new_shards(
    coordinator: Coordinator,
    specs: Sequence[ShardSpec],
    manifest: Manifest,
    reporter: WaitReporter,
) -> list[ShardInstance]:
    """Restore the new shards, and return their instances in shard order."""
    job = coordinator.job
    leadership = coordinator.leadership
    instances = {
        spec.shard: _choose_instance(coordinator, spec.shard, len(specs)) for spec in specs
    }
    processes = {
        shard: InstanceProcess(instance, instance.process) for shard, instance in instances.items()
    }

    def restore(shard: int, process: InstanceProcess) -> ShardServerStatus:
        return leadership.restore(process.instance, specs[shard], len(specs), manifest)

    responses = job.fanout.call_all(
        "restore", processes, restore, LOAD_S, reporter, make_deadline_extender("load")
    )
    responses.raise_first_error()
    return [instances[spec.shard] for spec in specs]


def _choose_instance(coordinator: Coordinator, shard: int, shard_count: int) -> ShardInstance:
    """Choose the instance for a new shard, preferably one that does not lead the old shard."""
    old_leader = coordinator.job.leaders.leader_of(shard)
    instances = [candidate.instance for candidate in coordinator.leadership.candidates(shard)]
    if not instances:
        raise ShardUnavailableError(
            f"shard {shard} of {shard_count}", "no process is running for this shard"
        )

    for instance in instances:
        if old_leader is None or instance.name != old_leader.instance.name:
            return instance
    return instances[0]


def _activate_leaders(
    job: CoordinatorContext,
    instances: Sequence[ShardInstance],
    generation: int,
    reporter: WaitReporter,
) -> list[ShardLeader]:
    """Tell the restored instances to lead, and return them as leaders in shard order, without publishing them."""
    epoch = job.epochs.newest

    def lead(_: int, process: InstanceProcess) -> ShardServerStatus:
        status = process.instance.port.lead(job.term, generation, epoch=epoch)
        job.prepare_leader(process.instance.port)
        return status

    processes = {
        shard: InstanceProcess(instance, instance.process)
        for shard, instance in enumerate(instances)
    }
    responses = job.fanout.call_all("lead", processes, lead, _LEAD_S, reporter)
    responses.raise_first_error()
    return [
        ShardLeader(Leader(shard, status.address, generation), instances[shard], status.process)
        for shard, status in sorted(responses.results.items())
    ]
