"""A coordinator empties a draining machine, or reports what cannot move."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

import pytest

from tests.cluster.coordinator.test_crash_points import crash_before
from tests.cluster.coordinator.world import NEVER_S
from tests.faults.crash_points import crash_points_of, on_reaching
from tests.simulation.drains import Drains
from tests.simulation.faults import Faults

if TYPE_CHECKING:
    from tests.cluster.coordinator.world import World


def start(world: World) -> Drains:
    """Start a job whose processes can move, and train on its first records."""
    cluster = world.cluster
    cluster.drains = Drains(cluster, Faults(cluster, Counter()), Counter())
    world.stream.limit = 10
    world.start()
    world.train_to(10)
    return cluster.drains


def wait_until_empty(world: World, drains: Drains) -> None:
    world.until(lambda: not drains.remaining and not drains.replacements, "all have moved")
    world.until(lambda: drains.faults.is_calm, "the coordinator has restarted")
    world.wait_for_leaders()


def blocked(world: World) -> dict[str, str]:
    return {move.departure.name: move.why for move in world.coordinator.blocked_moves}


@pytest.mark.parametrize("standbys", [0, 1])
def test_every_process_moves_while_the_job_trains_and_serves(make_world, standbys) -> None:
    world = make_world(standbys=standbys, workers=2, replicas=1, pace_s=1.5)
    drains = start(world)
    cluster = world.cluster
    world.until(lambda: cluster.replica_instances[0].program.is_serving, "the replica serves")
    first_coordinator = world.coordinator
    drains.give_notice(cluster.instances)
    world.stream.limit = None

    while world.cluster.coordinator is first_coordinator:
        [reported] = first_coordinator.job.members.replica_heartbeats()
        assert cluster.replica_instances[0].program.is_serving
        assert reported.status.ready or reported.process == cluster.replica_instances[0].process
        world.scheduler.sleep(0.05)
    wait_until_empty(world, drains)

    assert drains.counts == {
        "move of a shard": 2 * (1 + standbys),
        "move of a worker": 2,
        "move of a replica": 1,
        "move of a coordinator": 1,
    }
    assert sum("its standby, generation" in message for message in world.messages) == 2
    world.finish_and_check()


def test_leader_hands_over_to_its_standby_even_if_nothing_has_room(make_world) -> None:
    world = make_world(standbys=1)
    drains = start(world)
    leader = world.leader(0)
    drains.has_room = False
    drains.give_notice([leader, *world.cluster.worker_instances])

    expected = {leader.name: "no room", "worker-0": "no room"}
    world.until(lambda: blocked(world) == expected, "both are reported")
    assert world.leader(0) not in (leader, None)
    assert [operation.name for operation in world.target.status().operations] == ["drain"]

    drains.has_room = True
    wait_until_empty(world, drains)
    world.until(lambda: not blocked(world), "no problem is left")
    world.finish_and_check()


def test_coordinator_does_not_wait_for_a_move_whose_machine_has_ended(make_world) -> None:
    """The guard's hold has no checkpoint, so the replica's replacement never gets a model."""
    world = make_world(replicas=1, has_guard=True, checkpoint_every_s=NEVER_S)
    cluster = world.cluster
    drains = start(world)
    cluster.has_bad_data = True
    world.until(lambda: world.coordinator.job.publishing.hold, "publishing is held")
    [replica] = cluster.replica_instances
    drains.give_notice([replica])
    world.until(lambda: drains.replacements.get(replica), "the replacement has a machine")
    drains.end_machine([replica])

    drains.give_notice([cluster.coordinator_instance])
    world.until(lambda: not drains.remaining, "the coordinator has moved")
    assert replica in drains.replacements


def test_replacement_without_a_machine_is_canceled_when_the_old_machine_ends(make_world) -> None:
    world = make_world()
    drains = start(world)
    drains.has_room = False
    on_machine = [world.leader(0), *world.cluster.worker_instances]
    drains.give_notice(on_machine)
    world.until(lambda: len(drains.replacements) == 2, "both wait for a machine")
    drains.end_machine(on_machine)
    wait_until_empty(world, drains)
    world.finish_and_check()


@pytest.mark.parametrize("victim", ["coordinator", "machine"])
@pytest.mark.parametrize("point", crash_points_of("drain"))
def test_drain_ends_after_a_failure_at_any_step(make_world, point, victim) -> None:
    world = make_world(replicas=1, pace_s=1.0)
    drains = start(world)
    on_machine = world.cluster.instances
    drains.give_notice(on_machine)
    world.stream.limit = None
    if victim == "coordinator":
        with crash_before(world, point):
            pass
        world.cluster.coordinator_instance.start()
    else:
        with on_reaching(point, lambda: drains.end_machine(on_machine)) as reached:
            world.until(lambda: reached, f"the coordinator reaches {point}")
    wait_until_empty(world, drains)
    assert [len(instances) for instances in world.cluster.shard_instances] == [1, 1]
    world.finish_and_check()
