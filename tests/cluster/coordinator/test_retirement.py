"""The offsets of deleted files leave the checkpoints. The checker verifies that each record counts once."""

import pytest

from tests.cluster.coordinator.world import NEVER_S
from trilith.base.errors import SpecError
from trilith.cluster.coordinator.operations import retirement
from trilith.ps.store.formats.block_file import read_block
from trilith.ps.store.names import RETIRED, retired_offset_files
from trilith.ps.store.reading.diff import diff_checkpoints
from trilith.ps.store.reading.verify import verify_store
from trilith.ps.store.records.retired import load_retired_offsets
from trilith.worker.accounting.state import read_worker_state

A, B, C, D = FILES = [f"{name}.csv@{name * 12}" for name in "abcd"]


@pytest.fixture
def trained(make_world, monkeypatch):
    """Return a function that trains on the first half of each file."""
    monkeypatch.setattr(retirement, "_FEWEST", 2)
    monkeypatch.setattr("trilith.cluster.coordinator.partitions.ownership._POLL_S", 0.5)

    def make(**settings):
        world = make_world(lengths=dict.fromkeys(FILES, 10), workers=2, **settings)
        world.stream.limit = 5
        world.start()
        world.train_to(5, saved=True)
        return world

    return make


def list_only(world, *names):
    world.stream.partitions = lambda: list(names)


def retire(world):
    list_only(world, D)
    world.until(lambda: A not in world.checker.newest.positions, "the offsets are retired")
    return world.checker.newest


def test_checkpoint_keeps_only_the_sum_of_the_offsets_of_deleted_files(trained):
    world = trained(replicas=1)
    newest, store = retire(world), world.cluster.store
    [file] = retired_offset_files(newest.positions)
    assert newest.positions == {C: 5, D: 5, file: 10}
    assert (read_worker_state(newest).positions, read_worker_state(newest).examples) == (
        {C: 5, D: 5},
        20,
    )
    assert A not in read_block(store, 0, newest.shards[0].cursor).owners
    assert load_retired_offsets(store, newest.positions) == dict.fromkeys(FILES, 5)
    list_only(world, *FILES)
    world.train_to(None)
    world.until(lambda: world.checker.replicas_serve_all({}), "the replica has all records")
    assert read_worker_state(world.finish_and_check()).examples == 40


@pytest.mark.parametrize("event", ["restart", "takeover", "failover", "reshard", "rollback"])
def test_reappearing_file_resumes_at_its_offset(trained, event):
    world = trained(standbys=int(event == "failover"))
    before, retired = world.checker.newest, retire(world)
    if event == "reshard":
        world.target.reshard(3, dry_run=False)
    elif event == "restart":
        world.coordinator.stop()
    list_only(world, *FILES)
    if event == "restart":
        world.start()
    elif event == "takeover":
        world.replace_coordinator()
    elif event == "failover":
        world.restart(world.leader(0))
    for target in (retired, before, retired) if event == "rollback" else ():
        world.train_to(8)
        world.target.rollback(target.at.epoch, {}, dry_run=False)
    world.finish_and_check()


@pytest.mark.parametrize("is_returning", [False, True])
@pytest.mark.parametrize("victim", ["shard", "coordinator"])
def test_crash_while_retiring_offsets_loses_no_offsets(trained, victim, is_returning):
    world = trained(standbys=1)
    if is_returning:
        retire(world)
    dies = world.leader(1) if victim == "shard" else world.cluster.coordinator_instance
    crashed = world.before("roll_back", world.leader(1), lambda: world.restart(dies))
    list_only(world, *(FILES if is_returning else [D]))
    world.until(crashed.is_set, "the process has died")
    list_only(world, *FILES)
    world.wait_for_leaders()
    world.finish_and_check()


def test_a_replaced_leader_catches_up_on_a_deleted_file(make_world):
    """Otherwise, the shards never reach the same offsets again, and no operation can pause the workers."""
    world = make_world(lengths=dict.fromkeys(FILES, 10), checkpoint_every_s=NEVER_S)
    world.start()
    world.train_to(None)
    list_only(world, B, C, D)
    world.until(
        lambda: A not in world.coordinator.job.ownership.partition_owners(), "nobody reads the file"
    )
    world.restart(world.leader(1))
    world.scheduler.sleep(1.0)
    assert world.target.create_snapshot("even").positions == dict.fromkeys(FILES, 10)
    world.until(
        lambda: A not in world.coordinator.job.ownership.partition_owners(), "it is dropped again"
    )


def test_empty_source_listing_retires_no_offsets(trained):
    world = trained()
    list_only(world)
    world.scheduler.sleep(3)
    list_only(world, *FILES)
    world.finish_and_check()
    assert not world.cluster.store.list(RETIRED)


def test_offset_files_are_pruned_and_verified(trained):
    world = trained(keep_checkpoints=1)
    retire(world)
    list_only(world, *FILES)
    world.train_to(6, saved=True)
    [file], store = retired_offset_files(retire(world).positions), world.cluster.store
    world.coordinator.job.store.prune(dry_run=False)
    world.coordinator.stop()
    assert [info.name for info in store.list(RETIRED)] == [file]
    assert not verify_store(store).problems
    store.write(file, [b"damaged"])
    found = verify_store(store)
    assert ([problem.name for problem in found.problems], found.newest_intact) == ([file], None)


def test_workers_resume_the_stream_with_the_offsets_of_deleted_files(trained, monkeypatch):
    """A table needs them to recognize the rows of files that were compacted."""
    world, learned = trained(), []
    retire(world)

    def record_resume_of_workers(offsets, event_ts_us):
        if event_ts_us is None:
            learned.append(offsets)

    monkeypatch.setattr(world.stream, "resume", record_resume_of_workers)
    world.replace_coordinator()
    world.until(lambda: learned, "a worker opens the stream")
    assert learned[-1] == dict.fromkeys(FILES, 5)


def test_records_of_deleted_files_count_as_trained_in_a_checkpoint(trained):
    world = trained()
    before, retired = world.checker.newest, retire(world)
    assert diff_checkpoints(world.cluster.store, before, retired).positions == {}
    with pytest.raises(SpecError) as raised:
        world.target.rollback(retired.at.epoch, {A: ((4, 5),)}, dry_run=True)
    earlier = [
        checkpoint
        for checkpoint in world.target.checkpoints()
        if checkpoint.epoch < before.at.epoch
    ]
    clean = [checkpoint.epoch for checkpoint in earlier if checkpoint.positions.get(A, 0) < 5]
    advice = f"roll back to checkpoint {clean[-1]}," if clean else "no retained checkpoint"
    assert advice in str(raised.value)
