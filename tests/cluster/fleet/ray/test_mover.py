"""A replica that leaves a draining machine stays reachable, with all of its models."""

from __future__ import annotations

from unittest.mock import MagicMock, Mock

import pytest

from trilith.base.clock import ManualClock
from trilith.cluster.coordinator.mover import Departure
from trilith.cluster.coordinator.operations.draining import Evacuation
from trilith.cluster.fleet.ray import mover as ray_mover
from trilith.cluster.fleet.ray.departures import Notice
from trilith.cluster.fleet.ray.reservations import Reservation
from trilith.cluster.fleet.ray.slots import Slot
from trilith.serving.server.served_models import ModelsReport, ModelStatus


def replica(move: int, *challengers: ModelStatus) -> Mock:
    instance = Mock(reservation=Reservation("replica-0", f"group-{move}", move=move), is_ready=True)
    instance.name = "replica-0"
    instance.member.fault = None
    instance.member.greeting.models = ModelsReport(models=(model("own"), *challengers))
    return instance


def model(name: str, *, ready: bool = True, fault: str | None = None) -> ModelStatus:
    counts = {"staleness_s": 0.0, "newest_event_ts_us": 0, "rows": 0, "answers": 0}
    return ModelStatus(name=name, ready=ready, fault=fault, **counts)


def make_mover(slot: Slot, services: Mock, clock: ManualClock) -> ray_mover.RayMover:
    return ray_mover.RayMover("job", 0, MagicMock(active=[slot]), Mock(), Mock(), services, clock)


def test_the_coordinator_moves_only_after_the_overlap_of_a_moved_replica(monkeypatch) -> None:
    monkeypatch.setattr(ray_mover, "is_being_replaced", lambda _: False)
    monkeypatch.setattr(ray_mover, "save_unfinished_moves", Mock())
    clock = ManualClock()
    slot = Slot("replica-0", "replica", current=replica(0), incoming=replica(1))
    services = Mock()
    mover = make_mover(slot, services, clock)
    mover._other_departures = [Departure("the coordinator", "coordinator", 0, "Ray is draining a")]

    coordinator = MagicMock(blocked_moves=())
    coordinator.job.clock = clock
    coordinator.job.ownership.is_stopping = False
    coordinator.job.lifecycle.stopped.is_set.return_value = False
    evacuation = Evacuation(coordinator)

    for _ in range(2):
        evacuation._step(mover)
    assert slot.current.reservation.move == 1
    assert slot.incoming is None
    assert coordinator.blocked_moves == []
    services.move_coordinator.assert_not_called()

    clock.advance_s(ray_mover._OVERLAP_S)
    evacuation._step(mover)
    services.move_coordinator.assert_called_once()


@pytest.mark.parametrize(
    ("challenger", "left_s", "is_old_up", "is_ready"),
    [
        (model("next", ready=False), 120, True, False),
        (model("next"), 120, True, True),
        (model("next", ready=False, fault="its store is down"), 120, True, True),
        (model("next", ready=False), 10, True, True),
        (model("next", ready=False), 120, False, True),
    ],
)
def test_a_replacement_first_loads_the_challengers_if_there_is_time(
    challenger, left_s, is_old_up, is_ready
) -> None:
    old = replica(0, model("next"))
    old.is_ready = is_old_up
    slot = Slot("replica-0", "replica", current=old, incoming=replica(1, challenger))
    mover = make_mover(slot, Mock(), ManualClock())
    mover._notices = {old: Notice("Ray is draining a", left_s * 1_000_000)}

    [departure] = mover.departures()
    assert departure.replacement.is_ready == is_ready


def test_a_replica_without_a_machine_reports_what_it_waits_for() -> None:
    lost = Mock(is_started=False, reservation=Reservation("replica-0", "own"))
    lost.name = "replica-0"
    mover = make_mover(Slot("replica-0", "replica", lost), Mock(), ManualClock())
    mover._slots.needs = lambda _: Mock(to_ray_bundle=lambda: {"CPU": 1.0})
    assert "autoscaler, which must be version 2" in mover.placement_obstacles()["replica-0"]
    lost.is_started = True
    assert mover.placement_obstacles() == {}


def test_a_search_for_a_machine_first_kills_the_actor_of_an_earlier_coordinator(
    monkeypatch,
) -> None:
    calls = Mock()
    monkeypatch.setattr(ray_mover, "kill_actor", calls.kill_actor)
    monkeypatch.setattr(ray_mover, "GroupSearch", lambda *_: calls.search)
    calls.search.advance.return_value = False
    inherited = replica(1)
    inherited.is_started = False
    slot = Slot("replica-0", "replica", current=replica(0), incoming=inherited)
    mover = make_mover(slot, Mock(), ManualClock())
    mover._slots.must_be_apart = lambda _: False

    mover._advance_searches()
    mover._advance_searches()

    assert [call[0] for call in calls.mock_calls] == ["kill_actor", *2 * ["search.advance"]]
    calls.kill_actor.assert_called_once_with(inherited.member.actor)


def test_a_closed_mover_kills_no_actor(monkeypatch) -> None:
    kill_actor = Mock()
    monkeypatch.setattr(ray_mover, "kill_actor", kill_actor)
    lost = replica(0)
    lost.is_started = False
    mover = make_mover(Slot("replica-0", "replica", lost), Mock(), ManualClock())

    mover.close()
    mover._advance_searches()

    kill_actor.assert_not_called()
