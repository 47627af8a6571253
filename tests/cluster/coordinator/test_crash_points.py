"""The coordinator dies at each crash point of its protocols, and a successor finishes the job."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from tests.faults.crash_points import crash_points_of, on_reaching
from tests.simulation.scheduler import Process
from tests.simulation.stream import specs_for

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from tests.cluster.coordinator.world import World
    from trilith.ps.store.manifest import Skips


SKIPS: Skips = {"p": ((15, 25),)}
CONSTRUCTION = crash_points_of("start")
STEPS = [
    (operation, point)
    for operation, protocols in {
        "none": ("election", "checkpoint"),
        "snapshot": ("snapshot", "barrier"),
        "rollback": ("rollback",),
        "reshard": ("reshard",),
        "failover": ("failover",),
        "stop": ("stop", "last_checkpoint"),
    }.items()
    for point in crash_points_of(*protocols)
]
# These operations have the same steps with and without standbys, so their crash points alternate between the two.
# `make faults` runs each point with both.
ALTERNATING = ("snapshot", "stop")
CRASHES = [
    pytest.param(
        operation,
        point,
        standbys,
        id=f"{operation}-{point}-{standbys}",
        marks=pytest.mark.more if operation in ALTERNATING and standbys != number % 2 else (),
    )
    for number, (operation, point) in enumerate(STEPS)
    # A failover skips its checkpoint if a standby has caught up.
    for standbys in ((0,) if point == "failover.checkpoint" else (0, 1))
]


@contextmanager
def crash_before(world: World, point: str) -> Iterator[None]:
    """Kill the first process that reaches a step, before the step runs. On exit, wait for that to happen."""
    scheduler = world.scheduler

    def die() -> None:
        scheduler.log(f"dies at {point}")
        scheduler.kill(scheduler.current.process)

    with on_reaching(point, die) as reached:
        yield
        world.until(lambda: reached, f"the coordinator reaches {point}")


def test_every_protocol_has_crash_points() -> None:
    assert len(STEPS) >= 30
    assert len(CONSTRUCTION) >= 3


@pytest.mark.parametrize(("operation", "point", "standbys"), CRASHES)
def test_new_coordinator_finishes_the_job_after_a_crash_at_any_step(
    make_world: Callable[..., World],
    operation: str,
    point: str,
    standbys: int,
    record_property: Callable[[str, object], None],
) -> None:
    world = make_world(standbys=standbys, workers=2)
    if operation == "none":
        with crash_before(world, point):
            world.cluster.start()
    else:
        world.stream.limit = 10
        world.start()
        world.train_to(10, saved=True)
        epoch, target = world.newest().at.epoch, world.target
        world.train_to(20)
        operations = {
            "snapshot": lambda: target.create_snapshot("one"),
            "rollback": lambda: target.rollback(epoch, SKIPS, dry_run=False),
            "reshard": lambda: target.reshard(3, dry_run=False),
            "failover": lambda: target.failover(0),
            "stop": world.coordinator.stop,
        }
        with crash_before(world, point):
            world.in_background(operations[operation])
    assert world.cluster.coordinator is None
    record_property("crashes_between_steps", 1)
    world.stream.limit = None
    skips = world.replace_coordinator().job.ownership.skips
    assert skips in ({}, SKIPS)
    world.finish_and_check(skips)


@pytest.mark.parametrize("standbys", [0, 1])
@pytest.mark.parametrize("point", CONSTRUCTION)
def test_a_crash_during_construction_leaves_the_store_unchanged(
    make_world: Callable[..., World], point: str, standbys: int
) -> None:
    world = make_world(standbys=standbys)
    cluster = world.cluster
    world.stream.limit = 10
    world.start()
    world.train_to(10)
    world.coordinator.stop()
    before = world.newest()
    # With another number of shards, the new coordinator writes base snapshots and commits them.
    cluster.plan = replace(cluster.plan, shards=specs_for(3))
    cluster.add_shards(3)
    with crash_before(world, point):
        world.scheduler.spawn(
            "main", lambda: cluster.new_coordinator(successor=False), Process("coordinator")
        )
    assert world.newest().at == before.at
    world.restart(cluster.worker_instances[0])  # The stop ended it.
    world.replace_coordinator()
    assert len(world.finish_and_check().shards) == 2
