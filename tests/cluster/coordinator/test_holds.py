"""During a pause or an alarm, every replica serves the checkpoint that the store records."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

import pytest

from tests.simulation.challenger import NAME, SOURCE
from tests.simulation.cluster import LEASE_S
from tests.simulation.served import challenger_of, served_counts
from tests.simulation.store import MemoryStore
from tests.simulation.stream import expected_counts
from trilith.base.errors import StoreUnavailableError
from trilith.cluster.coordinator.context import Hold
from trilith.job.opening.checkpoint import open_checkpoint
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.formats.envelope import FileKind, encode_record
from trilith.ps.store.names import SERVING
from trilith.ps.store.records.serving_record import (
    HeldModels,
    ServingRecord,
    read_serving_record,
    write_serving_record,
)

LENGTHS = {"p": 80}


@pytest.fixture
def started(make_world):
    def start(**settings):
        world = make_world(**{"lengths": LENGTHS, "replicas": 1} | settings)
        world.stream.limit = 10
        world.start()
        world.train_to(10)
        return world

    return start


def process(world):
    return world.cluster.replica_instances[0].program


def is_serving_offset(world, offset, replica=None):
    replica = replica or (process(world) and process(world).replica)
    with world.scheduler.atomic():
        return served_counts(replica, LENGTHS) == expected_counts({"p": offset}, {})


def wait_for_served_offset(world, offset, replica=None):
    world.until(
        lambda: is_serving_offset(world, offset, replica), f"the replica serves offset {offset}"
    )
    world.scheduler.sleep(3.0)
    assert is_serving_offset(world, offset, replica)


def restart_replica(world):
    world.restart(world.cluster.replica_instances[0])
    world.scheduler.sleep(1.0)


def snapshot(world):
    epoch = world.target.create_snapshot("good").epoch
    return world.coordinator.job.store.manifest_at(epoch).at


def pins(world, store=None):
    with world.scheduler.atomic():
        return sorted(CheckpointCatalog(store or world.cluster.store).take_inventory().pins)


def fail_reads(world, is_failing):
    """Make the reads of some files fail, and return the list of the other reads."""
    store, reads = world.cluster.store, []

    def read(name):
        if is_failing(name):
            raise StoreUnavailableError(f"{name}: no response")
        reads.append(name)
        return MemoryStore.read(store, name)

    store.read = read
    return reads


@pytest.mark.parametrize("restarted", ["replica", "coordinator", "job"])
@pytest.mark.parametrize("every_s", [0.25, 3_600.0])
def test_publishing_pause_survives_pruning_and_a_restart(started, restarted, every_s):
    world = started(checkpoint_every_s=every_s, keep_checkpoints=1)
    world.target.pause("publishing")
    world.train_to(40)
    world.target.create_snapshot("later")
    world.target.prune(dry_run=False)
    if restarted == "coordinator":
        world.replace_coordinator()
    elif restarted == "job":
        world.coordinator.stop()
        world.start()
    restart_replica(world)
    wait_for_served_offset(world, 10)
    assert world.target.status().paused == ("publishing",)
    assert any("still paused" in message for message in world.messages) == (restarted != "replica")
    world.target.resume("publishing")
    wait_for_served_offset(world, 40)
    assert pins(world) == ["later"]
    assert world.replace_coordinator().job.publishing.is_enabled


@pytest.mark.parametrize("restarted", ["coordinator", "stopped job", "killed job"])
@pytest.mark.parametrize("paused", [("training",), ("training", "publishing")])
def test_training_pause_and_its_end_survive_a_restart(started, restarted, paused):
    world = started()
    world.train_to(10, saved=True)
    for what in paused:
        world.target.pause(what)

    def restart():
        if restarted == "coordinator":
            return world.replace_coordinator()
        if restarted == "stopped job":
            world.coordinator.stop()
        world.cluster.shut_down()
        world.scheduler.sleep(LEASE_S if restarted == "killed job" else 0.0)
        return world.start()

    restart()
    world.stream.limit = 40
    wait_for_served_offset(world, 10)
    assert (world.position("p"), world.target.status().paused) == (10, paused)
    assert any("training is still paused" in message for message in world.messages)
    world.target.resume("training")
    restart()
    world.train_to(40)
    assert world.target.status().paused == paused[1:]


def test_publishing_pause_survives_a_crash_of_the_job_before_its_checkpoint_is_chosen(started):
    world = started()
    world.train_to(10, saved=True)
    world.coordinator.stop()
    held = HeldModels(7, True, (), None, {})
    write_serving_record(world.cluster.store, ServingRecord(held=held))
    world.start()
    world.train_to(40)
    wait_for_served_offset(world, 10)
    assert world.target.status().paused == ("publishing",)


def test_publishing_pause_applies_while_the_store_is_down_and_is_saved_later(started):
    world = started()
    world.train_to(10, saved=True)
    wait_for_served_offset(world, 10)
    world.cluster.store.is_down = True
    world.target.pause("publishing")
    world.scheduler.sleep(1.0)  # until the next heartbeat
    world.train_to(40)
    wait_for_served_offset(world, 10)
    world.cluster.store.is_down = False
    world.until(lambda: read_serving_record(world.cluster.store).held, "the pause is saved")
    world.replace_coordinator()
    restart_replica(world)
    wait_for_served_offset(world, 10)
    assert sum("cannot save which checkpoints" in message for message in world.messages) == 1


@pytest.mark.parametrize("pauses_first", [True, False])
def test_publishing_pause_keeps_the_last_good_checkpoint_after_an_alarm_ends(started, pauses_first):
    world = started()
    good, holding = snapshot(world), world.coordinator.holds
    world.train_to(40)
    steps = [holding.pause, lambda: holding.set_hold(Hold(("bad data",), 0, good))]
    for step in steps if pauses_first else reversed(steps):
        step()
    holding.set_hold(None)
    world.replace_coordinator()
    restart_replica(world)
    wait_for_served_offset(world, 10)
    assert pins(world) == ["good", f"held-by-job_{good.epoch}"]


def test_alarm_during_a_publishing_pause_does_not_serve_a_newer_checkpoint(started):
    world = started()
    world.target.pause("publishing")
    world.train_to(40)
    world.coordinator.holds.set_hold(Hold(("bad data",), 0, snapshot(world)))
    wait_for_served_offset(world, 10)


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("is_good_older", [True, False])
def test_old_and_new_replicas_revert_in_a_resharded_job(started, shards, is_good_older):
    world = started()
    good = snapshot(world) if is_good_older else None
    world.target.reshard(shards, dry_run=False)
    good = good or snapshot(world)
    world.train_to(40)
    wait_for_served_offset(world, 40)
    world.coordinator.holds.set_hold(Hold(("bad data",), 0, good))
    wait_for_served_offset(world, 10)
    restart_replica(world)
    wait_for_served_offset(world, 10)
    world.coordinator.holds.set_hold(None)
    world.train_to(60)
    wait_for_served_offset(world, 60)


def test_replica_keeps_one_version_if_a_checkpoint_shard_is_unreadable(started):
    world = started()
    good = snapshot(world)
    world.train_to(40, saved=True)
    wait_for_served_offset(world, 40)
    reads = fail_reads(world, lambda name: "shard-0001" in name)
    world.coordinator.holds.set_hold(Hold(("bad data",), 0, good))
    world.scheduler.sleep(10.0)
    assert is_serving_offset(world, 40)
    assert not [name for name in reads if "shard-0000" in name]
    assert "no response" in world.target.status().replicas[0].last_error
    fail_reads(world, lambda _: False)
    wait_for_served_offset(world, 10)


def test_replica_reports_mixed_versions_if_the_store_fails_mid_switch(started):
    world = started()
    good = snapshot(world)
    world.train_to(40, saved=True)
    wait_for_served_offset(world, 40)
    replica = process(world).replica
    fail_reads(world, lambda name: "shard-0001" in name and not replica.has_shard_count(2))
    world.coordinator.holds.set_hold(Hold(("bad data",), 0, good))
    world.scheduler.sleep(5.0)
    [status] = world.target.status().replicas
    assert "a mix of two model versions" in status.last_error
    assert status.epochs[0] <= good.epoch < status.epochs[1]
    fail_reads(world, lambda _: False)
    wait_for_served_offset(world, 10)


def test_the_guard_reports_its_checkpoint_only_once_replicas_serve_it(started):
    world = started(has_guard=True)
    for offset in (10, 20, 30):
        world.train_to(offset, saved=True)
        world.scheduler.sleep(2.0)
    fail_reads(world, lambda name: "shard-" in name)
    world.cluster.has_bad_data = True
    world.scheduler.sleep(5.0)
    guard = world.target.status().guard
    assert (guard.state, guard.epoch) == ("holding", 0)
    fail_reads(world, lambda _: False)
    wait_for_served_offset(world, 20)
    world.replace_coordinator()
    wait_for_served_offset(world, 20)
    guard = world.target.status().guard
    assert guard.reasons == ("bad data",)
    assert guard.epoch == world.coordinator.job.publishing.hold.checkpoint.epoch


def test_guard_reverts_once_the_store_recovers_after_an_alarm(started):
    world = started(has_guard=True)
    for offset in (10, 20, 30):
        world.train_to(offset, saved=True)
        world.scheduler.sleep(2.0)
    world.cluster.store.is_down = world.cluster.has_bad_data = True
    wait_for_served_offset(world, 30)
    world.cluster.store.is_down = False
    wait_for_served_offset(world, 20)


def test_pruning_keeps_the_good_checkpoint_until_an_alarm(started):
    world = started(has_guard=True, keep_checkpoints=1, prune_after_checkpoints=1)
    for offset in (10, 20, 30):
        world.train_to(offset, saved=True)
        world.scheduler.sleep(2.0)
    world.target.prune(dry_run=False)
    assert world.target.prune(dry_run=True).checkpoints == []
    assert len(world.target.checkpoints()) == 2
    world.cluster.has_bad_data = True
    wait_for_served_offset(world, 20)


def test_an_alarm_does_not_revert_to_data_that_a_rollback_removed(started):
    world = started(has_guard=True)
    good = snapshot(world)
    for offset in (20, 30, 40):
        world.train_to(offset, saved=True)
        world.scheduler.sleep(2.0)
    world.target.pause("publishing")
    world.target.rollback(good.epoch, {"p": ((10, 40),)}, dry_run=False)
    wait_for_served_offset(world, 40)
    world.target.resume("publishing")
    wait_for_served_offset(world, 10)
    world.cluster.has_bad_data = True
    world.until(lambda: world.target.status().guard.epoch, "the replica has reverted")
    wait_for_served_offset(world, 10)


def test_the_guard_does_not_undo_an_operators_rollback(started):
    world = started(has_guard=True, rolls_back=True)
    early = snapshot(world)
    for offset in (20, 30, 40):
        world.train_to(offset, saved=True)
        world.scheduler.sleep(2.0)
    world.cluster.has_bad_data = True
    wait_for_served_offset(world, 30)
    world.target.rollback(early.epoch, {"p": ((10, 20),)}, dry_run=False)
    world.train_to(50, saved=True)
    world.cluster.has_bad_data = False
    world.until(lambda: any("not rolling back" in line for line in world.messages), "it refuses")
    world.target.resume("publishing")
    world.finish_and_check({"p": ((10, 20),)})


def test_replica_added_during_a_publishing_pause_serves_the_pinned_version(started):
    world = started()
    world.target.pause("publishing")
    world.train_to(40, saved=True)
    world.target.scale(replicas=2)
    wait_for_served_offset(world, 10, world.cluster.replica_instances[1].program.replica)


def test_pruning_keeps_the_served_checkpoint_until_a_publishing_pause_pins_it(started):
    world = started(keep_checkpoints=1, prune_after_checkpoints=1)
    world.train_to(10, saved=True)
    world.cluster.store.is_down = True
    world.target.pause("publishing")
    world.train_to(40)
    world.scheduler.sleep(8.0)  # the pause is now retried less often than a checkpoint
    world.cluster.store.is_down = False
    world.train_to(40, saved=True)
    world.target.prune(dry_run=False)
    assert pins(world) == []
    world.until(lambda: pins(world), "the snapshot is saved")
    restart_replica(world)
    wait_for_served_offset(world, 10)


def test_only_frozen_servers_load_the_checkpoint_of_a_publishing_pause(started, monkeypatch):
    world, messages = started(), []
    world.target.pause("publishing")
    world.train_to(40, saved=True)
    monkeypatch.setattr(
        "trilith.job.opening.checkpoint.open_location", lambda _: world.cluster.store
    )
    for is_served, offset in ((False, 40), (True, 10)):
        with world.scheduler.atomic():
            plan = world.cluster.plan
            checkpoint = open_checkpoint(
                plan, plan.store_url, None, messages.append, is_served=is_served
            )
            replica = checkpoint.read_replica(world.scheduler)
        assert is_serving_offset(world, offset, replica)
    assert len(messages) == 1


def test_a_serving_record_in_the_short_form_survives_a_pause(started):
    world = started()
    fields = [3, "other", [["job", 250_000]], [["other", "text", "job.yaml", ".", None, 2]]]
    released = encode_record(FileKind.SERVING, fields)
    world.cluster.store.write(SERVING, [released])
    world.replace_coordinator()
    world.target.pause("publishing")
    record = read_serving_record(world.cluster.store)
    assert (record.live, record.shares, record.held.is_paused) == ("other", {"job": 0.25}, True)
    world.target.resume("publishing")
    assert read_serving_record(world.cluster.store) == replace(record, held=None)


def promote(world):
    world.target.add_model(SOURCE, 0.0, new_columns=False)
    world.until(lambda: world.target.status().models[1].ready, "the challenger is ready")
    world.target.promote(NAME, max_behind_s=60.0)


def challenger(world):
    world.until(lambda: process(world) and challenger_of(process(world)), "it knows the challenger")
    return challenger_of(process(world))


def test_promoted_model_respects_pauses_and_alarms(started):
    world = started(has_challenger=True)
    good, store = snapshot(world), world.cluster.challenger.store
    promote(world)
    replica = challenger(world)
    world.target.reshard(3, dry_run=False)
    world.train_to(20, saved=True)
    world.target.pause("publishing")
    world.train_to(40, saved=True)
    wait_for_served_offset(world, 20, replica)
    world.coordinator.holds.set_hold(Hold(("bad data",), 0, good))
    wait_for_served_offset(world, 10, replica)
    world.coordinator.holds.set_hold(None)
    world.replace_coordinator()
    restart_replica(world)
    replica = challenger(world)
    wait_for_served_offset(world, 10, replica)
    held = world.coordinator.job.publishing.others["other"]
    assert pins(world, store) == [f"held-by-job_{held.epoch}", f"held-by-job_{held.epoch}.live"]
    world.target.resume("publishing")
    wait_for_served_offset(world, 40, replica)
    assert pins(world, store) == []


def test_a_promotion_during_a_pause_tells_a_model_whether_it_is_live(started):
    world = started(has_challenger=True)
    world.train_to(10, saved=True)
    world.target.add_model(SOURCE, 0.0, new_columns=False)
    world.until(lambda: world.target.status().models[1].ready, "the challenger is ready")
    world.target.pause("publishing")
    store = world.cluster.challenger.store
    (name,) = pins(world, store)

    world.target.promote(NAME, max_behind_s=1e9)
    assert pins(world, store) == [name, f"{name}.live"]
    world.target.promote("job", max_behind_s=1e9)
    assert pins(world, store) == [name]


def test_a_demoted_model_stops_being_live_although_another_pin_fails(started, monkeypatch):
    world = started(has_challenger=True)
    world.train_to(10, saved=True)
    world.target.add_model(SOURCE, 0.0, new_columns=False)
    world.until(lambda: world.target.status().models[1].ready, "the challenger is ready")
    world.target.promote(NAME, max_behind_s=1e9)
    world.target.pause("publishing")
    store = world.cluster.challenger.store
    name, _ = pins(world, store)

    def fail(*_):
        raise StoreUnavailableError("no response")

    monkeypatch.setattr(world.coordinator.holds, "_pin_own_checkpoint", fail)
    with suppress(StoreUnavailableError):
        world.target.promote("job", max_behind_s=1e9)
    assert pins(world, store) == [name]


def test_removing_a_model_during_a_publishing_pause_unpins_its_checkpoint(started):
    world = started(has_challenger=True)
    world.train_to(10, saved=True)
    world.target.add_model(SOURCE, 0.0, new_columns=False)
    world.target.pause("publishing")
    assert pins(world, world.cluster.challenger.store)
    world.target.remove_model("other")
    assert pins(world, world.cluster.challenger.store) == []
    assert read_serving_record(world.cluster.store).held.others == {}
