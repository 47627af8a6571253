"""The layers that a replica serves during operations, if their regular sync is far away."""

import pytest

from tests.cluster.coordinator.world import NEVER_S
from tests.simulation.layers import layer_counts
from trilith.cluster.coordinator.checkpointing import layer_schedule
from trilith.ps.shard.layer_sync import Layers


@pytest.fixture
def world(make_world, monkeypatch):
    """Return an idle job that has saved 10 examples."""
    monkeypatch.setattr(layer_schedule, "_EARLY_BYTES", 0)
    world = make_world(
        lengths={"p": 999}, replicas=1, checkpoint_every_s=NEVER_S, layer_sync_interval_s=NEVER_S
    )
    world.stream.limit = 0
    world.start()
    world.scheduler.sleep(5)
    world.train_to(10)
    world.coordinator.checkpoints.commit()
    return world


def watch_layers(world):
    """Return a set that collects the example counts of all layers that the replica serves from now on."""
    replica, counts = world.cluster.replica_instances[0].program.replica, set()
    replica.set_change_listener(
        lambda _: counts.update(count for _, count in layer_counts(replica.read({}).dense))
    )
    return counts


def test_a_snapshot_syncs_the_layers(world):
    world.scheduler.sleep(5)
    world.train_to(20)
    counts = watch_layers(world)
    world.target.create_snapshot("s")
    world.until(lambda: 20 in counts, "the snapshot's layers are served")


def test_a_rollback_does_not_publish_the_layers_that_it_discards(world):
    epoch = world.newest().at.epoch
    world.scheduler.sleep(5)
    world.train_to(20)
    world.target.pause("training")
    counts = watch_layers(world)
    world.target.rollback(epoch, {}, dry_run=False)
    world.scheduler.sleep(5)
    assert max(counts) == 10


def test_a_replica_keeps_its_layers_while_a_shard_of_an_idle_job_catches_up(world):
    world.train_to(200)
    world.coordinator.checkpoints.seal(layers=Layers.SERVED)
    world.scheduler.sleep(5)
    counts = watch_layers(world)
    world.restart(world.leader(0))
    world.train_to(200)
    world.scheduler.sleep(5)
    assert counts == {200}
