"""The rules of operations and of the status hold exactly, on a job whose processes are scripted."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.cluster.coordinator.scripted import Attempts, Job, hang, virtual_duration_s
from tests.ps.store.manifests import make_manifest
from trilith.base.clock import ManualClock
from trilith.base.errors import (
    FencedError,
    IncompatibleModelError,
    JobBusyError,
    NoCheckpointError,
    OperationCancelledError,
    SpecError,
    StoreError,
    StoreUnavailableError,
)
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER, OperationTracker
from trilith.cluster.coordinator.operations import (
    failover,
    inspection,
    resharding,
    rollback,
    snapshot,
)
from trilith.cluster.coordinator.operations.retirement import OffsetRetirement
from trilith.cluster.coordinator.partitions.skip_ranges import (
    resolve_skip_ranges,
    skip_ranges_since,
)
from trilith.cluster.coordinator.publishing.holds import HoldManager
from trilith.cluster.coordinator.reports import Operation
from trilith.cluster.coordinator.shards.leadership import LeaderElector
from trilith.cluster.coordinator.status import job_status, standby_faults
from trilith.cluster.coordinator.supervisor import Supervisor
from trilith.ingest.sources.ordering.passes import partition_name_in_pass
from trilith.model.assembly.event_time import OffsetClock
from trilith.ps.block.block import Cursor
from trilith.ps.shard.spec import ShardSpec
from trilith.ps.status import ShardStatus
from trilith.ps.store.description import ModelDescription
from trilith.ps.store.inventory import Inventory
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.serving_record import HeldModels, ServingRecord
from trilith.ps.stream import EVENT_TIME
from trilith.worker.metrics.progress import HistoryProgress


def checkpoint(*reached, skips=None, event_ts_us=0):
    """Return a checkpoint whose shards have reached these offsets."""
    chains = [ShardChain(shard, None, (), positions) for shard, positions in enumerate(reached)]
    return replace(
        make_manifest(1, chains), positions=reached[0], skips=skips or {}, event_ts_us=event_ts_us
    )


def test_guard_rollback_skips_records_since_the_checkpoint_and_keeps_skips():
    good = checkpoint({"p": 3, "done": 4}, {"p": 5, "done": 4}, event_ts_us=9)
    skips = {"p": ((20, 30),), "gone": ((1, 2),), EVENT_TIME: ((10, 12),)}
    present = checkpoint({"p": 8, "done": 4, "new": 1, "unread": 0}, skips=skips)
    assert skip_ranges_since(Mock(), good, present) == {
        "p": ((5, 8), (20, 30)),
        "new": ((0, 1),),
        EVENT_TIME: ((10, 12),),
    }
    for trained in ({"p": ((4, 6),)}, {EVENT_TIME: ((9, 12),)}):
        with pytest.raises(SpecError, match="not rolling back"):
            skip_ranges_since(Mock(), good, replace(present, skips=trained))


def skipped_ranges(names, target, skips, passes=1, event_time=None):
    job = Job(ManualClock(), names=names, passes=passes)
    job.plan.source, job.plan.examples = job.source, SimpleNamespace(event_time=event_time)
    store = Mock(
        require_checkpoint=lambda: target,
        open_catalog=lambda: nullcontext(Mock(take_inventory=Inventory)),
    )
    return resolve_skip_ranges(job.plan, store, target, skips)


def test_skip_range_accepts_a_file_name_unless_it_is_ambiguous():
    first, second, other = "a.csv@aaaaaaaaaaaa", "a.csv@bbbbbbbbbbbb", "b.csv@cccccccccccc"
    target, ranges = checkpoint({"deleted": 1}, skips={other: ((7, 8),)}), ((1, 2),)
    found = skipped_ranges([first, other], target, {"a.csv": ranges, "deleted": ranges})
    assert found == {first: ranges, "deleted": ranges}
    with pytest.raises(
        SpecError, match=f"several partitions 'a.csv'; choose from {first}, {second}$"
    ):
        skipped_ranges([first, second, other], target, {"a.csv": ranges})
    for names, listed in (
        ("abcdefghij", "i, j$"),
        ("abcdefghijk", "j and 1 more$"),
        ("ab", "a, b$"),
    ):
        with pytest.raises(SpecError, match=listed):
            skipped_ranges(names, target, {"z": ranges})


def test_records_that_any_pass_has_trained_on_cannot_be_skipped():
    later, ranges = partition_name_in_pass("p", 1), ((4, 6),)
    assert skipped_ranges("p", checkpoint({}), {later: ranges}, passes=2) == {later: ranges}
    with pytest.raises(SpecError, match="has no partition"):
        skipped_ranges("p", checkpoint({}), {later: ranges})
    with pytest.raises(SpecError, match="4 to 5 of"):
        skipped_ranges("p", checkpoint({later: 5}), {"p": ranges}, passes=2)


def test_event_times_cannot_be_skipped_without_a_time_column():
    clock, ranges = Mock(spec=OffsetClock), ((4, 6),)
    assert skipped_ranges("p", checkpoint({}), {"p": ranges}, event_time=clock) == {"p": ranges}
    with pytest.raises(SpecError, match="no event_time column"):
        skipped_ranges("p", checkpoint({}), {EVENT_TIME: ranges}, event_time=clock)


def make_retirement(deleted, error):
    """Return a job with the offsets of deleted files, its retirement, and the attempts, which fail."""
    job = Job(ManualClock(5_000_000))
    attempts = Attempts(job.clock, error)
    job.store.newest = checkpoint({f"{number}.csv@{number:012x}": 1 for number in range(deleted)})
    return job, OffsetRetirement(Mock(job=job, checkpoints=Mock(commit=attempts))), attempts


@pytest.mark.parametrize(
    ("deleted", "delay", "returned", "is_due"),
    [
        (100, None, False, False),
        (101, None, False, True),
        (102, None, False, True),
        (101, "1h", False, False),
        (0, "1h", True, True),
    ],
)
def test_offsets_are_retired_at_100_deleted_files_or_if_a_file_reappears(
    deleted, delay, returned, is_due
):
    job, retirement, attempts = make_retirement(deleted, OperationCancelledError("cancelled"))
    job.plan.train, job.ownership.returned = (
        SimpleNamespace(delay=delay),
        {"p"} if returned else set(),
    )
    job.leaders.remove_leader(0)
    assert (retirement.step({"p"}), attempts.times_s) == (is_due, [])
    job.lead(0)
    assert (retirement.step({"p"}), len(attempts.times_s)) == (False, is_due)


def test_retiring_offsets_is_retried_with_backoff_from_5_to_600_seconds():
    job, retirement, attempts = make_retirement(101, StoreUnavailableError("down"))
    errors = 0
    for _ in range(1_840):
        try:
            assert not retirement.step({"p"})
        except StoreUnavailableError:
            errors += 1
        job.clock.advance_s(1.0)
    assert (attempts.delays_s, errors) == ([5, 10, 20, 40, 80, 160, 320, 600, 600], 10)


def test_operation_that_waits_two_seconds_logs_the_reason_once():
    clock, messages = ManualClock(5_000_000), []
    operations = OperationTracker(clock, messages.append)
    with operations.track("reshard to 3") as running:
        for what, seconds, logged in (
            ("room", 0, 0),
            ("room", 1.75, 0),
            ("a lock", 0.25, 0),
            ("room", 5, 0),
            ("room", 2, 1),
            ("room", 9, 1),
        ):
            clock.advance_s(seconds)
            running.report_waiting(what, "2 of 3")
            assert messages == ["reshard to 3 waits for room; 2 of 3"] * logged
        assert operations.list_running() == (
            Operation("reshard to 3", "room; 2 of 3", 5_000_000, True),
        )
        running.mark_uncancelable()
        assert operations.list_running() == (Operation("reshard to 3", None, 5_000_000, False),)


def test_cancel_needs_a_name_if_ambiguous_and_waits_twenty_seconds(scheduler):
    operations = OperationTracker(scheduler, scheduler.log)
    with (
        operations.track("snapshot a"),
        operations.track("reshard", is_single=True),
        operations.track("scale", is_single=True),
    ):
        with pytest.raises(
            SpecError, match="name the one to cancel: 'snapshot a', 'reshard', 'scale'"
        ):
            operations.cancel()
        assert virtual_duration_s(scheduler, lambda: operations.cancel("scale")) == 20


def test_an_operation_waits_ten_seconds_for_an_automatic_one(scheduler):
    operations = OperationTracker(scheduler, scheduler.log)

    def expire():
        with (
            operations.track("expire") as running,
            pytest.raises(JobBusyError, match="an automatic operation is in progress"),
            operations.hold_operation_lock(running, None),
        ):
            pass

    with operations.turn:
        assert virtual_duration_s(scheduler, expire) == 10


@pytest.mark.parametrize(
    ("compacts_s", "is_stopped", "seconds"),
    [(0, False, 0), (2, False, 2), (999, False, 300), (999, True, 0)],
)
def test_resharding_waits_up_to_five_minutes_for_a_compaction(
    scheduler, compacts_s, is_stopped, seconds
):
    job, end_s = Job(scheduler), scheduler.monotonic_s() + compacts_s
    store = SimpleNamespace(
        status=lambda: SimpleNamespace(compacting=scheduler.monotonic_s() < end_s)
    )
    if is_stopped:
        job.lifecycle.stopped.set()
    assert (
        virtual_duration_s(scheduler, lambda: snapshot.await_maintenance(job, store, NO_REPORTER))
        == seconds
    )


def test_operation_is_rejected_if_shards_are_at_different_offsets():
    coordinator = Mock()
    coordinator.checkpoints.commit.return_value = replace(make_manifest(7), aligned=False)
    with pytest.raises(JobBusyError, match="different stream offsets at model version 7"):
        snapshot.commit_current_state(coordinator)
    assert coordinator.checkpoints.commit.call_args.kwargs["whole"]


def test_expired_rows_are_summed_and_deleted_except_in_a_dry_run(scheduler):
    job = Job(scheduler, shards=2)
    for rows, [instance] in enumerate(job.instances, 2):
        instance.port.expire.side_effect = lambda _, dry_run, rows=rows: {
            "rows": 10 * rows if dry_run else rows
        }
    assert (inspection.expire_rows(job), inspection.expire_rows(job, dry_run=True)) == (
        {"rows": 5},
        {"rows": 50},
    )


def test_failover_reports_the_lowest_offsets_and_times_out_in_five_minutes(scheduler, monkeypatch):
    monkeypatch.setattr(failover, "_POLL_S", 0.1)
    job = Job(scheduler, shards=2)
    [first], [second] = job.instances
    first.report(positions={"p": 5, "q": 2})
    second.report(positions={"p": 3})
    coordinator = Mock(job=job, leadership=LeaderElector(job))
    assert failover.fail_over(coordinator, 0).positions == {"p": 3, "q": 0}
    first.port.lead.side_effect = hang

    def fail_over():
        with pytest.raises(JobBusyError, match="no leader yet: no process has responded"):
            failover.fail_over(coordinator, 0)

    assert virtual_duration_s(scheduler, fail_over) == 300


def status_of(job, *, doing=None, paused=(), seen=(), **parts):
    coordinator = Mock(
        **{"job": job, "failed_worker_heartbeat": None, "is_finished": False, "history": None}
        | {"failure": job.lifecycle.replaced}
        | parts
    )
    coordinator.supervisor.seen = {instance.name: instance.status for instance in seen}
    coordinator.supervisor.loop_progress = None
    coordinator.leadership.sources = {}
    coordinator.standbys.errors = {}
    return job_status(coordinator, started_us=0, doing=doing, paused=paused), standby_faults(
        coordinator
    )


def test_job_state_reflects_the_highest_priority_condition():
    job = Job(ManualClock(), workers=3)
    for number in range(3):
        job.send_heartbeat(number, examples_per_s=5.0, event_ts_us=number)
    del job.processes[2]
    for parts, state, speed in (
        ({}, "training", 10),
        ({"history": HistoryProgress(0.5, None)}, "catching up with history: 50 %", 10),
        ({"history": HistoryProgress(0.5, None), "paused": ["training"]}, "paused", 0),
        ({"doing": "rolling back", "paused": ["training"]}, "rolling back", 0),
        ({"doing": "resharding"}, "resharding", 0),
        ({"is_finished": True}, "finished", 10),
        ({"failed_worker_heartbeat": "an error", "is_finished": True}, "failed", 10),
    ):
        status, _ = status_of(job, **parts)
        assert (status.state, status.phase, status.examples_per_s) == (
            state,
            state.partition(":")[0],
            speed,
        )
    assert (status.epoch, status.examples, status.event_ts_us) == (0, 0, 1)
    job.leaders.remove_leader(0)
    assert status_of(job)[0].state == "starting"
    job.lifecycle.stopped.set()
    assert status_of(job, is_finished=True)[0].state == "finished"
    job.lifecycle.stop_if_replaced(FencedError("store", 1, 2))
    assert status_of(job)[0].state == "failed"
    assert status_of(Job(ManualClock()))[0].event_ts_us == 0


def test_shard_status_shows_its_leader_and_most_up_to_date_standby():
    job = Job(ManualClock(), shards=4, standbys=3)
    for shard, (leader, *_) in enumerate(job.instances):
        leader.report(status=ShardStatus(shard, 1, 1, 0, {}, 0, 0, 0, 0), cursor=Cursor(9, 1))
    job.instances[0][0].report(status=None)
    job.instances[1][0].report(process="a replaced process")
    job.instances[2][0].report(process="the replaced process")
    _, recent, loading, restored = job.instances[3]
    recent.report(cursor=Cursor(5, 1))
    loading.report(cursor=None, last_error="no space")
    restored.report(cursor=Cursor(8, 1), role="empty")
    status, faults = status_of(
        job, seen=[instance for instances in job.instances for instance in instances]
    )
    assert ([(shard.shard, shard.standby_epoch) for shard in status.shards], faults) == (
        [(3, 5)],
        {3: "no space"},
    )


@pytest.mark.parametrize(
    ("is_local", "is_paused", "why"),
    [(True, False, "train.grain: batch"), (False, True, "resume publishing first")],
)
def test_rejected_resharding_suggests_a_fix(is_local, is_paused, why):
    job = Job(ManualClock())
    job.store, job.plan.needs_local_shard, job.publishing.is_paused = Mock(), is_local, is_paused
    for operation in (resharding.plan_reshard, resharding.reshard):
        with pytest.raises(SpecError, match=why):
            operation(Mock(job=job), 2)


@pytest.mark.parametrize(
    ("seed", "offset", "error"),
    [(1, 0, IncompatibleModelError), (0, 1, SpecError), (0, 0, NoCheckpointError)],
)
def test_rollback_requires_a_matching_model_and_saved_worker_state(
    seed, offset, error, tmp_path, monkeypatch
):
    job, store = Job(ManualClock()), Mock(url="store", without_damage=lambda *_: None)
    job.store.require_store, job.layout.specs = lambda _: store, (ShardSpec("m", (), seed=0),)
    store.maintenance.pin_checkpoint = nullcontext
    store.manifest_at.return_value = replace(
        checkpoint({"p": offset}), description=ModelDescription(seed, {}, {})
    )
    if error is IncompatibleModelError:
        store.without_damage = lambda manifest, _: manifest
        store.location = open_location(str(tmp_path))
        job.plan = Mock(shards=job.layout.specs)
        monkeypatch.setattr(rollback, "resolve_skip_ranges", lambda *_: {})
    with pytest.raises(error):
        rollback.plan_rollback(Mock(job=job), 1, {})


def test_rollback_that_cannot_restore_its_shard_count_suggests_a_fix(monkeypatch):
    job = Job(ManualClock(), shards=3)
    monkeypatch.setattr(rollback, "reshard", Mock(side_effect=[None, StoreError("full")]))
    with rollback._use_checkpoint_layout(
        Mock(job=job), replace(make_manifest(1), aligned=False), NO_REPORTER
    ):
        job.shard_count = 2
    assert (
        job.messages[1] == "the job continues with 2 shards: full; run ps-admin reshard --shards 3"
    )


def test_a_change_of_the_fleet_wakes_supervision_and_elections(scheduler):
    job, leadership = Job(scheduler), Mock()
    changes = [False, True, False]

    def wait_for_change(_):
        if len(changes) == 1:
            job.lifecycle.stopped.set()
        assert job.lifecycle.woken.is_set() == (len(changes) == 1)
        return changes.pop(0)

    job.fleet.wait_for_change = wait_for_change
    Supervisor(job, leadership, Mock()).run_watch_loop()
    assert (changes, leadership.retry_elections.call_count) == ([], 1)


@pytest.mark.parametrize("error", [NoCheckpointError("pruned"), StoreUnavailableError("down")])
def test_restart_ends_a_publishing_pause_only_if_its_checkpoint_is_gone(error):
    job, record = Job(ManualClock()), ServingRecord(held=HeldModels(7, True, (), Cursor(5, 1), {}))
    job.store.require_store = lambda _: Mock(manifest_at=Mock(side_effect=error))
    is_down = isinstance(error, StoreUnavailableError)
    with pytest.raises(StoreUnavailableError) if is_down else nullcontext():
        HoldManager(job, Mock(load=lambda: record), Mock()).restore(is_successor=False)
    assert ["no longer paused" in message for message in job.messages] == [True] * (not is_down)


def test_a_stop_after_a_crash_saves_nothing(make_world):
    world = make_world(shards=1, workers=0)
    coordinator = world.start()
    coordinator.simulate_crash()
    assert (coordinator.stop(to_end=True), world.cluster.is_ending) == (None, False)
