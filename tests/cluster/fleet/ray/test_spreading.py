"""Copies get different machines whenever enough exist, also if the machines join one by one."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest

from trilith.base.clock import ManualClock
from trilith.cluster.errors import ClusterTooSmallError
from trilith.cluster.fleet.ray import spreading
from trilith.cluster.fleet.ray.placement import job_placements, replica_placements
from trilith.cluster.fleet.ray.reservations import Reservation, bundle_member
from trilith.cluster.fleet.ray.spreading import Spreader
from trilith.job.schema.operator_sections import ClusterSection, ResourcesSection, RolesSection

PLAN = ClusterSection(shards=2, standbys=0, workers=1, replicas=2)


class Ray:
    """Places each group as soon as it fits, as Ray does. `machines` has the CPUs and the time of joining."""

    def __init__(self, monkeypatch, **machines: tuple[float, float]) -> None:
        self.machines, self.clock, self.groups = machines, ManualClock(), {}
        self.began_s, self.reservations = self.clock.monotonic_s(), 0
        for function, fake in {
            "reserve_groups": self._reserve,
            "release_groups": lambda _, names: [self.groups.pop(name, None) for name in names],
            "wait_until_released": lambda *_: True,
            "all_reservations": self._reservations,
            "free_resources_by_node": self._free,
            "free_if_groups_released": self._free,
            "bundle_nodes": lambda _: [
                (name, number, node)
                for name, (_, nodes) in self.groups.items()
                for number, node in enumerate(nodes)
            ],
            "threading": SimpleNamespace(Event=lambda: SimpleNamespace(wait=self.clock.advance_s)),
        }.items():
            monkeypatch.setattr(spreading, function, fake)

    @property
    def elapsed_s(self) -> float:
        return self.clock.monotonic_s() - self.began_s

    def start(self, plan=PLAN, parts=1, **options) -> None:
        Spreader("job", parts).reserve(
            job_placements("job", plan), 60.0, print, self.clock, **options
        )

    def nodes(self, group: str) -> list[str]:
        """Return the machines of all groups whose name starts like this, in the order of the names."""
        names = sorted(name for name in self.groups if name.startswith(f"job.{group}"))
        return [node for name in names for node in self.groups[name][1]]

    def _reservations(self, job):
        reservations = (
            Reservation(bundle_member(job, name, 0), name, node=nodes[0])
            for name, (_, nodes) in self.groups.items()
            if len(nodes) == 1
        )
        return {reservation.member: [reservation] for reservation in reservations}

    def _free(self, but=()):
        used = Counter()
        for name, (cpus, nodes) in self.groups.items():
            for node in nodes if name not in but else ():
                used[node] += cpus
        ready = {
            node: cpus for node, (cpus, at_s) in self.machines.items() if at_s <= self.elapsed_s
        }
        return {node: {"CPU": cpus - used[node]} for node, cpus in ready.items()}

    def _place(self, room) -> bool:
        free, nodes = {node: resources["CPU"] for node, resources in self._free().items()}, []
        for _ in range(room.processes):
            able = [node for node in free if free[node] >= room.needs.num_cpus]
            able = [node for node in able if room.apart == "preferred" or node not in nodes]
            able = [node for node in able if node not in room.avoided_nodes]
            able = [node for node in able if room.pinned_node in (None, node)]
            if not able:
                return False
            nodes.append(
                max(able, key=lambda n: (n == room.preferred_node, n not in nodes, free[n]))
            )
            free[nodes[-1]] -= room.needs.num_cpus
        self.groups[room.name] = room.needs.num_cpus, nodes
        return True

    def _reserve(self, requests, timeout_s, _, clock, *, on_wait=lambda _: None, **__) -> None:
        self.reservations += 1
        until_s = self.elapsed_s + timeout_s
        on_wait(requests)
        while requests := [request for request in requests if not self._place(request)]:
            if self.elapsed_s >= until_s:
                raise ClusterTooSmallError(timeout_s, [], [])
            on_wait(requests)
            clock.advance_s(0.5)


@pytest.mark.parametrize(("parts", "machines"), [(2, 2), (2, 4), (3, 3), (4, 2), (1, 2)])
def test_replicas_of_each_embedding_shard_are_on_different_machines(
    monkeypatch, parts: int, machines: int
) -> None:
    ray = Ray(monkeypatch, **{f"m{number}": (8, 0) for number in range(machines)})
    ray.start(replace(PLAN, replicas=2 * parts), parts)
    nodes = ray.nodes("replicas")
    assert all(nodes[part] != nodes[part + parts] for part in range(parts))
    assert set(Counter(nodes).values()) == {2 * parts // machines}
    assert (ray.reservations, ray.elapsed_s) == (1, 0)


def test_added_replicas_avoid_machines_that_serve_the_same_embedding_shard(monkeypatch) -> None:
    ray = Ray(monkeypatch, a=(8, 0), b=(8, 0))
    ray.start(PLAN, parts=2)
    more = replica_placements("job", replace(PLAN, replicas=4), {"kept": 1})
    Spreader("job", 2).reserve(more, 60.0, print, ray.clock)
    assert ray.nodes("replicas") in ([*"abba"], [*"baab"])


@pytest.mark.parametrize("apart", ["preferred", "required"])
@pytest.mark.parametrize(("cpus", "standbys"), [(3, 0), (4, 1), (16, 0), (16, 1)])
def test_replicas_and_standbys_are_spread_if_machines_join_one_by_one(
    monkeypatch, apart, cpus, standbys
) -> None:
    ray = Ray(monkeypatch, head=(0.4, 0), a=(cpus, 4), b=(cpus, 12))
    ray.start(replace(PLAN, standbys=standbys, replicas_apart=apart))
    assert sorted(ray.nodes("replicas")) == ["a", "b"]
    assert len(set(ray.nodes("shard-0"))) == len(set(ray.nodes("shard-1"))) == 1 + standbys
    assert ray.elapsed_s < 14


def test_copies_that_must_be_apart_end_up_in_groups_of_their_own(monkeypatch) -> None:
    ray = Ray(monkeypatch, a=(8, 0), b=(8, 0))
    ray.start(replace(PLAN, standbys=1, standby_apart="required", replicas_apart="required"))
    assert [len(nodes) for _, nodes in ray.groups.values()] == [1] * 7
    for copies in ("shard-0", "shard-1", "replicas"):
        assert sorted(ray.nodes(copies)) == ["a", "b"]


def test_added_replica_that_must_be_apart_waits_for_a_machine_of_its_own(monkeypatch) -> None:
    ray = Ray(monkeypatch, a=(16, 0), b=(16, 0), c=(1, 30))
    plan = replace(PLAN, replicas_apart="required")
    ray.start(plan)
    ray.start(replace(plan, replicas=3))
    assert sorted(ray.nodes("replicas")) == ["a", "b", "c"]


def test_a_group_that_a_killed_command_has_left_is_split(monkeypatch) -> None:
    ray = Ray(monkeypatch, a=(16, 0), b=(16, 0))
    ray.groups["job.replicas"] = 1, ["a", "b"]
    ray.start(replace(PLAN, replicas_apart="required"))
    assert {len(nodes) for _, nodes in ray.groups.values()} == {1}
    assert sorted(ray.nodes("replicas")) == ["a", "b"]


def test_process_that_has_moved_gets_no_second_reservation(monkeypatch) -> None:
    ray = Ray(monkeypatch, a=(16, 0))
    ray.groups["job.worker-0-move2"] = 1, ["a"]
    ray.start()
    assert ray.nodes("worker") == ["a"]


def test_placement_waits_for_more_machines_if_one_joined_during_startup(monkeypatch) -> None:
    ray = Ray(monkeypatch, head=(0, 0), a=(16, 0), b=(16, 5))
    ray.start(machines_before=1)
    assert sorted(ray.nodes("replicas")) == ["a", "b"]


@pytest.mark.parametrize(("joins_s", "waited_s"), [(0, 0), (4, 24), (55, 60)])
def test_single_machine_hosts_all_replicas_after_a_bounded_wait(
    monkeypatch, joins_s, waited_s
) -> None:
    ray = Ray(monkeypatch, a=(16, joins_s))
    ray.start()
    assert (ray.nodes("replicas"), ray.elapsed_s) == (["a", "a"], pytest.approx(waited_s, abs=1))


@pytest.mark.parametrize(("small", "large", "worker", "machines"), [(2, 3, 2, 2), (3, 4, 4, 1)])
def test_replicas_are_spread_unless_a_large_process_would_not_fit(
    monkeypatch, small, large, worker, machines
) -> None:
    ray = Ray(monkeypatch, a=(small, 0), b=(large, 0))
    ray.start(replace(PLAN, shards=1, resources=RolesSection(worker=ResourcesSection(worker))))
    assert len(set(ray.nodes("replicas"))) == machines


def test_nothing_stays_reserved_on_a_cluster_that_is_too_small(monkeypatch) -> None:
    ray = Ray(monkeypatch, a=(2, 0), b=(2, 30))
    with pytest.raises(ClusterTooSmallError):
        ray.start()
    assert (ray.groups, ray.elapsed_s) == ({}, 60)
