"""A job's command fails if the events service never returns, and the replicas keep serving."""

from __future__ import annotations

import pickle
import threading
from types import SimpleNamespace

import pytest
import ray

from trilith.base.clock import ManualClock
from trilith.cluster.errors import EventsDownError
from trilith.cluster.fleet.ray import cluster_run, ray_fleet, watch
from trilith.cluster.fleet.ray.events_place import MachineGoneError
from trilith.cluster.fleet.ray.report import JobPoll
from trilith.job.schema.operator_sections import ClusterSection


def test_machine_of_the_events_service_has_an_hour_to_return_after_each_outage(monkeypatch) -> None:
    def make_events(_):
        if not has_machine:
            raise MachineGoneError("ml-1")
        return actor

    def crash(*_, **__):
        raise ray.exceptions.RayActorError

    call = SimpleNamespace(remote=object, options=lambda **_: call)
    actor = SimpleNamespace(stay=call, hello=call)
    monkeypatch.setattr(ray_fleet, "load_process_counts", lambda: (0, 0))
    monkeypatch.setattr(ray_fleet.RayFleet, "_new_replicas", lambda *_: [])
    monkeypatch.setattr(watch, "actor_process", lambda _: None)
    monkeypatch.setattr(watch.ActorWatcher, "_wait_for_next_round", lambda _: None)
    monkeypatch.setattr(ray, "get", crash)
    monkeypatch.setattr(ray, "wait", lambda calls, **_: (calls, []))
    clock = ManualClock()
    factory = SimpleNamespace(events="ml-1", make_events=make_events, run=0)
    fleet = ray_fleet.RayFleet("job", ClusterSection(), factory, None, clock, print)
    [events] = fleet.watched_actors
    fleet._watch.add([events])

    def failure_after(seconds: int) -> Exception | None:
        for _ in range(seconds):
            clock.advance_s(1)
            fleet._watch._supervise_once([events])
        return fleet.restart_failure()

    # In the first outage, this coordinator has never seen the service.
    for _ in range(2):
        has_machine = False
        assert not isinstance(failure_after(3540), EventsDownError)
        assert isinstance(failure_after(60), EventsDownError)
        # On KubeRay, the service shares the head's container, which ends with the command.
        has_machine = True
        assert not isinstance(failure_after(3700), EventsDownError)


@pytest.mark.parametrize("step", [None, "opening the source"])
def test_serve_fails_at_the_deadline_and_leaves_the_replicas_running(monkeypatch, step) -> None:
    failure = pickle.loads(pickle.dumps(EventsDownError("down")))  # noqa: S301
    polls = [JobPoll("process", step, (), failure=failure)]
    replica = SimpleNamespace(run=0, may_be_serving=True, state={})
    monkeypatch.setattr(cluster_run, "call_actor", lambda *_, **__: polls.pop())
    monkeypatch.setattr(cluster_run, "find_replicas", lambda _: [replica])
    messages = []
    job = SimpleNamespace(name="job")
    run = cluster_run.ClusterRun(
        job, None, 0, attached=False, notify=messages.append, step=print, clock=ManualClock()
    )
    with pytest.raises(EventsDownError):
        run.monitor(threading.Event(), print, hold=True)
    run.clean_up_after_error(failure)
    assert messages[-1].startswith("job keeps running")
