"""Once the watcher has stopped supervising an actor, it no longer creates it or marks it as up.

The caller then kills the actor and releases its placement group. An actor that was created after that would wait for
the group forever, and keep its name from its replacement.
"""

from __future__ import annotations

import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.conditions import DEADLINE_S
from trilith.base.clock import ManualClock
from trilith.cluster.fleet.ray import watch
from trilith.cluster.fleet.ray.watch import ActorWatcher, WatchedActor


def watcher_of(member: WatchedActor) -> ActorWatcher:
    watcher = ActorWatcher(ManualClock(), Mock(), hang_s=5.0)
    watcher.add([member])
    return watcher


def test_an_actor_that_is_removed_during_a_round_is_not_created(monkeypatch) -> None:
    monkeypatch.setattr(ActorWatcher, "_wait_for_next_round", Mock())
    make = Mock(side_effect=ValueError("no such group"))
    member = WatchedActor("replica-0", "job.replica-0", make)
    watcher = watcher_of(member)

    watcher.remove([member])
    watcher._supervise_once([member])

    make.assert_not_called()


@pytest.mark.system
def test_removing_an_actor_waits_until_it_has_been_created() -> None:
    events: list[str] = []

    def remove() -> None:
        watcher.remove([member])
        events.append("removed")

    def make() -> Mock:
        removing.start()
        removing.join(0.2)  # enough for a removal that does not wait
        events.append("created")
        return Mock()

    member = WatchedActor("replica-0", "job.replica-0", make)
    watcher = watcher_of(member)
    removing = threading.Thread(target=remove)

    watcher._start_actor(member, polled_s=0.0)
    removing.join(DEADLINE_S)

    assert events == ["created", "removed"]


def test_a_late_response_does_not_mark_a_removed_actor_as_up(monkeypatch) -> None:
    monkeypatch.setattr(watch, "actor_process", Mock())
    handle = Mock()
    member = WatchedActor("shard-0.0", "job.shard-0.0", lambda: handle, missed_s=0.0)
    messages: list[str] = []
    watcher = ActorWatcher(ManualClock(), messages.append, hang_s=5.0)
    watcher.add([member])

    def remove_while_waiting(*_, **__) -> tuple[list[Mock], list[Mock]]:
        watcher.remove([member])
        return [member.hello_call], [member.stay_call]

    monkeypatch.setattr(watch.ray, "wait", remove_while_waiting)
    monkeypatch.setattr(watch.ray, "get", lambda *_, **__: SimpleNamespace(process="first"))

    watcher._supervise_once([member])

    assert member.process is None
    assert messages == []
