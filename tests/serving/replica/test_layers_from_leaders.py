"""A replica that loads the leaders' snapshots gets layers of one version, long before their regular sync."""

import pytest

from tests.cluster.coordinator.conftest import make_world  # noqa: F401
from tests.cluster.coordinator.world import NEVER_S
from tests.simulation.layers import layer_counts
from trilith.cluster.coordinator.checkpointing import layer_schedule
from trilith.ps.net.stored_blocks import StoredBlocks
from trilith.serving.replica.replica import Replica


@pytest.mark.parametrize("operation", ["restart", "reshard"])
@pytest.mark.parametrize("state", ["training", "idle", "paused", "finished"])
def test_a_replica_without_a_checkpoint_gets_one_version(make_world, monkeypatch, state, operation):  # noqa: F811
    monkeypatch.setattr(layer_schedule, "_EARLY_BYTES", 0)
    monkeypatch.setattr(StoredBlocks, "base", lambda *_, **__: None)
    length = 50 if state == "finished" else 9_999
    world = make_world(
        lengths={"p": length}, replicas=1, checkpoint_every_s=NEVER_S, layer_sync_interval_s=NEVER_S
    )
    world.stream.limit = 0
    world.start()
    world.scheduler.sleep(5)
    world.train_to(None if state == "finished" else 50)
    if state == "paused":
        world.target.pause("training")
    if state == "training":
        world.stream.limit = None

    # A slow load gives the shards of a training job different layers. The world's checker fails if they are served.
    prepare_pieces = Replica._prepare_pieces

    def prepare_slowly(replica, pieces):
        world.scheduler.sleep(1)
        yield from prepare_pieces(replica, pieces)

    monkeypatch.setattr(Replica, "_prepare_pieces", prepare_slowly)
    instance = world.cluster.replica_instances[0]
    if operation == "restart":
        world.restart(instance)
    else:
        world.target.reshard(3, dry_run=False)
    world.scheduler.sleep(10)

    replica = instance.program.replica
    assert replica.shard_count == world.coordinator.job.shard_count
    assert min(count for _, count in layer_counts(replica.read({}).dense)) >= 50
