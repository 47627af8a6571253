"""Layers that the job's only worker keeps, through failures and operations. The checker verifies each checkpoint."""

import pytest

from tests.cluster.coordinator.world import NEVER_S
from trilith.base.errors import ShardUnavailableError
from trilith.cluster.coordinator.checkpointing import layer_schedule


@pytest.fixture
def start(make_world, monkeypatch):
    """Return a function that starts an idle job which has saved 10 examples, and whose worker has trained on 50."""
    monkeypatch.setattr(layer_schedule, "_EARLY_BYTES", 0)

    def start(**settings):
        defaults = {"checkpoint_every_s": NEVER_S, "layer_sync_interval_s": NEVER_S}
        world = make_world(lengths={"p": 100}, has_large_layers=True, **defaults | settings)
        world.stream.limit = 0
        world.start()
        world.scheduler.sleep(5)
        world.train_to(10)
        world.coordinator.checkpoints.commit()
        world.scheduler.sleep(5)
        world.train_to(50)
        return world

    return start


def layer_lags(world):
    leaders = map(world.leader, range(world.coordinator.job.shard_count))
    return [leader.program.hello().layer_lag for leader in leaders]


@pytest.mark.parametrize("staleness", [0, 1])
def test_a_checkpoint_has_the_layers_of_its_offsets(start, staleness):
    world = start(staleness=staleness)
    assert layer_lags(world) == [{"p": 10}, {"p": 10}]
    assert world.coordinator.checkpoints.commit().positions == {"p": 50}
    assert layer_lags(world) == [{}, {}]


def test_a_job_without_readers_publishes_on_the_schedule_of_the_layers(start):
    world = start(layer_sync_interval_s=20.0)
    assert any(layer_lags(world))
    world.until(lambda: not any(layer_lags(world)), "the layers are published")
    assert world.newest().positions == {"p": 10}


def test_a_new_worker_replays_the_lost_batches_on_its_own_copy(start):
    world = start()
    world.restart(world.cluster.worker_instances[0])
    assert world.finish_and_check().positions == {"p": 100}
    assert world.checker.layers.replays == 0


def test_nothing_is_saved_while_the_layers_have_no_keeper(start):
    world = start()
    world.cluster.worker_instances[0].kill()
    assert world.coordinator.checkpoints.commit() is None
    assert world.newest().positions == {"p": 10}


def test_a_publication_that_reaches_one_shard_is_completed_by_a_replay(start):
    world = start()
    worker = world.cluster.worker_instances[0]

    def lose_worker():
        world.scheduler.sleep(0.1)
        world.restart(worker)
        raise ShardUnavailableError("shard 1", "the publication is lost")

    world.before("push", world.leader(1), lose_worker)
    assert world.coordinator.checkpoints.commit() is None
    assert layer_lags(world) == [{}, {"p": 10}]

    world.finish_and_check()
    assert world.checker.layers.replays == 4


def test_nothing_is_saved_until_a_restored_shard_has_caught_up(start):
    world = start()
    world.target.pause("training")  # this publishes the layers
    world.cluster.worker_instances[0].kill()
    world.restart(world.leader(0))
    world.scheduler.sleep(5)
    assert world.coordinator.checkpoints.commit() is None
    assert world.coordinator.checkpoints.awaits_layers


def test_scaling_moves_the_layers_to_the_shards_and_back(start):
    world = start()
    world.target.scale(workers=2)
    world.scheduler.sleep(5)
    world.train_to(70)
    assert not any(layer_lags(world))

    world.target.scale(workers=1)
    world.scheduler.sleep(5)
    world.train_to(90)
    assert all(layer_lags(world))
    world.finish_and_check()


def test_training_resumes_if_the_coordinator_dies_during_a_cut(start):
    world = start()
    died = world.before("cut", world.leader(0), world.cluster.coordinator_instance.kill)
    world.in_background(world.coordinator.checkpoints.commit)
    world.until(died.is_set, "the coordinator has died")
    world.stream.limit = None
    world.train_past(100)


def test_a_checkpoint_without_a_cut_also_waits_for_the_replay(start):
    world = start()
    world.cluster.worker_instances[0].kill()
    world.until(lambda: not world.coordinator.job.ownership.partition_owners(), "it is gone")
    assert world.coordinator.checkpoints.commit() is None
    assert world.coordinator.checkpoints.awaits_layers


def test_a_stop_reports_the_training_that_it_cannot_save(start):
    world = start()
    world.cluster.worker_instances[0].kill()
    world.scheduler.sleep(30)
    world.coordinator.stop()
    assert world.newest().positions == {"p": 10}
    assert any("is not saved" in text for text in world.messages)


def test_a_stop_reports_that_one_shard_prevents_the_checkpoint(start):
    world = start()
    world.target.pause("training")

    def fail(name, process, is_handled):
        if name == "save" and process is world.leader(1).running and not is_handled:
            raise ShardUnavailableError("shard 1", "the request is lost")

    world.cluster.network.observers.append(fail)
    world.coordinator.stop()
    assert world.newest().positions == {"p": 10}
    assert any("is not saved" in text for text in world.messages)


def test_a_long_time_without_checkpoints_is_reported_once(start):
    world = start()
    world.cluster.worker_instances[0].kill()
    for _ in range(4):
        assert world.coordinator.checkpoints.commit() is None
        world.scheduler.sleep(40)
    assert sum("no checkpoint has been saved" in text for text in world.messages) == 1
