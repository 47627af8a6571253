"""Watching a shard whose leader is none any more."""

from __future__ import annotations

import pytest

from tests.conditions import until
from trilith.base.backoff import RetryDelays
from trilith.base.errors import NotLeadingError
from trilith.ps.block.block import Block, Cursor
from trilith.ps.net import block_prefetcher
from trilith.ps.net.block_prefetcher import BlockPrefetcher

pytestmark = pytest.mark.system


class Moved:
    """A source that leads no more until somebody has looked up who does. looked: how often that was."""

    def __init__(self, after: int) -> None:
        self.looked = 0
        self.faults: list[str | None] = []
        self._after = after

    def read(self, after: Cursor, wait_s: float) -> list[Block]:
        del after, wait_s
        if self.looked < self._after:
            raise NotLeadingError("127.0.0.1:1", "shard 1 of 2", "holds shard 1 of 3")
        return []


def watched(source: Moved, monkeypatch: pytest.MonkeyPatch) -> None:
    """Until it answers again."""
    monkeypatch.setattr(block_prefetcher, "_DELAYS", RetryDelays(max_s=0.001))

    def look_up() -> None:
        source.faults.append(watch.fault)
        source.looked += 1

    watch = BlockPrefetcher(1, source.read, lambda: None, wait_s=0.0, on_moved=look_up)
    watch.start(Cursor(1, 1))
    until(lambda: source.looked >= source._after and watch.fault is None, "it answers again")
    watch.stop()
    watch.join(60.0)


def test_brief_leader_change_is_not_reported_as_a_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    source = Moved(5)
    watched(source, monkeypatch)
    assert source.faults == [None] * 5


def test_prolonged_leaderless_shard_is_reported_as_a_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    source = Moved(60)
    watched(source, monkeypatch)
    assert source.faults[0] is None
    assert "look up the current leader" in (source.faults[-1] or "")
