"""Partitions move between workers start, die and fail."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from trilith.base.errors import CodeMismatchError
from trilith.base.fingerprint import code_fingerprint
from trilith.cluster.coordinator.status import unusable_processes
from trilith.cluster.fleet import job_processes
from trilith.ingest.errors import SourceError

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.cluster.coordinator.world import World


def owners(world: World) -> dict[str, int]:
    return world.coordinator.job.ownership.partition_owners()


def until_owners_are(world: World, workers: set[int]) -> None:
    world.until(lambda: set(owners(world).values()) == workers, f"{workers} own the partitions")


def test_partitions_of_a_dead_worker_are_reassigned_and_later_rebalanced(
    make_world: Callable[..., World],
) -> None:
    world = make_world(workers=2, lengths=dict.fromkeys("pqrs", 100))
    ownership = world.start().job.ownership
    survivor, victim = world.cluster.worker_instances
    until_owners_are(world, {0, 1})
    world.train_past(10)
    before, first = owners(world), ownership.assignment_for(0, survivor.process)
    victim.kill()
    until_owners_are(world, {0})
    victim.start()
    until_owners_are(world, {0, 1})
    assert ownership.assignment_for(0, survivor.process).generation > first.generation
    assert sum(owners(world)[partition] == before[partition] for partition in "pqrs") >= 2
    world.finish_and_check()


def test_worker_with_mismatched_code_gets_no_partitions(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make_world(workers=2)

    def fingerprint() -> str:
        is_other = world.scheduler.current.process is world.cluster.worker_instances[1].running
        return "0.0 py3.11 other" if is_other else code_fingerprint()

    monkeypatch.setattr(job_processes, "code_fingerprint", fingerprint)
    world.start()
    until_owners_are(world, {0})
    world.train_to(None)
    [message] = [message for message in world.messages if "0.0 py3.11 other" in message]
    assert "node of worker-1" in message
    assert unusable_processes(world.coordinator.job) == {
        "worker-1": "it runs 0.0 py3.11 other on node of worker-1, which is not the job's code"
    }
    world.finish_and_check()


def test_job_does_not_start_if_shards_run_mismatched_code(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make_world(workers=0)
    name = "trilith.cluster.coordinator.coordinator.code_fingerprint"
    monkeypatch.setattr(name, lambda: "1.0 py3.11 wanted")
    world.cluster.start()
    world.until(lambda: world.cluster.coordinator, "the coordinator has started")
    with pytest.raises(CodeMismatchError, match=r"node of shard-0\.0.*1\.0 py3\.11 wanted"):
        world.coordinator.wait_for_leaders(5.0)
    assert all(
        world.coordinator.job.compatibility.rejection_reason(f"shard-{n}.0") for n in range(2)
    )


def test_a_new_partition_is_assigned_and_read(make_world: Callable[..., World]) -> None:
    world = make_world(workers=2)
    world.start()
    world.train_to(None)
    world.stream.lengths["later"] = 25
    world.until(lambda: "later" in owners(world), "a worker owns the new partition")
    world.finish_and_check()


def test_the_coordinator_reports_the_error_of_a_failed_worker(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make_world(lengths={"p": 40})

    def fail(*_: object) -> None:
        raise SourceError("p", 7, "the source is gone")

    monkeypatch.setattr(world.stream, "read", fail)
    coordinator = world.start()
    world.until(lambda: coordinator.failed_worker_heartbeat, "the failure is reported")
    error = coordinator.failed_worker_heartbeat.error
    assert isinstance(error, SourceError)
    assert str(error) == "p at record 7: the source is gone"
