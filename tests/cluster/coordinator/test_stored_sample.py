"""The store's sample has the examples of all workers and runs, except deleted and discarded ones."""

from tests.simulation.stream import fids_of_group
from trilith.model.recent_examples import RecentExamples
from trilith.ps.store.names import RECENT_EXAMPLES


def sampled_records(world):
    with world.scheduler.atomic():
        sample = RecentExamples.decode(world.cluster.store.read(RECENT_EXAMPLES))
    return sorted(sample.ids["record"].fids.tolist())


def records_of(lengths, groups=range(5)):
    return sorted(fid for group in groups for fid in fids_of_group(group, lengths)[1:])


def start_and_train(world, limit):
    world.stream.limit = limit
    world.start()
    world.train_to(limit, saved=True)


def test_an_idle_job_saves_its_examples_and_a_restart_keeps_them(make_world):
    world = make_world(workers=2)
    start_and_train(world, 20)
    assert sampled_records(world), "a trained checkpoint has no sample"
    expected = records_of({"p": 20, "q": 20})
    world.until(lambda: sampled_records(world) == expected, "all examples are saved")
    world.coordinator.stop()

    world.start()
    world.finish_and_check()
    assert sampled_records(world) == records_of(world.stream.lengths)


def test_a_damaged_sample_is_replaced(make_world):
    world = make_world()
    start_and_train(world, 10)
    world.coordinator.stop()
    world.cluster.store.write(RECENT_EXAMPLES, [b"damaged"])

    world.start()
    world.finish_and_check()
    assert len(sampled_records(world)) == 50


def test_a_complete_deletion_has_left_the_file_for_good(make_world):
    world = make_world(workers=2)
    start_and_train(world, 20)
    world.checker.removals.forget(world.target, 0)
    assert sampled_records(world) == records_of({"p": 20, "q": 20}, range(1, 5))

    world.finish_and_check()
    assert sampled_records(world) == records_of(world.stream.lengths, range(1, 5))


def test_a_rollback_that_skips_records_discards_them(make_world):
    world = make_world(lengths={"p": 40})
    start_and_train(world, 10)
    good = world.newest()
    world.train_to(20, saved=True)

    skips = {"p": ((10, 20),)}
    world.target.rollback(good.at.epoch, skips, dry_run=False)
    world.finish_and_check(skips)
    assert set(sampled_records(world)) == {*records_of({"p": 40})} - {*records_of({"p": 20})}
