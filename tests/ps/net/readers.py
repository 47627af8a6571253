"""Replicas that follow leaders in this process."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np

from tests.conditions import until
from tests.ps.store.models import TABLES, all_fids
from trilith.base.backoff import RetryDelays
from trilith.base.clock import ManualClock, SystemClock
from trilith.ps.block.block import Cursor
from trilith.ps.client import RoutingClient
from trilith.ps.net.receiver import LeaderReceiver
from trilith.ps.net.stored_blocks import StoredBlocks
from trilith.serving.replica.follower import Follower
from trilith.serving.replica.served_blocks import build_replica, replication_selection

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tests.ps.net.leaders import Leaders
    from trilith.serving.replica.replica import Replica


DEADLINE_S = 60.0
WAIT_S = 0.5


def stored_blocks(leaders: Leaders) -> StoredBlocks:
    return StoredBlocks(
        leaders.location,
        model="m",
        clock=SystemClock(),
        poll_every_s=0.0,
    )


class Reader:
    """A replica that follows."""

    def __init__(self, leaders: Leaders, *, store: bool = True, poll_s: float = 0.02) -> None:
        self.replica = build_replica(leaders.specs, ManualClock())
        self.feed = LeaderReceiver(
            leaders.routing_table,
            leaders.connect,
            store=stored_blocks(leaders) if store else None,
            selection=replication_selection(leaders.specs),
            wait_s=WAIT_S,
        )
        delays = RetryDelays(first_s=0.005, max_s=0.02)
        self.follower = Follower(self.replica, self.feed, poll_s=poll_s, delays=delays)
        self.feed.on_new_block(self.follower.wake)
        self.follower.start()

    def close(self) -> None:
        self.feed.close()
        assert self.follower.stop()

    def has(self, cursors: list[Cursor]) -> bool:
        at = [self.replica.cursor(shard) for shard in range(len(cursors))]
        return [None if c is None else Cursor(c.epoch, c.generation) for c in at] == cursors

    def wait_briefly(self, leaders: Leaders) -> None:
        """For the leaders' blocks, in case they can be had just now."""
        waiting = threading.Event()
        for _ in range(10):
            if self.has(leaders.cursors()):
                return
            waiting.wait(0.005)

    def wait_for(self, leaders: Leaders) -> None:
        wanted = leaders.cursors()
        until(lambda: self.has(wanted), f"{wanted}, at {self.replica.version()}")


@contextmanager
def reading(leaders: Leaders, *, store: bool = True, poll_s: float = 0.02) -> Iterator[Reader]:
    reader = Reader(leaders, store=store, poll_s=poll_s)
    try:
        yield reader
    finally:
        reader.close()


def assert_equal(replica: Replica, leaders: Leaders) -> None:
    client = RoutingClient(leaders.shards)
    found = replica.read({table.name: all_fids(table.name) for table in TABLES})
    rows = client.pull({table.name: all_fids(table.name) for table in TABLES})
    for name, wanted in rows.items():
        np.testing.assert_array_equal(found.rows[name], wanted, name)
    for name, wanted in client.pull_dense().items():
        np.testing.assert_array_equal(found.dense[name], wanted, name)
