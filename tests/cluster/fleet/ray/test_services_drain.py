"""The services that cannot leave a draining machine are reported problems, with advice."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest
import ray

from tests.cluster.status_page.synthetic import healthy_job
from trilith.cluster.coordinator.mover import BlockedMove
from trilith.cluster.fleet.ray import services_drain
from trilith.cluster.fleet.ray.departures import Notice
from trilith.cluster.status_page.health import find_problems
from trilith.job.schema.operator_sections import ClusterSection, ResourcesSection, RolesSection


def departures(monkeypatch, notice: Notice, nodes: str, plan: ClusterSection):
    """Return the departures of a job whose coordinator and events service are on the draining machine a."""
    monkeypatch.setattr(ray, "get_runtime_context", lambda: Mock(get_node_id=lambda: "a"))
    monkeypatch.setattr(ray, "nodes", lambda: [{"NodeID": node, "Alive": True} for node in nodes])
    monkeypatch.setattr(services_drain, "kill_actor", Mock())
    services = services_drain.ServicesDrain("job", plan, Mock(node_id=lambda: "a"), Mock())
    return services.poll({"a": notice}, may_move=True)


def test_events_service_is_a_problem_with_the_time_that_is_left(monkeypatch) -> None:
    job, _, _ = healthy_job()
    notice = Notice("Ray is draining a", job.status.now_us + 90_000_000)
    events, coordinator = departures(monkeypatch, notice, "ab", ClusterSection())
    assert coordinator.obstacle is None

    [problem] = find_problems(replace(job, blocked_moves=[BlockedMove(events, events.obstacle)]))
    assert (
        problem.text
        == "Ray is draining a, but the events service cannot move; the machine ends in 90 s"
    )
    assert "events.path" in problem.advice


@pytest.mark.parametrize(
    ("nodes", "custom", "why"),
    [("a", {}, "no other machine"), ("ab", {"disk": 1}, "custom resources")],
)
def test_coordinator_stays_if_ray_could_not_restart_it(monkeypatch, nodes, custom, why) -> None:
    plan = ClusterSection(resources=RolesSection(coordinator=ResourcesSection(1, custom=custom)))
    _, coordinator = departures(monkeypatch, Notice("Ray is draining a"), nodes, plan)
    assert why in coordinator.obstacle
