"""Who follows a job is told of its end before the processes go."""

from __future__ import annotations

from trilith.base.clock import ManualClock
from trilith.cluster.fleet.ray.followers import FollowerRegistry


def test_follower_counts_as_notified_of_the_end_only_after_polling_again() -> None:
    followers = FollowerRegistry(ManualClock())
    for who in ("asks", "follows"):
        followers.record(who, ended=False)
    followers.record("follows", ended=True)  # the answer is on its way
    assert not followers.all_notified(but="asks")
    followers.record("follows", ended=True)
    assert followers.all_notified(but="asks")


def test_vanished_follower_is_not_waited_for() -> None:
    clock = ManualClock()
    followers = FollowerRegistry(clock)
    followers.record("killed", ended=False)
    assert not followers.all_notified(but="asks")
    clock.advance_s(10.0)
    assert followers.all_notified(but="asks")
