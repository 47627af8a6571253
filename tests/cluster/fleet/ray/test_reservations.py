"""Which bundle belongs to which process, and which of them must be given up."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from trilith.cluster.fleet.ray import placement, reservations, slots, surplus
from trilith.cluster.fleet.ray.departures import Notice, find_notices
from trilith.cluster.fleet.ray.reservations import bundle_member, current_reservations, group_name
from trilith.job.schema.operator_sections import ClusterSection

NOTICE = Notice("Ray is draining a")


def reserve(monkeypatch, groups: dict[str, list[str]], strategy: str = "SPREAD") -> None:
    """Make Ray list these groups of the job, each with the machines of its bundles."""
    records = [
        {
            "name": f"job.{name}",
            "strategy": strategy,
            "bundles": dict.fromkeys(range(len(nodes))),
            "bundles_to_node_id": dict(enumerate(nodes)),
        }
        for name, nodes in groups.items()
    ]
    monkeypatch.setattr(reservations, "live_groups", lambda: records)


def leaving(draining: dict[str, Notice]) -> list[str]:
    notices = find_notices([*current_reservations("job").values()], draining)
    return [reservation.member for reservation in notices]


@pytest.mark.parametrize("move", [0, 3])
@pytest.mark.parametrize(
    "member", ["shard-10.0", "shard-0.1", "worker-10", "replica-0", "replica-10"]
)
def test_group_name_identifies_its_member(member: str, move: int) -> None:
    assert bundle_member("job", group_name("job", member, move), 0) == member
    assert bundle_member("other", group_name("job", member, move), 0) is None


def test_new_run_uses_the_latest_reservation_that_has_a_machine(monkeypatch) -> None:
    groups = {"coordinator": ["a"], "replicas": ["a"], "replicas-move1": ["c"]}
    reserve(monkeypatch, groups | {"replicas-from-1": ["b"], "replicas-from-1-move1": [""]})
    places = {name: one.group for name, one in current_reservations("job").items()}
    assert places == {"replica-0": "job.replicas-move1", "replica-1": "job.replicas-from-1"}


def test_a_group_that_was_not_split_is_no_reservation_but_is_released(monkeypatch) -> None:
    reserve(monkeypatch, {"replicas": ["a"], "replicas-from-1": ["b", "c"]}, "STRICT_SPREAD")
    assert [*current_reservations("job")] == ["replica-0"]
    assert placement.replica_groups("job") == {"job.replicas": 0}

    monkeypatch.setattr(placement, "live_groups", reservations.live_groups)
    monkeypatch.setattr(surplus, "actor_names", lambda _: [])
    monkeypatch.setattr(surplus, "release_groups", Mock())
    assert surplus.remove_members("job", 0, {"replica": 1}) == ["job.replicas-from-1"]


@pytest.mark.parametrize("has_switched", [False, True])
def test_new_coordinator_continues_a_move(monkeypatch, has_switched: bool) -> None:
    reserve(monkeypatch, {"shard-0": ["a"], "shard-0-move1": ["b"]})
    unfinished = [] if has_switched else ["job.shard-0-move1"]
    monkeypatch.setattr(slots, "load_unfinished_moves", lambda: unfinished)
    factory = slots.Slots("job", ClusterSection(), Mock(run=2), Mock())
    [slot] = factory.create("shard", ["shard-0.0"])

    old, new = "job.shard-0.0.2", "job.shard-0.0.2-move1"
    members = [instance.member.actor for instance in slot.instances]
    outgoing = [instance.member.actor for instance in slot.outgoing]
    assert (members, outgoing) == (([new], [old]) if has_switched else ([old, new], []))


def test_only_the_members_on_a_draining_machine_leave(monkeypatch) -> None:
    reserve(monkeypatch, {"shard-0": ["b"], "shard-0.1": ["a"], "shard-1": ["a"]})
    assert leaving({"a": NOTICE}) == ["shard-0.1", "shard-1.0"]
    assert leaving({}) == []


@pytest.mark.parametrize(
    ("strategy", "expected"), [("STRICT_SPREAD", ["replica-2"]), ("SPREAD", [])]
)
def test_copy_that_must_be_apart_leaves_if_another_joins_it(
    monkeypatch, strategy, expected
) -> None:
    groups = {"replicas": ["b"], "replicas-from-2": ["b"], "shard-0": ["b"], "shard-1": ["b"]}
    reserve(monkeypatch, groups, strategy)
    assert leaving({}) == expected


@pytest.mark.parametrize(("state", "node"), [("CREATED", "b"), ("PENDING", None)])
def test_a_placed_group_is_found_although_a_busy_head_confirms_no_wait(monkeypatch, state, node):
    group = Mock(wait=lambda _: False)
    record = {"state": state, "bundles_to_node_id": {0: "b"}}
    monkeypatch.setattr(placement, "get_placement_group", lambda _: group)
    monkeypatch.setattr(placement, "placement_group_table", lambda _: record)
    assert placement.wait_for_node("job.worker-0-move1", 0.1) == node
