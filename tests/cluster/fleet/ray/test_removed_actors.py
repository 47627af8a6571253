"""Once the watcher has stopped supervising an actor, it no longer creates it.

The caller then kills the actor and releases its placement group. An actor that was created after that would wait for
the group forever, and keep its name from its replacement.
"""

from __future__ import annotations

import threading
from unittest.mock import Mock

import pytest

from tests.conditions import DEADLINE_S
from trilith.base.clock import ManualClock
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
