"""Change a running job's number of shards. Training pauses, and serving continues."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import ShardUnavailableError, SpecError
from trilith.cluster.coordinator.barrier import standstill
from trilith.cluster.coordinator.leaders import Occupant, ShardLeader
from trilith.cluster.coordinator.operations.snapshot import (
    STANDSTILL_S,
    await_checkpoint,
    await_upkeep,
    commit_present,
)
from trilith.cluster.coordinator.reports import ReshardReport
from trilith.cluster.coordinator.under_way import NOBODY
from trilith.ps.block.block import Cursor
from trilith.ps.buckets import MAX_SHARDS
from trilith.ps.routing_table import Leader

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

    from trilith.cluster.coordinator.checkpoint_store import CheckpointStore
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.fleet import ShardSeat
    from trilith.cluster.coordinator.job import Job
    from trilith.cluster.coordinator.under_way import Waiting
    from trilith.ps.shard_spec import ShardSpec
    from trilith.ps.store.manifest import Manifest, ShardChain

# Machines may have to be started for the new shards.
_ROOM_S = 600.0
_REPLACED_S = 60.0
# Each new shard is read from the store.
_RESTORE_S = 1_800.0
_LEAD_S = 60.0


def reshard(
    coordinator: Coordinator,
    shards: int,
    asked: Waiting = NOBODY,
    turn: Callable[[], AbstractContextManager[None]] = nullcontext,
) -> ReshardReport:
    """Change the number of shards.

    1. Create instances for the new shards, while training and other operations continue.
    2. Enter `turn`, and pause the workers with all shards at one position.
    3. Commit the current state.
    4. Write base snapshots of the new shards, under a generation of their own.
    5. Restore each new shard, if possible in a process that is not a leader.
    6. Make those processes lead at the next generation.
    7. Commit their base snapshots.
    8. Publish the new leaders atomically.
    9. Resume the workers, and stop surplus instances once the replicas have switched.

    Step 7 is the commit point. After a crash or error before it, the old shards remain, restored from step 3
    if their process was reused. Canceling is possible before step 4, and releases the new instances. Raises
    SpecError, JobBusyError, StoreError, ShardUnavailableError, OperationCancelledError.
    """
    job, supervisor = coordinator.job, coordinator.supervisor
    _checked(coordinator, shards)
    job.fleet.room_for(shards)
    there = _seated(job)
    supervisor.keep()
    try:
        job.fleet.resize(shards, _ROOM_S, asked)  # 1
        await_checkpoint(coordinator, asked)
        with turn():
            return _reshard(coordinator, shards, asked)
    except BaseException:
        if job.shards != shards:
            job.fleet.retire(max(there, job.shards))
        raise
    finally:
        supervisor.retire()  # 9
        job.lifecycle.woken.set()


def _reshard(coordinator: Coordinator, shards: int, asked: Waiting) -> ReshardReport:
    """Run steps 2 to 8. Validate again, because another operation may have changed the job."""
    job = coordinator.job
    store, specs = _checked(coordinator, shards)
    before = job.shards
    await_upkeep(job, store, asked)
    with (
        store.upkeep_held(),
        standstill(job, "resharding", STANDSTILL_S, asked),  # 2
        coordinator.leadership.suspended(_REPLACED_S, asked),
        coordinator.checkpoints.alone(asked),
    ):
        began_s = job.clock.monotonic_s()
        present = commit_present(coordinator, asked)  # 3
        asked.changes()
        try:
            at = Cursor(job.epochs.next(), job.store.draw())
            chains = store.reshard(present, shards, at)  # 4
            seats = _restored(coordinator, specs, replace(present, shards=chains), asked)  # 5
            generation = job.store.draw()
            led = _lead(job, seats, generation, asked)  # 6
            committed = _commit(coordinator, store, chains)  # 7
        except BaseException:
            # A process that was reused for a new shard no longer leads its old one.
            coordinator.supervisor.suspect(range(before))
            job.fleet.retire(before)
            raise
        coordinator.checkpoints.forget_rows()
        job.layout.specs = specs
        job.leaders.replace(led)  # 8
        job.fleet.nudge()
    return ReshardReport(
        dry_run=False,
        shards_before=before,
        shards_after=shards,
        epoch=job.epochs.newest,
        generation=generation,
        rows=sum(committed.rows.values()),
        seconds=job.clock.monotonic_s() - began_s,
    )


def _commit(
    coordinator: Coordinator, store: CheckpointStore, chains: Sequence[ShardChain]
) -> Manifest:
    """Make a checkpoint of the new shards. After an error, the store continues with the old ones."""
    before = store.chains
    store.begin_chains(chains)
    try:
        return coordinator.checkpoints.commit_chains()
    except BaseException:
        store.begin_chains(before)
        raise


def plan_reshard(coordinator: Coordinator, shards: int) -> ReshardReport:
    """Return the report of a dry run of reshard(). Raises SpecError."""
    job = coordinator.job
    _checked(coordinator, shards)
    newest = job.store.newest
    return ReshardReport(
        dry_run=True,
        shards_before=job.shards,
        shards_after=shards,
        epoch=job.epochs.newest + 3,
        generation=job.store.generation + 2,
        rows=0 if newest is None else sum(newest.rows.values()),
        seconds=0.0,
        room=job.fleet.room_for(shards),
    )


def _seated(job: Job) -> int:
    """Count the shards that have instances, including old shards that replicas still follow."""
    shards = job.shards
    while job.fleet.seats(shards):
        shards += 1
    return shards


def _checked(
    coordinator: Coordinator, shards: int
) -> tuple[CheckpointStore, tuple[ShardSpec, ...]]:
    job = coordinator.job
    store = job.store.checkpoints("resharding")
    if not 1 <= shards <= MAX_SHARDS:
        raise SpecError(f"the number of shards must be from 1 to {MAX_SHARDS:,}, not {shards}")
    if shards == job.shards:
        raise SpecError(f"the job has {shards} shard(s) already")
    if job.plan.train.grain == "example":
        raise SpecError(
            "cannot reshard a job that trains example by example, which needs a single shard; set "
            "train.grain: batch first"
        )
    if not job.publishing.is_on:
        raise SpecError(
            "cannot reshard while publishing is paused, because replicas must switch to the new "
            "shards; resume publishing first"
        )
    return store, job.plan.shard_specs(shards)


def _restored(
    coordinator: Coordinator, specs: Sequence[ShardSpec], manifest: Manifest, asked: Waiting
) -> list[ShardSeat]:
    """Restore the new shards, and return their instances in shard order."""
    job, leadership = coordinator.job, coordinator.leadership
    seats: dict[int, ShardSeat] = {}
    for spec in specs:
        led = job.leaders.of(spec.shard)
        found = [one.seat for one in leadership.candidates(spec.shard)]
        if not found:
            raise ShardUnavailableError(f"shard {spec.shard} of {len(specs)}", "no process is up")
        idle = [seat for seat in found if led is None or seat.name != led.seat.name]
        seats[spec.shard] = (idle or found)[0]
    answers = job.fanout.each(
        "restore",
        {shard: Occupant(seat, seat.process) for shard, seat in seats.items()},
        lambda shard, one: leadership.restore(one.seat, specs[shard], len(specs), manifest),
        _RESTORE_S,
        asked,
    )
    answers.raise_first()
    return [seats[spec.shard] for spec in specs]


def _lead(
    job: Job, seats: Sequence[ShardSeat], generation: int, asked: Waiting
) -> list[ShardLeader]:
    epoch = job.epochs.newest
    answers = job.fanout.each(
        "lead",
        {shard: Occupant(seat, seat.process) for shard, seat in enumerate(seats)},
        lambda _, one: one.seat.port.lead(job.term, generation, epoch=epoch),
        _LEAD_S,
        asked,
    )
    answers.raise_first()
    return [
        ShardLeader(Leader(shard, status.address, generation), seats[shard], status.process)
        for shard, status in sorted(answers.results.items())
    ]
