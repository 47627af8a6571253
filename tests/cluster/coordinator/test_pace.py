"""A large job slows its heartbeats down and still counts every example; a small one keeps its pace."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.clock import ManualClock
from trilith.cluster.coordinator import pace
from trilith.cluster.coordinator.partitions.ownership import SILENT_S
from trilith.cluster.coordinator.state.members import Members
from trilith.serving.config import MAX_REPLICAS
from trilith.worker.accounting.state import WorkerState
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics
from trilith.worker.reporting.heartbeat import WorkerHeartbeat

if TYPE_CHECKING:
    from collections.abc import Callable

    import pytest

    from tests.cluster.coordinator.world import World


def test_heartbeats_slow_down_beyond_32_workers_without_causing_timeouts() -> None:
    assert pace.heartbeat_interval_s(32) == 0.25
    assert pace.heartbeat_interval_s(256) == 4.8
    assert pace.heartbeat_interval_s(1_024) < SILENT_S / 2


def test_checkpoint_and_rebalance_intervals_grow_with_the_worker_count() -> None:
    assert (pace.checkpoint_interval_s(32, 0.1), pace.heartbeat_scan_interval_s(32)) == (0.1, 0.0)
    assert (pace.checkpoint_interval_s(256, 1.0), pace.heartbeat_scan_interval_s(256)) == (
        12.0,
        1.5,
    )
    assert pace.checkpoint_interval_s(256, 60.0) == 60.0


def test_publish_and_poll_intervals_grow_only_beyond_16_shards() -> None:
    assert (pace.seal_interval_s(16, 2, 0.05), pace.shard_poll_interval_s(16)) == (0.05, 0.0)
    assert (pace.seal_interval_s(64, 2, 0.25), pace.shard_poll_interval_s(64)) == (1.0, 4.0)
    assert pace.seal_interval_s(64, 2, 5.0) == 5.0


def test_the_most_replicas_load_the_job_no_more_than_half_as_many() -> None:
    assert pace.seal_interval_s(1, 64, 0.05) == 0.05
    assert pace.replica_heartbeat_interval_s(128) is None

    assert pace.seal_interval_s(1, 128, 0.25) == 0.5
    assert pace.seal_interval_s(1, MAX_REPLICAS, 0.25) == 1.0
    assert pace.replica_heartbeat_interval_s(MAX_REPLICAS) == 1.0


def test_withdrawals_reach_any_number_of_parts_within_two_seconds() -> None:
    assert pace.replica_heartbeat_interval_s(64 * MAX_REPLICAS) < 2.0


def test_job_with_slow_heartbeats_checkpoints_up_to_date_worker_offsets(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    # 2 workers then report every 2 s, as 128 do.
    monkeypatch.setattr(pace, "_PROMPT_WORKERS", 1)
    monkeypatch.setattr(pace, "_HEARTBEATS_PER_S", 1)
    world = make_world(workers=2, lengths={"p": 1_000, "q": 1_000})
    world.start()
    world.train_past(100)
    calls: list[str] = []
    world.cluster.network.observers.append(lambda name, _, done: done and calls.append(name))
    world.scheduler.sleep(10.0)
    assert 8 <= calls.count("worker_heartbeat") <= 12
    newest = world.newest()
    counted = WorkerState.decode(newest.worker).positions
    assert all(counted[name] >= at > 100 for name, at in newest.positions.items())
    world.finish_and_check()


def test_cached_metrics_may_be_stale_only_while_many_workers_train() -> None:
    clock = ManualClock()
    members = Members(clock)
    metrics = ProgressiveMetrics(MetricsSpec(total_bins=8, frozen_s=None)).to_dict()

    def report(examples: int, phase: str = "learning") -> None:
        for number in range(40):
            heartbeat = WorkerHeartbeat(number, "process", "here", "same", phase, 1)
            members.record(replace(heartbeat, state=WorkerState(metrics, examples=examples)))

    report(1)
    assert members.cached_merged_state().examples == 40
    report(2)
    assert members.cached_merged_state().examples == 40
    assert members.merged_state().examples == 80
    report(3)
    clock.advance_s(pace.max_metrics_age_s(40))
    assert members.cached_merged_state().examples == 120
    report(4, "held")
    assert members.cached_merged_state().examples == 160
    members.reset(None, 1)
    report(5)
    assert members.cached_merged_state().examples == 200


def test_job_intervals_grow_with_job_size():
    assert [pace.heartbeat_interval_s(workers) for workers in (1, 33, 100)] == [0.25, 0.66, 2]
    assert [pace.heartbeat_scan_interval_s(workers) for workers in (1, 50)] == [0, 0.5]
    assert [pace.shard_poll_interval_s(shards) for shards in (1, 17)] == [0, 17 / 16]
    assert [pace.max_metrics_age_s(workers) for workers in (1, 4, 5, 40)] == [0, 0, 0.25, 2]
