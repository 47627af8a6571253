"""A receiver that delivers model updates from each shard's leader to a serving replica in another process."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.errors import (
    BlockError,
    ForeignBlockError,
    NotLeadingError,
    PsError,
    ShardUnavailableError,
    SpecError,
)
from trilith.ps.block.block import Cursor
from trilith.ps.block.merge import merge_blocks
from trilith.ps.net.block_prefetcher import WAIT_S, BlockPrefetcher
from trilith.ps.net.block_source import FallbackSource, SourceCounts

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from trilith.ps.block.block import Block
    from trilith.ps.net.block_source import BlockSource
    from trilith.ps.net.routing_table import Leader, RoutingTable
    from trilith.ps.net.selection import Selection
    from trilith.ps.net.stored_blocks import StoredBlocks

    # Connects to a shard's leader, given the total number of shards.
    Connect = Callable[[Leader, int], BlockSource]

_NO_WAIT_S = 0.0


@dataclass(frozen=True, slots=True)
class ReceiverStatus:
    """The number of model updates received from each source, and the errors of shards that send none."""

    counts: SourceCounts
    faults: Mapping[int, str]


@dataclass
class _FollowedShard:
    """The receiver's state for one shard and its leader. The last three fields carry over to the next leader.

    leader: None while the shard has no leader.
    after: The version that the reader last passed to read(), or None before its first call.
    missed: Set by resume(), until the reader gets the updates from the pause or a new snapshot.
    live_base: The version of the reader's last snapshot if it came from a leader, and else None. Such a snapshot may
        include unpublished updates.
    """

    leader: Leader | None
    source: FallbackSource
    prefetcher: BlockPrefetcher
    after: Cursor | None = None
    missed: bool = False
    live_base: Cursor | None = None


class LeaderReceiver:
    """A BlockReceiver that receives model updates from each shard's current leader, with one thread per shard.

    Updates missed during a pause are merged into one, so that a state that was rolled back is never served.

    Other threads may change the routing table, pause or close while the reader is in read() or base(). `_lock` orders
    these changes, and is not held during a fetch, so a fetch checks `_paused` and `_closed` again before it delivers.

    routing_table: The initial list of leaders, which fixes the number of shards.
    connect: Opens a connection to a leader.
    store: A checkpoint store to read as a fallback for the leaders, or None.
    selection: The part of each update to request, or None for all of it.
    """

    def __init__(
        self,
        routing_table: RoutingTable,
        connect: Connect,
        *,
        store: StoredBlocks | None = None,
        selection: Selection | None = None,
        paused: bool = False,
        wait_s: float = WAIT_S,
    ) -> None:
        self._connect = connect
        self._store = store
        self._selection = selection
        self._wait_s = wait_s

        self._lock = threading.RLock()
        self._counts = SourceCounts()
        self._on_update: Callable[[], None] = _do_nothing
        self._on_moved: Callable[[], None] = _do_nothing
        self._paused = paused
        self._closed = False

        self.routing_table = routing_table
        self._shards = [
            self._follow(shard, leader, before=None)
            for shard, leader in enumerate(routing_table.leaders)
        ]

    def on_new_block(self, callback: Callable[[], None]) -> None:
        """Set a callback, such as Follower.wake, that a receiver thread calls for every new block."""
        self._on_update = callback

    def on_leader_moved(self, callback: Callable[[], None]) -> None:
        """Set a callback that a receiver thread calls when a leader has moved and a new routing table is needed."""
        self._on_moved = callback

    def set_routing_table(self, routing_table: RoutingTable) -> None:
        """Switch to a routing table if it is newer. Raises SpecError if its number of shards differs."""
        with self._lock:
            if self._closed or routing_table.version <= self.routing_table.version:
                return
            if routing_table.shard_count != self.routing_table.shard_count:
                raise SpecError(
                    f"a receiver of model updates for {self.routing_table.shard_count} shard(s) cannot switch "
                    f"to {routing_table.shard_count} shard(s); create a new receiver"
                )

            self.routing_table = routing_table
            for shard, leader in enumerate(routing_table.leaders):
                old = self._shards[shard]
                if leader != old.leader:
                    self._shards[shard] = self._follow(shard, leader, old)
                    _stop_following(old)
        self._on_update()

    def pause(self) -> None:
        """Stop delivering model updates until resume() is called."""
        with self._lock:
            self._paused = True
            for followed in self._shards:
                followed.prefetcher.pause()

    def resume(self) -> None:
        """Resume delivering model updates. Each shard's updates from the pause are merged into one."""
        with self._lock:
            if not self._paused:
                return
            self._paused = False
            for followed in self._shards:
                followed.missed = True
        self._on_update()

    def read(self, shard: int, after_epoch: int, *, generation: int) -> list[Block]:
        """Return a shard's prefetched updates after model version `after_epoch`, or [] during a pause.

        This waits for the network only after resume(), until it has fetched the updates from the pause.
        Raises ForeignBlockError if the reader may have updates that were lost with a leader.
        """
        after = Cursor(after_epoch, generation)
        with self._lock:
            followed = self._shards[shard]
            followed.after = after
            if self._paused or self._closed:
                return []
        blocks = (
            self._fetch_missed(followed, after)
            if followed.missed
            else followed.prefetcher.take(after)
        )

        # A leader's snapshot may hold unpublished updates, which only that leader's next block would confirm.
        has_new_leader = bool(blocks) and blocks[0].generation != generation
        if has_new_leader and after == followed.live_base:
            raise ForeignBlockError(f"shard {shard}: the leader changed right after its snapshot")
        return blocks

    def base(self, shard: int) -> Iterator[Block]:
        """Yield a full snapshot of a shard in pieces, from the checkpoint store or from the shard's leader.

        Raises BlockError while paused, NotLeadingError until the new leader is known, and
        ShardUnavailableError or StoreError if neither source can provide it.
        """
        followed = self._shards[shard]
        source = followed.source
        # After a pause, a checkpoint may still hold a state that was rolled back, so only the leader is used.
        pieces = source.leader_snapshot() if followed.missed else source.base(beyond=followed.after)
        # The source increments this count after the last piece, if the snapshot came from the leader.
        earlier_leader_bases = self._counts.bases_from_leader

        cursor = None
        try:
            while not self._paused and not self._closed:
                piece = next(pieces, None)
                if piece is None:  # the snapshot is complete, and `cursor` is its version
                    followed.missed = False
                    came_from_leader = self._counts.bases_from_leader > earlier_leader_bases
                    with self._lock:  # the leader may have changed meanwhile
                        self._shards[shard].live_base = cursor if came_from_leader else None
                    return
                cursor = piece.cursor
                yield piece
        except NotLeadingError:
            self._notify_leader_moved()
            raise

        why = (
            "replication has stopped" if self._closed else "publishing is paused; resume publishing"
        )
        raise BlockError(f"shard {shard}: cannot load a base snapshot while {why}")

    def is_caught_up(self) -> bool:
        """Return whether all shards' latest model updates were read.

        The result is True during a pause, and otherwise False if a leader is unknown or unreachable.
        """
        if self._paused:
            return True
        try:
            return all(self._has_read_newest(followed) for followed in self._shards)
        except PsError:
            return False

    def _has_read_newest(self, followed: _FollowedShard) -> bool:
        leader = followed.source.leader
        if leader is None or followed.after is None:
            return False
        unread = leader.read(followed.after, _NO_WAIT_S, self._selection)
        return not unread

    def status(self) -> ReceiverStatus:
        """Return the number of model updates received, and each shard's current error."""
        faults = {}
        for shard, followed in enumerate(self._shards):
            if followed.leader is None:
                faults[shard] = f"shard {shard} currently has no leader"
            elif followed.prefetcher.fault is not None:
                faults[shard] = followed.prefetcher.fault
        return ReceiverStatus(self._counts, faults)

    def close(self, timeout_s: float = 5.0) -> None:
        """Stop all threads and close all connections. In-flight calls in other threads fail."""
        with self._lock:
            self._closed = True
            for followed in self._shards:
                _stop_following(followed)
        for followed in self._shards:
            followed.prefetcher.join(timeout_s)

    def _follow(
        self, shard: int, leader: Leader | None, before: _FollowedShard | None
    ) -> _FollowedShard:
        """Connect to a shard's leader and start its thread. `before` is the state under the previous leader, if any."""
        shards = self.routing_table.shard_count
        connection = None if leader is None else self._connect(leader, shards)
        source = FallbackSource(
            shard, shards, connection, self._store, self._counts, self._selection
        )
        prefetcher = BlockPrefetcher(
            shard,
            source.read,
            self._notify_blocks,
            wait_s=self._wait_s,
            on_moved=self._notify_leader_moved,
        )

        followed = _FollowedShard(leader, source, prefetcher)
        if before is not None:
            followed.after = before.after
            followed.missed = before.missed
            followed.live_base = before.live_base

        # Without a cursor, the prefetcher stays idle until read() first takes blocks from it.
        should_prefetch = not self._paused and not followed.missed
        prefetcher.start(followed.after if should_prefetch else None)
        return followed

    # The prefetchers get these two methods, because the callbacks may be set after they have started.

    def _notify_blocks(self) -> None:
        self._on_update()

    def _notify_leader_moved(self) -> None:
        self._on_moved()

    def _fetch_missed(self, followed: _FollowedShard, after: Cursor) -> list[Block]:
        """Fetch the model updates after version `after`, merged into one. Return [] if there is no leader."""
        leader = followed.source.leader
        if leader is None:
            return []

        merged: list[Block] = []
        try:
            while blocks := leader.read(after, _NO_WAIT_S, self._selection):
                merged = [merge_blocks([*merged, *blocks])]
                after = merged[0].cursor
        except ShardUnavailableError, NotLeadingError:
            return []  # the blocks are still due, and the follower will poll again

        with self._lock:
            if self._paused or self._closed:
                return []
            followed.missed = False
        self._counts.blocks_from_leader += len(merged)
        return merged


def _stop_following(followed: _FollowedShard) -> None:
    followed.prefetcher.stop()
    followed.source.close()


def _do_nothing() -> None:
    """Do nothing. This is the default callback."""
