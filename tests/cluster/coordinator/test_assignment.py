"""Laws of dealing partitions out to workers."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.cluster.coordinator.scripted import Job
from trilith.base.clock import ManualClock
from trilith.cluster.coordinator.partitions.ownership import assign_partitions

PARTITIONS = st.sets(st.text("abc", min_size=1, max_size=3), max_size=20)
WORKERS = st.sets(st.integers(0, 8), max_size=6)


@st.composite
def previous_assignments(draw: st.DrawFn) -> dict[int, tuple[str, ...]]:
    """Anything a worker may have had, in order or not."""
    known = sorted(draw(PARTITIONS))
    owners = draw(st.lists(st.integers(0, 8), min_size=len(known), max_size=len(known)))
    found: dict[int, tuple[str, ...]] = {}
    for partition, owner in zip(known, owners, strict=True):
        found[owner] = (*found.get(owner, ()), partition)
    return found


@given(PARTITIONS, WORKERS, previous_assignments())
def test_every_partition_has_one_worker(
    partitions: set[str], workers: set[int], had: dict[int, tuple[str, ...]]
) -> None:
    found = assign_partitions(partitions, workers, had)
    assert set(found) == workers
    given_out = [partition for own in found.values() for partition in own]
    assert sorted(given_out) == (sorted(partitions) if workers else [])


@given(PARTITIONS, WORKERS, previous_assignments())
def test_partition_counts_differ_by_at_most_one(
    partitions: set[str], workers: set[int], had: dict[int, tuple[str, ...]]
) -> None:
    numbers = [len(own) for own in assign_partitions(partitions, workers, had).values()]
    assert not numbers or max(numbers) - min(numbers) <= 1


@given(PARTITIONS, WORKERS, previous_assignments())
def test_rebalancing_moves_the_fewest_partitions(
    partitions: set[str], workers: set[int], had: dict[int, tuple[str, ...]]
) -> None:
    found = assign_partitions(partitions, workers, had)
    if not workers:
        return
    kept = sum(len(set(own) & set(had.get(worker, ()))) for worker, own in found.items())
    least, more = divmod(len(partitions), len(workers))
    numbers = sorted((len(set(had.get(w, ())) & partitions) for w in workers), reverse=True)
    most = sum(min(n, least + (rank < more)) for rank, n in enumerate(numbers))
    assert kept == most


@given(PARTITIONS, WORKERS, previous_assignments())
def test_reassignment_is_idempotent(
    partitions: set[str], workers: set[int], had: dict[int, tuple[str, ...]]
) -> None:
    once = assign_partitions(partitions, workers, had)
    assert assign_partitions(partitions, workers, once) == once


def review(job, seconds=0.0):
    """Let time pass, record a heartbeat of each live worker, and return the workers that got new partitions."""
    job.clock.advance_s(seconds)
    for number, process in job.processes.items():
        job.send_heartbeat(number, process=process)
    return job.ownership.rebalance()


def test_partitions_are_assigned_in_order_with_extras_to_the_first_workers():
    assert assign_partitions("edcba", [1, 0], {}) == {0: ("a", "b", "c"), 1: ("d", "e")}


def test_workers_that_exit_with_the_job_still_count_as_active():
    job = Job(ManualClock(), workers=2)
    review(job)
    job.ownership.is_stopping = True
    del job.processes[1]
    review(job)
    assert job.ownership.active == (2, "")


def test_the_first_assignment_waits_three_seconds_for_missing_workers():
    job = Job(ManualClock(5_000_000), workers=2)
    assert job.ownership.active.workers == 0
    del job.processes[1]
    assert [review(job, seconds) for seconds in (1.5, 1.25, 0.25)] == [[], [], [0]]
    assert job.ownership.active == (1, "the others are down")
    assert review(Job(ManualClock(), workers=2)) == [0, 1]


@pytest.mark.parametrize(("is_live", "every_s"), [(False, 10.0), (True, 1.0)])
def test_live_source_is_listed_every_second_and_others_every_ten_seconds(is_live, every_s):
    job = Job(ManualClock(5_000_000), workers=1, names="", is_live=is_live)
    assert not job.ownership.is_source_empty
    review(job)
    assert job.ownership.is_source_empty != is_live
    job.source.names.append("p")
    assert [review(job, seconds) for seconds in (every_s - 0.25, 0.25)] == [[], [0]]
    assert not job.ownership.is_source_empty


def test_only_a_new_worker_with_all_partitions_inherits_the_metrics():
    job = Job(ManualClock(), workers=2, names="pqr")
    for processes, changed, continues in (
        ({0: "a"}, [0], True),
        ({0: "a", 1: "b"}, [0, 1], False),
        ({0: "a"}, [0], False),
        ({0: "c"}, [0], True),
    ):
        job.processes.clear()
        job.processes.update(processes)
        assert review(job, 3.0) == changed
        given = job.assignment(0)
        assert (given.continues, given.partitions_in_job, given.generation) == (
            continues,
            3,
            job.store.generation,
        )
    assert job.ownership.assignment_for(0, "a") is None


def test_new_partition_reassigns_its_owner_and_a_formerly_sole_reader():
    job = Job(ManualClock(), workers=2, names="p", is_live=True)
    reason = "the stream has 1 partition(s); add partitions to the live stream"
    assert (review(job), job.ownership.active) == ([0, 1], (1, reason))
    for name, changed in (("q", [0, 1]), ("r", [0]), ("s", [1])):
        job.source.names.append(name)
        assert (review(job, 10.0), review(job), job.ownership.active) == (changed, [], (2, ""))


def test_workers_that_take_turns_are_reassigned_together():
    job = Job(ManualClock(), workers=3, names="p")

    def shares():
        given = [job.ownership.assignment_for(*worker) for worker in job.processes.items()]
        assert len({own.generation for own in given}) == 1
        assert not any(own.continues for own in given)
        return [("".join(own.partitions), own.member, own.members) for own in given]

    assert (review(job), review(job), job.ownership.active) == ([0, 1, 2], [], (3, ""))
    assert shares() == [("p", 0, 3), ("p", 1, 3), ("p", 2, 3)]
    job.processes[1] = "second"
    assert (review(job), shares()) == ([0, 1, 2], [("p", 0, 3), ("p", 1, 3), ("p", 2, 3)])
    del job.processes[0]
    assert (review(job), shares()) == ([1, 2], [("p", 0, 2), ("p", 1, 2)])
    del job.processes[2]
    assert (review(job), shares()) == ([1], [("p", 0, 1)])


def test_dead_worker_loses_its_assignment_even_without_a_replacement():
    job = Job(ManualClock(), workers=1)
    review(job)
    generation = job.store.generation
    job.processes.clear()
    assert (review(job), job.ownership.partition_owners(), job.store.generation) == (
        [],
        {},
        generation,
    )


def test_a_worker_with_slow_heartbeats_may_miss_five_intervals():
    job = Job(ManualClock(), workers=200)
    job.send_heartbeat(0)
    for second in range(1, 22):
        job.clock.advance_s(1.0)
        assert job.ownership.live_workers() == ({0: "first"} if second <= 20 else {})


def test_counts_of_a_revoked_assignment_are_ignored():
    job = Job(ManualClock(), workers=1)
    review(job)
    revoked = job.assignment(0).generation
    job.ownership.revoke({"p": ((1, 2),)}, None, uneven=frozenset({"gone"}))
    job.send_heartbeat(generation=revoked, examples=7)
    assert (job.members.progress(), job.ownership.partition_owners()) == ((0, 0), {})
    review(job)
    given = job.assignment(0)
    assert (given.partitions, given.skips) == (("gone", "p", "q"), {"p": ((1, 2),)})
    job.send_heartbeat(generation=given.generation, examples=3)
    assert job.members.progress() == (3, 0)
