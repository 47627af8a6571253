"""Who follows a job is told of its end before the processes go."""

from __future__ import annotations

from trilith.base.clock import ManualClock
from trilith.cluster.fleet.ray.followers import Followers


def test_who_looks_again_has_read_of_the_end() -> None:
    followers = Followers(ManualClock())
    for who in ("asks", "follows"):
        followers.record(who, ended=False)
    followers.record("follows", ended=True)  # the answer is on its way
    assert not followers.are_reported(but="asks")
    followers.record("follows", ended=True)
    assert followers.are_reported(but="asks")


def test_nobody_waits_for_who_has_gone() -> None:
    clock = ManualClock()
    followers = Followers(clock)
    followers.record("killed", ended=False)
    assert not followers.are_reported(but="asks")
    clock.advance_s(10.0)
    assert followers.are_reported(but="asks")
