"""GroupCommitQueue: each piece of work is done once, in order, and never two at a time."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

import pytest

from trilith.ingest.log.group_commit import GroupCommitQueue

if TYPE_CHECKING:
    from collections.abc import Sequence

pytestmark = pytest.mark.system


def test_concurrent_submissions_are_committed_once_and_one_group_at_a_time() -> None:
    done: list[tuple[int, int]] = []
    busy = threading.Lock()
    seen: set[tuple[int, int]] = set()

    def do(group: Sequence[tuple[int, int]]) -> None:
        assert busy.acquire(blocking=False)
        done.extend(group)
        seen.update(group)
        busy.release()

    turns: GroupCommitQueue[tuple[int, int]] = GroupCommitQueue(
        lambda waiting: min(3, len(waiting)), do
    )

    def work(name: int) -> None:
        for i in range(500):
            turns.submit((name, i))
            assert (name, i) in seen

    threads = [threading.Thread(target=work, args=(name,)) for name in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(done) == 4_000
    for name in range(8):
        assert [i for who, i in done if who == name] == list(range(500))


def test_interrupting_the_committing_thread_does_not_block_others() -> None:
    begun, leave = threading.Event(), threading.Event()
    done: list[str] = []

    def do(group: Sequence[str]) -> None:
        if group[0] == "first":
            begun.set()
            leave.wait(60)
            raise KeyboardInterrupt
        done.extend(group)

    turns: GroupCommitQueue[str] = GroupCommitQueue(lambda _: 1, do)

    def interrupted() -> None:
        with pytest.raises(KeyboardInterrupt):
            turns.submit("first")

    first = threading.Thread(target=interrupted)
    first.start()
    assert begun.wait(60)
    others = [threading.Thread(target=turns.submit, args=(name,)) for name in "abc"]
    for thread in others:
        thread.start()
    leave.set()
    for thread in (first, *others):
        thread.join(60)
        assert not thread.is_alive()
    assert sorted(done) == ["a", "b", "c"]
