"""Workers that take turns at one partition, through failures and changes of their number."""

import pytest

RECORDS = 400


@pytest.fixture
def start(make_world):
    def started(**settings):
        usual = {"workers": 3, "lengths": {"p": RECORDS}, "batch_size": 5, "pace_s": 0.9}
        world = make_world(**usual | settings)
        world.start()
        world.train_past(40)
        return world

    return started


def counted_at_the_end(world):
    world.finish_and_check()
    return sum(state.examples for state in world.coordinator.job.members.states())


def test_job_survives_killed_workers(start):
    world = start()
    first, second, _ = world.cluster.worker_instances
    world.restart(second)
    world.train_past(120)
    first.kill()
    world.train_past(200)
    assert world.coordinator.job.ownership.taking_turns() == [1, 2]
    world.finish_and_check()
    assert world.coordinator.job.members.merged_state().examples == RECORDS


def test_metrics_are_exact_after_scaling(start):
    world = start()
    for step, count in enumerate((2, 4, 1, 3), 2):
        world.target.scale(workers=count)
        world.train_past(50 * step)
        assert world.coordinator.job.ownership.active.workers == count
    assert counted_at_the_end(world) == RECORDS


@pytest.mark.parametrize("is_local", [False, True])
def test_metrics_are_exact_as_the_limit_changes_and_after_a_restart(start, is_local):
    world = start(active_limits=(1, 2, 3, 2, 3, 1, 3), is_local=is_local)
    world.train_past(300)
    assert world.coordinator.stop().aligned
    world.start()
    assert counted_at_the_end(world) == RECORDS


@pytest.mark.parametrize(("shards", "killed"), [(1, 0), (2, 0), (2, 1)])
def test_records_that_a_restored_shard_lost_are_not_counted_again(start, shards, killed):
    world = start(shards=shards, checkpoint_every_s=3.0)
    world.train_past(150)
    world.restart(world.leader(killed))
    assert counted_at_the_end(world) == RECORDS


def test_workers_agree_again_if_they_saw_different_ends_of_a_growing_file(make_world):
    world = make_world(workers=3, lengths={"p": 33}, batch_size=5)
    read = world.stream.read

    def read_and_grow(partition, begin):
        chunks = list(read(partition, begin))
        world.stream.lengths["p"] = min(world.stream.lengths["p"] + 11, 55)
        return iter(chunks)

    world.stream.read = read_and_grow
    world.start()
    world.train_past(55)
    assert counted_at_the_end(world) == 55


def test_rollback_with_skips_and_resharding_keep_every_other_record_once(start):
    world = start(shards=2)
    good = world.target.create_snapshot("good")
    skips = {"p": ((good.positions["p"] + 7, good.positions["p"] + 30),)}
    world.train_past(150)
    world.target.rollback(good.epoch, skips, dry_run=False)
    world.train_past(200)
    world.target.reshard(3, dry_run=False)
    world.finish_and_check(skips)
    assert world.coordinator.job.members.merged_state().examples == RECORDS - 23
