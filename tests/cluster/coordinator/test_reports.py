"""The figures and messages that operators get are right, and a dry run predicts its operation."""

from dataclasses import replace

import numpy as np
import pytest

from tests.cluster.coordinator.world import NEVER_S
from tests.ps.store.manifests import make_manifest
from tests.simulation.stream import TABLE, expected_counts
from trilith.base.errors import NoCheckpointError, ShardUnavailableError, SpecError
from trilith.base.formatting import summarize_reasons
from trilith.cluster.coordinator.operations import snapshot
from trilith.cluster.coordinator.reports import ScaleReport
from trilith.cluster.coordinator.status import standby_faults, unusable_processes
from trilith.cluster.coordinator.stream_state import (
    describe_metric_resets,
    misaligned_in_checkpoint,
    restore_metrics,
    summarize_metrics,
)
from trilith.ps.server import saving
from trilith.ps.store.manifest import ShardChain
from trilith.worker.accounting.state import WorkerState, read_worker_state
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics


@pytest.fixture
def started(make_world):
    def start(**settings):
        world = make_world(**{"lengths": {"p": 60}, "checkpoint_every_s": NEVER_S} | settings)
        world.stream.limit = 10
        world.start()
        world.train_to(10)
        return world

    return start


def rows_at(offset):
    return len(expected_counts({"p": offset}, {}))


def timed(world, operation):
    """Return an operation's report, after checking its duration."""
    world.scheduler.sleep(2.0)
    began_s = world.scheduler.monotonic_s()
    report = operation()
    assert 0 < report.seconds <= world.scheduler.monotonic_s() - began_s
    return report


def test_status_is_reported_for_each_job_state(started):
    world = started(standbys=1, replicas=1, checkpoint_every_s=0.25)
    world.train_to(20, saved=True)
    world.scheduler.sleep(2.0)
    status, newest = world.target.status(), world.newest()
    assert (status.state, status.phase, status.examples) == ("training", "training", 20)
    assert (status.event_ts_us, status.active_workers, status.quarantined) == (20_000_000, 1, {})
    assert all(0 < shard.standby_epoch <= shard.epoch <= status.epoch for shard in status.shards)
    assert sum(shard.rows for shard in status.shards) == rows_at(20)
    assert [(replica.ready, replica.rows) for replica in status.replicas] == [(True, rows_at(20))]
    assert (status.store.state, status.store.last_error) == ("ok", None)
    assert (status.store.committed_epoch, status.store.committed_us) == (
        newest.at.epoch,
        newest.created_us,
    )
    assert status.store.checkpoints == len(world.target.checkpoints())
    assert standby_faults(world.coordinator) == unusable_processes(world.coordinator.job) == {}
    world.target.pause("training")
    assert (world.target.status().state, world.target.status().examples_per_s) == ("paused", 0.0)
    world.target.resume("training")
    world.coordinator.job.leaders.remove_leader(0)
    assert world.target.state() == "failing over"
    world.wait_for_leaders().stop()
    assert (world.target.status().state, world.target.status().examples_per_s) == ("stopped", 0.0)


def test_dead_or_unresponsive_replica_is_not_reported_as_ready(started):
    world = started(replicas=2)
    world.scheduler.sleep(2.0)
    dead, silent = world.cluster.replica_instances
    dead.kill()
    world.suspend(silent)
    world.scheduler.sleep(12.0)
    first, second = world.target.status().replicas
    assert (first.ready, first.last_error, second.ready) == (False, "down: killed", False)
    assert second.last_error.startswith("down: no heartbeat for 12 s")


def test_one_failed_checkpoint_does_not_mark_the_store_as_failing(started):
    world = started()
    store, states = world.coordinator.job.store, []
    for _ in range(2):
        for _ in range(3):
            store.record_failure("no space")
            states.append((store.status().state, store.status().last_error))
        world.coordinator.checkpoints.commit_all()
        assert (store.status().state, store.status().last_error) == ("ok", None)
    assert states == [("ok", "no space"), *[("failing", "no space")] * 2] * 2
    with store.timed_call():
        for seconds, state in ((9.9, "ok"), (0.2, "failing")):
            world.scheduler.sleep(seconds)
            assert store.status().state == state
        store.renew_lease()
        assert "although the store responds" in store.status().last_error


def test_a_slow_checkpoint_is_failing_only_while_it_makes_no_progress(started, monkeypatch):
    world, write_block, states = started(shards=1), saving.write_block, []

    def write_slowly(location, block, on_progress):
        for seconds in (7, 7, 12, 3):
            on_progress()
            world.scheduler.sleep(seconds)
            states.append(world.coordinator.job.store.status().state)
        return write_block(location, block)

    monkeypatch.setattr(saving, "write_block", write_slowly)
    world.coordinator.checkpoints.commit()
    assert states == ["ok", "ok", "failing", "ok"]


def test_inspection_adds_up_all_shards(started):
    world = started(shards=3)
    counts = expected_counts({"p": 10}, {})
    (table,) = world.target.tables()
    assert (table.rows, table.rows_admitted, table.capacity_rows) == (
        len(counts),
        len(counts),
        3 * 4_096,
    )
    assert table.rows_by_shard == [len(expected_counts({"p": 10}, {}, n, 3)) for n in range(3)]
    for fid, count in counts.items():
        assert [row.weights for row in world.target.inspect_fid(fid, TABLE)] == [[count]]
    slot = next(iter(counts)) >> 48
    (found,) = world.target.inspect_slot(slot, TABLE, 4)
    assert (found.rows, len(found.examples), found.newest_seen_s) == (10, 4, 10)
    assert world.target.expire(dry_run=True) == world.target.expire() == {TABLE: 0}
    world.coordinator.job.leaders.remove_leader(1)
    with pytest.raises(ShardUnavailableError, match="shard 1"):
        world.target.tables()


def test_a_dry_run_predicts_a_resharding(started):
    world = started(sync_interval_s=NEVER_S)  # shards must not create versions meanwhile
    assert world.target.reshard(3, dry_run=True).rows == 0
    world.target.create_snapshot("saved")
    for shards in (0, 1_025, 2):
        with pytest.raises(SpecError, match="already" if shards == 2 else "from 1 to 1,024"):
            world.target.reshard(shards, dry_run=True)
    assert world.target.reshard(1_024, dry_run=True).shards_after == 1_024
    epoch, planned = world.coordinator.job.epochs.newest, world.target.reshard(1, dry_run=True)
    done = timed(world, lambda: world.target.reshard(1, dry_run=False))
    assert (done.dry_run, done.shards_before, done.shards_after, done.rows) == (
        False,
        2,
        1,
        rows_at(10),
    )
    assert planned == replace(
        done, dry_run=True, seconds=0.0, room=planned.room, epoch=planned.epoch
    )
    assert planned.epoch - epoch == done.epoch - epoch
    world.until(lambda: len(world.cluster.shard_instances) == 1, "the surplus shard has stopped")


def test_a_dry_run_predicts_a_rollback(started):
    world = started()
    good = world.target.create_snapshot("good")
    assert (good.pinned_by, good.rows, good.shards, good.aligned) == ("good", rows_at(10), 2, True)
    world.target.rollback(good.epoch, {"p": ((12, 14),)}, dry_run=False)
    world.train_to(20)
    skips = {"p": ((13, 15),)}
    planned = world.target.rollback(good.epoch, skips, dry_run=True, lifts=True)
    done = timed(world, lambda: world.target.rollback(good.epoch, skips, dry_run=False, lifts=True))
    assert (done.dry_run, done.to_epoch, done.positions) == (False, good.epoch, {"p": 10})
    assert (done.rows_removed, done.skips, done.learned_again) == (8, skips, {"p": ((12, 13),)})
    assert planned == replace(done, dry_run=True, seconds=0.0, epoch=planned.epoch)
    assert done.from_epoch < planned.epoch <= done.epoch


def test_a_rollback_names_the_records_that_it_cannot_skip(started):
    world = started(lengths=dict.fromkeys("pabcdefghijk", 20))
    first = world.target.create_snapshot("first").epoch
    world.train_to(20)
    second = world.target.create_snapshot("second").epoch
    for epoch, skips, why in (
        (first, {"p": ((9, 12),)}, "9 to 10 of p, where the checkpoint is at 10; no retained"),
        (second, {"p": ((10, 12),)}, f"roll back to checkpoint {first},"),
        (second, dict.fromkeys("abcde", ((10, 12),)), "of c, where .* 20; and 2 more; roll back"),
        (
            second,
            {"z": ((0, 1),)},
            "no partition 'z'; choose from a, b, c, d, e, f, g, h, i, j and 2 more$",
        ),
    ):
        with pytest.raises(SpecError, match=why):
            world.target.rollback(epoch, skips, dry_run=True)


@pytest.mark.parametrize(("standbys", "source"), [(0, "store"), (1, "standby")])
def test_a_failover_reports_its_source_and_loses_no_update(started, standbys, source):
    world = started(standbys=standbys)
    for shard in (-1, 2):
        with pytest.raises(SpecError, match=f"no shard {shard}; the job has shards 0 to 1"):
            world.target.failover(shard)
    report = timed(world, lambda: world.target.failover(1))
    assert (report.shard, report.source, report.positions) == (1, source, {"p": 10})
    assert report.generation == world.coordinator.job.leaders.routing_table.leaders[1].generation
    assert report.seconds < 0.5
    assert (world.coordinator.job.store.newest is None) == bool(standbys)
    (line,) = (message for message in world.messages if " is led by " in message)
    assert ("its standby" if standbys else "from the store") in line


def test_snapshot_names_and_pruning_are_reported(started):
    world = started(keep_checkpoints=1)
    store, made = world.coordinator.job.store, []
    for offset in (10, 20, 30):
        world.train_to(offset)
        made.append(world.coordinator.checkpoints.commit().at.epoch)
    assert snapshot.pin_checkpoint(store, "b", made[0] + 1, world.scheduler).epoch == made[1]
    assert snapshot.pin_checkpoint(store, "a", made[1], world.scheduler).pinned_by == "a"
    with pytest.raises(NoCheckpointError, match="at or after"):
        snapshot.pin_checkpoint(store, "c", made[2] + 1, world.scheduler)
    for name, why in (("a", "already exists"), ("last-good", "reserved"), ("a" * 101, "up to 100")):
        with pytest.raises(SpecError, match=why):
            world.target.create_snapshot(name)
    assert [listed.pinned_by for listed in world.target.checkpoints()] == [None, "a, b", None]
    for _ in range(10):  # old lease records are leftovers
        store.next_generation()
    world.cluster.store.write("blocks/shard-0000/e000000000000-g000001.block", [b"unused"])
    before, planned = world.cluster.store.list(), world.target.prune(dry_run=True)
    assert planned == replace(world.target.prune(dry_run=False), dry_run=True)
    gone = {*before} - {*world.cluster.store.list()}
    gone = [info for info in gone if not info.name.startswith("commits")]
    assert (planned.checkpoints, planned.files) == (made[:1], len(gone))
    assert planned.bytes == sum(info.size for info in gone)


def test_a_resumed_job_reports_where_it_continues(started):
    world = started()
    epoch = world.coordinator.stop().at.epoch
    world.start()
    world.replace_coordinator()
    url = world.cluster.store.url
    assert world.messages == [
        f"resumed at epoch {epoch}, 10 examples, from {url}",
        f"took over at epoch {epoch} from {url}",
    ]


@pytest.mark.parametrize(
    ("reasons", "text"),
    [
        ("ab", "a; b"),
        ("abc", "a; b; c"),
        ("abcd", "a; b; c; and 1 more"),
        ("abcdefg", "a; b; c; and 4 more"),
    ],
)
def test_alarm_summary_lists_at_most_three_reasons(reasons, text):
    assert summarize_reasons(reasons) == text


@pytest.mark.parametrize(
    ("partitions", "warns"), [(0, False), (1, True), (2, True), (3, False), (4, False)]
)
def test_scaling_warns_only_of_workers_without_a_partition(partitions, warns):
    assert (f"at most {partitions} worker(s)" in str(ScaleReport(3, 1, partitions))) == warns


def test_unreadable_worker_state_resets_the_metrics_with_a_note():
    spec, broken = MetricsSpec(total_bins=2), WorkerState({"spec": "unreadable"})
    assert read_worker_state(make_manifest(1)) is None
    assert describe_metric_resets(None, spec) == [
        "all metrics, because the saved worker state is lost"
    ]
    assert describe_metric_resets(broken, spec)[0].startswith("all metrics (")
    assert restore_metrics(broken, spec).totals().examples == 0


def test_a_partition_is_uneven_if_any_shard_is_at_another_offset():
    reached = [{"same": 5, "ahead": 6, "begun": 1, "unread": 0}, {"same": 5, "ahead": 5}]
    chains = [ShardChain(shard, None, (), positions) for shard, positions in enumerate(reached)]
    assert misaligned_in_checkpoint(make_manifest(1, chains)) == {"ahead", "begun"}


@pytest.mark.parametrize("spec", [{}, {"impressions": True}, {"of_numbers": True}])
def test_a_summary_has_the_metrics_of_a_window_once_one_has_closed(spec):
    metrics = ProgressiveMetrics(
        MetricsSpec(total_bins=8, window_bins=8, window_s=1.0, frozen_s=None, **spec)
    )
    labels, found = np.array([1, 0], np.float32), []
    for second, score in enumerate((0.75, 0.25)):
        scores, times_us = np.array([score, 1 - score], np.float32), np.full(2, second * 1_000_000)
        metrics.update(scores, labels, times_us, records=np.full(2, second))
        found.append(summarize_metrics(metrics))
    first, second = found
    recent = [name for name in first if name.startswith("window_")]
    assert ("window_mrr" in recent, "window_rmse" in recent) == (
        "impressions" in spec,
        "of_numbers" in spec,
    )
    for name in recent:
        total = first[name.removeprefix("window_")]
        assert total is not None
        assert (first[name], second[name]) == (None, pytest.approx(total))


def test_catalog_coverage_is_reported_in_total_but_not_per_window():
    names = summarize_metrics(ProgressiveMetrics(MetricsSpec(top_k=5, has_labels=False))).keys()
    assert {"hr@5", "hr@5_margin", "window_hr@5", "coverage@5"} <= names
    assert not {"window_coverage@5", "auc", "served_share"} & names
