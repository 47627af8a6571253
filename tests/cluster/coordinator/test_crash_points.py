"""The coordinator dies before each numbered step of its protocols, and a successor finishes the job."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from tests.faults.marks import Mark, marks_in
from tests.simulation.scheduler import Process
from tests.simulation.stream import specs_for
from trilith.cluster.coordinator.coordinator import Coordinator

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import CodeType, FrameType

    from tests.cluster.coordinator.world import World
    from trilith.ps.store.manifest import Skips


def contains(code: CodeType, mark: Mark) -> bool:
    return code.co_filename == mark.source and any(
        line == mark.line for *_, line in code.co_lines()
    )


def needs_no_standby(operation: str, mark: Mark) -> bool:
    """Return whether the step is the checkpoint of a failover, which is skipped if a standby has caught up."""
    line = Path(mark.source).read_text().splitlines()[mark.line - 1]
    return operation == "failover" and "checkpoints.commit" in line


SKIPS: Skips = {"p": ((15, 25),)}
CONSTRUCTION = [
    mark
    for mark in marks_in("cluster/coordinator/coordinator.py")
    if contains(Coordinator.__init__.__code__, mark)
]
STEPS = [
    (operation, mark)
    for operation, files in {
        "none": ("leadership", "checkpoints"),
        "snapshot": ("operations/snapshot", "barrier"),
        "rollback": ("operations/rollback",),
        "reshard": ("operations/resharding",),
        "failover": ("operations/failover",),
        "stop": ("coordinator", "last_checkpoint"),
    }.items()
    for file in files
    for mark in marks_in(f"cluster/coordinator/{file}.py")
    if mark not in CONSTRUCTION
]
CRASHES = [
    pytest.param(operation, mark, standbys, id=f"{operation}-{mark}-{standbys}")
    for operation, mark in STEPS
    for standbys in ((0,) if needs_no_standby(operation, mark) else (0, 1))
]


@contextmanager
def crash_before(world: World, mark: Mark) -> Iterator[None]:
    """Kill the first process that reaches a step, before the step runs. On exit, wait for that to happen."""
    scheduler, killed = world.scheduler, list[Process]()

    def trace_call(frame: FrameType, *_: object) -> Any:
        return trace_line if contains(frame.f_code, mark) else None

    def trace_line(frame: FrameType, event: str, _: object) -> Any:
        if event == "line" and frame.f_lineno == mark.line and not killed:
            killed.append(scheduler.current.process)
            sys.settrace(previous)
            scheduler.log(f"dies before {mark}")
            scheduler.kill(killed[0])
        return trace_line

    previous = sys.gettrace()
    sys.settrace(trace_call)
    try:
        yield
        world.until(lambda: killed, f"the coordinator reaches {mark}")
    finally:
        sys.settrace(previous)


def test_every_protocol_has_crash_points() -> None:
    assert len(STEPS) >= 30
    assert len(CONSTRUCTION) >= 3


@pytest.mark.parametrize(("operation", "mark", "standbys"), CRASHES)
def test_new_coordinator_finishes_the_job_after_a_crash_at_any_step(
    make_world: Callable[..., World],
    operation: str,
    mark: Mark,
    standbys: int,
    record_property: Callable[[str, object], None],
) -> None:
    world = make_world(standbys=standbys, workers=2)
    if operation == "none":
        with crash_before(world, mark):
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
        with crash_before(world, mark):
            world.in_background(operations[operation])
    assert world.cluster.coordinator is None
    record_property("crashes_between_steps", 1)
    world.stream.limit = None
    skips = world.replace_coordinator().job.ownership.skips
    assert skips in ({}, SKIPS)
    world.finish_and_check(skips)


@pytest.mark.parametrize("standbys", [0, 1])
@pytest.mark.parametrize("mark", CONSTRUCTION, ids=str)
def test_a_crash_during_construction_leaves_the_store_unchanged(
    make_world: Callable[..., World], mark: Mark, standbys: int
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
    with crash_before(world, mark):
        world.scheduler.spawn(
            "main", lambda: cluster.new_coordinator(successor=False), Process("coordinator")
        )
    assert world.newest().at == before.at
    world.restart(cluster.worker_instances[0])  # The stop ended it.
    world.replace_coordinator()
    assert len(world.finish_and_check().shards) == 2
