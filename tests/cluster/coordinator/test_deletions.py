"""A deletion holds although a push or a write of a replaced coordinator is in flight."""

from tests.cluster.coordinator.world import NEVER_S
from trilith.ps.store.records.deletions import read_deletions, write_deletions


def test_a_batch_in_doubt_is_counted_although_a_deletion_has_shortened_it(make_world):
    world = make_world(lengths={"p": 40}, checkpoint_every_s=NEVER_S)
    world.stream.limit = 10
    world.start()
    world.train_to(10)

    def delete_and_crash():
        world.in_background(lambda: world.checker.removals.forget(world.target, 0))
        world.until(lambda: world.coordinator.job.deletions.current.ids, "the deletion is saved")
        world.restart(leader)

    world.before("push", leader := world.leader(1), delete_and_crash)
    world.train_to(None)
    world.until(lambda: not world.coordinator.job.deletions.current.pending, "the rows are purged")
    assert world.coordinator.failed_worker_heartbeat is None


def test_a_late_write_of_a_replaced_coordinator_undoes_no_deletion(make_world):
    world = make_world()
    replaced = world.start().job
    world.checker.removals.forget(world.target, 0)
    world.replace_coordinator()
    world.checker.removals.forget(world.target, 1)
    write_deletions(world.cluster.store, replaced.deletions.current, replaced.term)
    assert len(read_deletions(world.cluster.store).ids["group"]) == 2
