"""A restarted job takes up its hold, its stage and its retention where they were."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.cluster.coordinator.scripted import Job, virtual_duration_s
from tests.cluster.coordinator.world import NEVER_S
from trilith.base.clock import ManualClock
from trilith.base.errors import JobBusyError, NoStoreError, SpecError
from trilith.cluster.coordinator.checkpointing.recovery import FittedPlan, check_plan
from trilith.cluster.coordinator.operations import guard_reports
from trilith.cluster.coordinator.partitions.ownership import Partitions
from trilith.ingest.errors import SourceError
from trilith.ingest.stream.source import Source
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.manifest import encode_manifest
from trilith.ps.store.names import SERVING, manifest_name
from trilith.ps.store.records.definition import Definition, read_definition
from trilith.ps.store.resume import ResumeSpec


@pytest.fixture
def held(make_world, monkeypatch):
    """A job whose guard holds publishing at a checkpoint, and which records its webhook's events."""
    world = make_world(replicas=1, has_guard=True, lengths={"p": 60})
    world.events = []
    world.stream.limit = 10
    world.start()
    hook = SimpleNamespace(post=world.events.append, close=lambda _: None)
    world.target._guard._events._webhook = hook
    monkeypatch.setattr(guard_reports, "Webhook", lambda _: hook)
    for offset in (10, 20):
        world.train_to(offset, saved=True)
        world.scheduler.sleep(1.0)
    world.cluster.has_bad_data = True
    world.until(lambda: world.events, "the guard has raised its alarm")
    return world


def test_webhook_receives_the_reasons_and_checkpoint_of_a_guard_alarm(held):
    hold = held.coordinator.job.publishing.hold
    held.cluster.has_bad_data = False
    held.until(lambda: held.events[1:], "the guard leaves the decision to an operator")
    held.target.resume("publishing")
    held.until(lambda: held.events[2:], "the hold has ended")
    assert [(event["event"], event["reasons"], event["epoch"]) for event in held.events] == [
        ("held", ["bad data"], hold.checkpoint.epoch),
        ("held", ["bad data"], hold.checkpoint.epoch),
        ("released", [], None),
    ]
    assert held.events[2]["text"] == "job: publishing resumes: an operator resumed it"
    assert CheckpointCatalog(held.cluster.store).take_inventory().pins == {}


@pytest.mark.parametrize("has_record", [True, False])
def test_new_coordinator_restores_a_publishing_hold_from_its_snapshot_alone(held, has_record):
    hold = held.coordinator.job.publishing.hold
    if not has_record:
        held.cluster.store.delete([SERVING])
    found = held.replace_coordinator().job.publishing.hold
    reasons = hold.reasons if has_record else ("publishing was held when the job stopped",)
    assert (found.checkpoint, found.reasons) == (hold.checkpoint, reasons)
    assert f"still held at the checkpoint of epoch {hold.checkpoint.epoch};" in "".join(
        held.messages
    )


def test_a_job_without_a_store_trains_to_its_end_but_has_no_checkpoints(make_world):
    world = make_world(shards=1)
    world.cluster.plan = plan = replace(world.cluster.plan, store=None)
    assert check_plan(plan, ResumeSpec()) == FittedPlan(plan)
    coordinator = world.start()
    world.train_to(None)
    status = world.target.status()
    assert (status.state, status.store, status.examples) == ("finished", None, 70)
    assert status.generation == coordinator.job.store.next_generation() - 1 == 3
    for operation in (world.target.checkpoints, lambda: world.target.failover(0)):
        with pytest.raises(NoStoreError):
            operation()
    assert (coordinator.stop(to_end=True), coordinator.is_finished) == (None, True)


class RetainingSource(Source):
    """A source with a retention policy."""

    has_retention = True

    def __init__(self, *names):
        self.names, self.kept = list(names), None

    def partitions(self):
        return self.names

    def read(self, *_):
        return iter(())

    def retain_from(self, job, positions):
        self.kept = job, positions


def partitions(*, is_staged, history=("history@5/a",)):
    found = Partitions(source := RetainingSource("a", "b"), pytest.fail)
    if is_staged:
        stages = {"history": RetainingSource(*history), "live": RetainingSource("live@5/a")}
        found.staged = SimpleNamespace(stage_source=stages.get, choose_boundary=lambda _: None)
        found.stage = "history"
    return found, source


@pytest.mark.parametrize(
    ("saved", "names"),
    [
        ([], ["history@5/a"]),
        (["history@5/a"], ["history@5/a"]),
        (["history@5/a", "live@5/a"], ["live@5/a"]),
    ],
)
def test_job_resumes_in_the_backfill_or_live_stage_of_its_checkpoint(saved, names):
    found, _ = partitions(is_staged=True)
    found.stage = "live"
    found.resume_at(dict.fromkeys(saved, 1), 0, 1)
    found.check_history_not_empty()
    assert found.names(()) == names


def test_backfill_stage_cannot_be_added_or_removed_on_resume_or_be_empty():
    for is_staged, saved, why in ((True, "a", "without stages"), (False, "live@5/a", "in stages")):
        with pytest.raises(SpecError, match=f"trained {why}"):
            partitions(is_staged=is_staged)[0].resume_at({saved: 1}, 0, 1)
    found, _ = partitions(is_staged=True, history=())
    with pytest.raises(SourceError, match="has no records"):
        found.check_history_not_empty()
    found.stage = "live"
    found.check_history_not_empty()


@pytest.mark.parametrize(
    ("passes", "is_staged", "offset"), [(1, False, 7), (2, False, 0), (2, True, 7)]
)
def test_source_retains_trained_records_only_if_a_later_pass_needs_them(passes, is_staged, offset):
    found, source = partitions(is_staged=is_staged)
    found.retain_from("job", {"a": 7}, passes)
    assert source.kept == ("job", {"a": offset, "b": 0})


def test_only_a_resume_from_an_earlier_checkpoint_is_committed_at_once(make_world):
    world = make_world(lengths={"p": 40}, checkpoint_every_s=NEVER_S)
    world.stream.limit = 10
    world.start()
    world.train_to(10)
    early = world.coordinator.checkpoints.commit()
    world.train_to(20)
    last, world.stream.limit = world.coordinator.stop(), 0
    assert world.start().job.store.newest.at == last.at
    world.coordinator.stop()
    world.start(ResumeSpec(early.at.epoch))
    assert (world.newest().positions, world.newest().at.epoch > last.at.epoch) == ({"p": 10}, True)


@pytest.mark.parametrize(
    ("stage", "names"),
    [("history", ["history@5/a", "history@5/gone"]), ("live", ["live@5/a", "live@5/gone"])],
)
def test_deleted_partition_with_uneven_offsets_is_assigned_only_in_its_stage(stage, names):
    found, _ = partitions(is_staged=True)
    found.stage, found.uneven = stage, frozenset({"history@5/gone", "live@5/gone", "live@5/a"})
    assert found.names(()) == names


@pytest.mark.parametrize(
    ("settings", "has_store", "threads"),
    [
        ({}, True, {"commit", "lease"}),
        ({"replicas": 1}, True, {"commit", "lease", "seal"}),
        ({"standbys": 1}, True, {"commit", "lease", "seal"}),
        ({}, False, {"seal"}),
    ],
)
def test_job_runs_only_needed_tasks_and_none_after_it_is_abandoned(
    make_world, settings, has_store, threads
):
    world = make_world(shards=1, workers=0, **settings)
    if not has_store:
        world.cluster.plan = replace(world.cluster.plan, store=None)
    coordinator = world.start()
    assert {thread.name for thread in coordinator._threads} == {
        "purge",
        "save-early",
        "supervise",
        "deal",
        "watch",
        *threads,
    }
    running = [
        *coordinator._threads,
        *([coordinator.job.store.maintenance._thread] if has_store else []),
    ]
    coordinator.simulate_crash()
    assert not any(thread.is_alive() for thread in running)


def test_only_a_fresh_start_repeats_the_warnings_and_writes_the_definition(make_world):
    world = make_world(shards=1, workers=0)
    cluster, first = world.cluster, Definition("first", "")
    cluster.plan = replace(
        cluster.plan, warnings=("a warning",), data_notes=lambda _: ["a note"], definition=first
    )
    barrier = world.start().job.barrier.request_pause()
    cluster.plan = replace(cluster.plan, definition=Definition("second", ""))
    assert world.replace_coordinator().job.barrier.request_pause() > barrier + 1_000_000
    assert (world.messages, read_definition(cluster.store)) == (["a warning", "a note"], first)


def test_a_job_that_lacks_a_leader_names_the_shard_and_the_reason(make_world):
    world = make_world(workers=0)
    coordinator = world.start()
    world.leader(1).kill()
    world.scheduler.sleep(1.0)

    def wait():
        with pytest.raises(
            JobBusyError,
            match=r"ready within 3 s: shard 1 has no leader yet: .*no process is running",
        ):
            coordinator.wait_for_leaders(3.0)

    assert virtual_duration_s(world.scheduler, wait) == 3


def test_switch_between_backfill_and_live_stream_relists_partitions():
    job = Job(ManualClock(), workers=1)
    job.ownership._partitions, _ = partitions(is_staged=True)
    job.ownership.record_offset_mismatch(frozenset({"history@5/gone"}))
    job.send_heartbeat()
    for stage, names in (
        (None, ("history@5/a", "history@5/gone")),
        ("history", ("history@5/a", "history@5/gone")),
        ("live", ("live@5/a",)),
        ("history", ("history@5/a",)),
    ):
        job.ownership.revoke({}, None, stage=stage)
        job.ownership.rebalance()
        assert (job.assignment(0).partitions, job.ownership.is_in_history) == (
            names,
            stage != "live",
        )


def test_second_stop_returns_the_same_checkpoint_and_reports_lost_metrics(make_world):
    world = make_world(shards=1, checkpoint_every_s=NEVER_S)
    world.start()
    world.train_to(None)
    last = world.coordinator.stop()
    assert world.coordinator.stop(to_end=True) == last
    world.cluster.store.observers.clear()  # the checker would miss the workers' state
    world.cluster.store.write(manifest_name(last.at), [encode_manifest(replace(last, worker=b""))])
    world.cluster.shut_down()
    world.cluster.new_coordinator(successor=False).simulate_crash()
    assert ", 0 examples, from" in world.messages[0]
    assert (
        world.messages[1] == "reset on resume: all metrics, because the saved worker state is lost"
    )
