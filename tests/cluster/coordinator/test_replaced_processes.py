"""Processes that were replaced, and still run."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.cluster.coordinator.world import NEVER_S
from tests.simulation.served import served_counts
from trilith.base.errors import ShardUnavailableError

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.cluster.coordinator.world import World
    from tests.simulation.scheduler import Process


def test_replicas_follow_a_former_leader_that_leads_again(make_world: Callable[..., World]) -> None:
    """It has never heard that it was replaced, and the replicas have seen a later generation."""
    world = make_world(shards=1, standbys=1, replicas=1, checkpoint_every_s=NEVER_S)
    world.stream.limit = 10
    world.start()
    world.train_to(10)
    former, replica = world.leader(0), world.cluster.replica_instances[0].program.replica
    world.until(lambda: replica.cursor(0) is not None, "the replica has loaded the model")

    def lose_command(name: str, process: Process, _: bool) -> None:
        if name == "follow" and process is former.running:
            raise ShardUnavailableError(former.name, "connection reset")

    world.cluster.network.observers.append(lose_command)
    generation = world.target.failover(0).generation
    world.until(lambda: replica.cursor(0).generation == generation, "the replica follows")
    world.leader(0).kill()
    world.until(lambda: world.leader(0) is former, "the former leader leads again")
    world.train_to(None)
    world.until(lambda: world.checker.replicas_serve_all({}), "the replica has the whole stream")
    world.finish_and_check()


def test_heartbeats_of_a_replaced_worker_are_ignored(make_world: Callable[..., World]) -> None:
    world = make_world(lengths={"p": 200})
    job, instance = world.start().job, world.cluster.worker_instances[0]
    world.train_past(10)
    replaced = instance.process
    instance.start()
    world.until(
        lambda: job.ownership.live_workers().get(0, replaced) != replaced, "its successor is up"
    )
    assert not world.scheduler.until(
        lambda: job.members.last_heartbeat(0).process == replaced, 3.0, 0.01
    )
    world.finish_and_check()


def test_a_replica_drops_the_unpublished_updates_of_a_lost_leader(
    make_world: Callable[..., World],
) -> None:
    """The leader's snapshot had them, and its successor starts from the same version without them."""
    world = make_world(shards=1, replicas=1, checkpoint_every_s=NEVER_S, sync_interval_s=5.0)
    lengths = world.stream.lengths
    world.stream.limit = 10
    world.start()
    world.train_to(10)
    instance = world.cluster.replica_instances[0]
    world.restart(instance)
    world.scheduler.sleep(2.0)
    assert served_counts(instance.program.replica, lengths)
    assert world.coordinator.checkpoints.seals == 0
    world.stream.limit = 0
    world.restart(world.leader(0))
    world.until(lambda: served_counts(instance.program.replica, lengths) == {}, "it has reloaded")
