"""Respond to the requests of a user's own loop that change no table: its schema, and its heartbeats."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError
from trilith.cluster.coordinator.checkpointing.barrier import poll_leaders
from trilith.cluster.coordinator.checkpointing.loop_barrier import require_loop
from trilith.cluster.coordinator.loop.reports import FeatureInfo, LoopState, TableInfo, TablesSchema
from trilith.ps.admission import admits_all
from trilith.ps.loop import LOOP
from trilith.ps.state.names import filter_name_tables
from trilith.ps.table import SlotPolicy

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.ps.server.port import ShardServerStatus

# How long the standbys may take to apply a model version, before a checkpoint is committed instead.
_STANDBYS_S = 2.0
_POLL_S = 0.01


def describe_tables(job: CoordinatorContext) -> TablesSchema:
    require_loop(job)
    spec = job.layout.specs[0]
    tables = {table.name: table for table in spec.tables}
    named_slots = {
        policy.slot for name in filter_name_tables(tables) for policy in tables[name].slots
    }

    features = []
    for feature in spec.features or ():
        if not feature.in_use or feature.slot is None or feature.table is None:
            continue
        policies = {policy.slot: policy for policy in tables[feature.table].slots}
        policy = policies.get(feature.slot, SlotPolicy(feature.slot))
        features.append(
            FeatureInfo(
                feature.name,
                feature.slot,
                feature.table,
                policy.ttl_s,
                is_filtered=not admits_all(policy.admission),
                keeps_names=feature.slot in named_slots,
            )
        )

    embeddings = [
        TableInfo(table.name, table.width, table.optimizer)
        for table in spec.tables
        if not table.is_state_table
    ]
    return TablesSchema(features, embeddings, _latest_event_ts_us(job))


def _latest_event_ts_us(job: CoordinatorContext) -> int:
    """Return the leaders' latest event time, or that of the newest checkpoint while they are being replaced."""
    newest = job.store.newest
    saved_us = 0 if newest is None else newest.event_ts_us
    shards = [leader.status for leader in poll_leaders(job) or ()]
    return max((shard.event_ts_us for shard in shards if shard is not None), default=saved_us)


def loop_heartbeat(coordinator: Coordinator, writer: str, *, is_leaving: bool) -> LoopState:
    """Record a session's heartbeat, and return the state that it needs. A reader passes "" as `writer`."""
    job = coordinator.job
    gate = require_loop(job)
    access = job.fleet.data_access
    assert access is not None  # noqa: S101  # the shards of a job of tables alone always listen
    if job.lifecycle.stopped.is_set():
        raise JobBusyError("the job has stopped; start it again")

    # A pause is requested before it issues its token, so this order never gives that token without the pause.
    token = gate.record_heartbeat(writer, is_leaving=is_leaving)
    is_paused = job.barrier.request_id is not None or coordinator.supervisor.unsaved.pauses_training
    # A rollback begins its history before it changes a shard, so the history must be read last.
    safe_step = _safe_step(job, coordinator.supervisor.seen) if job.has_standbys else None
    return LoopState(
        history=gate.history.number,
        routing=job.leaders.routing_table,
        access=access,
        token=token,
        is_held=gate.is_held,
        is_paused=is_paused,
        has_writer=gate.has_writer,
        safe_step=safe_step,
    )


def make_safe(coordinator: Coordinator, step: int) -> int:
    """Copy the leaders' steps to the standbys, or to the store if those do not reach `step`. Return the safe step."""
    job = coordinator.job
    require_loop(job)
    coordinator.checkpoints.seal()

    deadline_s = job.clock.monotonic_s() + _STANDBYS_S
    while job.clock.monotonic_s() < deadline_s and not job.lifecycle.stopped.wait(_POLL_S):
        statuses = {
            candidate.instance.name: candidate.status
            for shard in range(job.shard_count)
            for candidate in coordinator.leadership.candidates(shard)
        }
        if (safe_step := _safe_step(job, statuses)) >= step:
            return safe_step

    coordinator.checkpoints.commit()
    return _safe_step(job, coordinator.supervisor.seen)


def _safe_step(job: CoordinatorContext, statuses: Mapping[str, ShardServerStatus]) -> int:
    """Return the step that every shard has in the newest checkpoint or in a standby. `statuses` is by instance."""
    newest = job.store.newest
    shard_count = job.shard_count
    saved = [0] * shard_count
    if newest is not None and len(newest.shards) == shard_count:
        saved = [chain.positions.get(LOOP, 0) for chain in newest.shards]
    return min(max(step, _standby_step(job, shard, statuses)) for shard, step in enumerate(saved))


def _standby_step(
    job: CoordinatorContext, shard: int, statuses: Mapping[str, ShardServerStatus]
) -> int:
    """Return the highest step that a standby has copied from the shard's current leader, or 0."""
    leader = job.leaders.leader_of(shard)
    if leader is None:
        return 0

    steps = [0]
    for instance in job.fleet.instances(shard):
        status = statuses.get(instance.name)
        if status is None or status.cursor is None or instance.name == leader.instance.name:
            continue
        # A standby that has not applied a rollback yet is at a step of another history.
        is_current = status.cursor.generation == leader.leader.generation
        if is_current and status.process == instance.process:
            steps.append(status.positions.get(LOOP, 0))
    return max(steps)
