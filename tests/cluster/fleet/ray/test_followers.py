"""Who follows a job is told of its end before the processes go."""

from __future__ import annotations

from trilith.base.clock import ManualClock
from trilith.cluster.fleet.ray.followers import Followers


def test_who_looks_again_has_read_of_the_end() -> None:
    followers = Followers(ManualClock())
    for who in ("asks", "follows"):
        followers.note(who, ended=False)
    followers.note("follows", ended=True)  # the answer is on its way
    assert not followers.are_told(but="asks")
    followers.note("follows", ended=True)
    assert followers.are_told(but="asks")


def test_nobody_waits_for_who_has_gone() -> None:
    clock = ManualClock()
    followers = Followers(clock)
    followers.note("killed", ended=False)
    assert not followers.are_told(but="asks")
    clock.advance_s(10.0)
    assert followers.are_told(but="asks")
