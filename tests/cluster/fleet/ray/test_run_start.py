"""The command's part of a deploy, with a scripted coordinator."""

from __future__ import annotations

from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest
import ray

from trilith.base.clock import ManualClock
from trilith.cluster.errors import ProcessStartError
from trilith.cluster.fleet.ray import ending, run_start
from trilith.cluster.fleet.ray.coordinator import HandoverPoll
from trilith.cluster.fleet.ray.inline_arguments import inline_arguments
from trilith.cluster.fleet.ray.startup import STOPPING_OLD_RUN

if TYPE_CHECKING:
    from collections.abc import Sequence


def wait_for_handover(monkeypatch: pytest.MonkeyPatch, steps: Sequence[str]) -> None:
    """Wait for a coordinator that reports one of these steps each minute, and then takes over."""
    clock = ManualClock()
    polls = [HandoverPoll(step, None, is_in_charge=False) for step in steps]
    polls.append(HandoverPoll(None, None, is_in_charge=True))

    def poll(*_: object) -> HandoverPoll:
        clock.advance_s(60.0)
        return polls.pop(0)

    monkeypatch.setattr(run_start, "call_actor", poll)
    monkeypatch.setattr(run_start, "_POLL_S", 0.0)
    plan = Mock(cluster=Mock(start_timeout_s=60.0))
    starter = run_start.RunStarter(Mock(), plan, Mock(), (), None, print, print, clock)
    starter._wait_for_handover(Mock(), run=1)


def test_a_coordinator_that_responds_but_stalls_fails_the_deploy(monkeypatch) -> None:
    with pytest.raises(ProcessStartError, match=r"no progress for 360 s \(loading\)"):
        wait_for_handover(monkeypatch, ["loading"] * 10)


def test_a_deploy_may_load_slowly_and_wait_for_a_slow_stop(monkeypatch) -> None:
    loading = [f"{count} have loaded" for count in range(3) for _ in range(5)]
    wait_for_handover(monkeypatch, [*loading, *[STOPPING_OLD_RUN] * 10])


def test_a_deploy_kills_the_witnesses_before_it_starts_the_coordinator(monkeypatch) -> None:
    actors = ["shop.coordinator", "shop.replica-0.2-move1", "shop.witness-0f3a"]
    monkeypatch.setattr(ending, "actor_names", lambda _: [*actors])
    monkeypatch.setattr(ending, "kill_actor", actors.remove)
    monkeypatch.setattr(run_start, "job_groups", lambda _: [])
    monkeypatch.setattr(run_start, "added_requests", lambda _: [])
    starter = Mock(events=None, nodes=(), _start_coordinator=lambda *_: [*actors])

    starter.plan.name = "shop"
    actors_at_start = run_start.RunStarter.start_replacing_run(starter, 3, Mock())

    assert actors_at_start == ["shop.coordinator", "shop.replica-0.2-move1"]


@pytest.mark.parametrize("argument_bytes", [0, 1 << 20])
def test_ray_keeps_the_methods_of_two_releases_coordinators_apart(argument_bytes) -> None:
    def name_in_ray(actor: type) -> str:
        actor, _ = inline_arguments(actor, (bytes(argument_bytes),))
        return ray.remote(actor).__ray_metadata__.actor_creation_function_descriptor.class_name

    releases = [run_start._coordinator_class(f"0.2.0 py3.11 {sources}") for sources in "ab"]
    assert len({name_in_ray(actor) for actor in releases}) == 2
