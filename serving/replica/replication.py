"""Replication from the shard leaders to a serving replica, including changes of the shard count.

A *receiver* fetches blocks from the leaders, and a *follower* applies them to the replica. A *changeover* loads a
whole new set of shards in the background, either from leaders with another shard count, or from a checkpoint, in
which case it has no receiver. While *publishing* is off, updates are *held*: the receivers pause. The coordinator may
then *pin* a checkpoint, which the replica serves instead.

The caller of set_routing_table() and the changeover's thread both change the state, while they hold `_lock`. A
changeover that has been replaced may still be running, so _switch_shards() ignores all but the current one.
"""

from __future__ import annotations

import logging
import threading
from functools import partial
from typing import TYPE_CHECKING

from trilith.base.backoff import RetryDelays
from trilith.ps.net.receiver import LeaderReceiver
from trilith.serving.replica.changeover import Changeover
from trilith.serving.replica.follower import Follower
from trilith.serving.replica.row_store import make_store_factories, shared_store_factories

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.net.receiver import Connect
    from trilith.ps.net.routing_table import RoutingTable
    from trilith.ps.net.selection import Selection
    from trilith.ps.net.stored_blocks import StoredBlocks
    from trilith.ps.shard.spec import ShardSpec
    from trilith.serving.replica.replica import Replica
    from trilith.serving.replica.shard_set import ShardSet

logger = logging.getLogger(__name__)

# Every sealed block wakes the follower; it also polls this often.
_POLL_S = 1.0
# A replaced leader is back within seconds; a longer delay would keep the replica stale.
_DELAYS = RetryDelays(max_s=0.5)


class LeaderReplication:
    """Keeps a replica up to date from the shard leaders in the latest routing table.

    If the shard count changes, each old shard keeps serving until its successors have loaded. `specs(n)`
    returns the specs of n shards. Full snapshots are loaded from `store` if possible. While model updates are
    paused, the checkpoint to serve is loaded from `checkpoints`, if given.
    """

    def __init__(
        self,
        replica: Replica,
        specs: Callable[[int], Sequence[ShardSpec]],
        connect: Connect,
        store: StoredBlocks | None,
        checkpoints: StoredBlocks | None = None,
        look_up: Callable[[], None] = lambda: None,
        selection: Selection | None = None,
    ) -> None:
        """Set up replication. `look_up()` requests a newer routing table when a shard's leader has changed.

        selection: The tables, columns and ID ranges to request from the leaders (default: all).
        """
        self._selection = selection
        self._look_up = look_up
        self._replica = replica
        self._specs = specs
        self._connect = connect
        self._store = store
        self._checkpoints = checkpoints

        # The checkpoint to serve while updates are held, whether or not it has loaded yet.
        self._held_at: Cursor | None = None
        self._lock = threading.RLock()
        # The value of `publishing` in the latest call of set_routing_table(), and in the call before it.
        self._publishing = True
        self._was_publishing = True
        self._stopped = False
        self._routing_table: RoutingTable | None = None
        # The receiver of the served shards. That of the shards being loaded is `_changeover.receiver`.
        self._receiver: LeaderReceiver | None = None
        # The object that applies model updates, or None while no leaders are followed.
        self.follower: Follower | None = None
        self._changeover: Changeover | None = None

    @property
    def fault(self) -> str | None:
        """The current error in fetching model updates, or None."""
        change = self._changeover
        receiver = self._receiver
        if change is not None:
            return change.fault  # the old leaders may serve other shards by now
        return None if receiver is None else next(iter(receiver.status().faults.values()), None)

    def set_routing_table(
        self, routing_table: RoutingTable, *, publishing: bool, checkpoint: Cursor | None = None
    ) -> None:
        """Replicate from the shard leaders in this routing table, unless a newer one is known.

        If `publishing` is False, stop applying model updates, and serve `checkpoint` if one is given.
        """
        with self._lock:
            if self._stopped or not routing_table.shard_count:
                return

            # Set this before following new leaders, which would otherwise deliver the held updates.
            self._was_publishing = self._publishing
            self._publishing = publishing
            self._replica.is_held = not publishing

            known_table = self._routing_table
            if known_table is not None and routing_table.version <= known_table.version:
                routing_table = known_table
            self._routing_table = routing_table

            # Only a replica that is held, and that can read checkpoints, pins one.
            checkpoint = None if publishing or self._checkpoints is None else checkpoint
            has_checkpoint_changed = checkpoint != self._held_at
            if has_checkpoint_changed:
                self._pin_checkpoint(checkpoint)
            # Without a checkpoint to serve, follow the leaders if a pin has just ended or the table is new.
            is_table_new = routing_table is not known_table
            if checkpoint is None and (has_checkpoint_changed or is_table_new):
                self._apply_routing_table(routing_table)

            upcoming = None if self._changeover is None else self._changeover.receiver
            for receiver in filter(None, (self._receiver, upcoming)):
                if publishing:
                    receiver.resume()
                else:
                    receiver.pause()

    def stop(self) -> None:
        """Stop replication permanently. The replica remains readable."""
        with self._lock:
            self._stopped = True
            change = self._changeover
            receiver = self._receiver
            follower = self.follower
            self._changeover = None
        if change is not None:
            change.cancel()
        if receiver is not None:
            receiver.close()
        if follower is not None:
            follower.stop()

    def _pin_checkpoint(self, checkpoint: Cursor | None) -> None:
        """Load and serve a checkpoint with its own shard count, whatever the leaders have. None ends that."""
        self._held_at = checkpoint
        self._replica.held_at = None
        self._cancel_changeover()
        if checkpoint is not None and self._checkpoints is not None:
            bases = partial(self._checkpoints.snapshots_at, checkpoint)
            self._changeover = Changeover(
                receiver=None,
                load=lambda: self._load_bases(self._replica.verify_snapshots(bases)),
                take_over=self._switch_shards,
            )
            self._changeover.start()

    def _cancel_changeover(self) -> None:
        if self._changeover is not None:
            self._changeover.cancel()
            self._changeover = None

    def _apply_routing_table(self, routing_table: RoutingTable) -> None:
        """Give the table to the receiver for its shard count. Start a changeover if the replica has another count."""
        receiver = None if self._changeover is None else self._changeover.receiver
        if receiver is not None and receiver.routing_table.shard_count == routing_table.shard_count:
            receiver.set_routing_table(routing_table)
            return

        self._cancel_changeover()
        if not self._replica.has_shard_count(routing_table.shard_count):
            receiver = self._new_receiver(routing_table)
            self._changeover = Changeover(
                receiver, partial(self._load_from_receiver, receiver), self._switch_shards
            )
            self._changeover.start()
        elif self._receiver is None:
            self._receiver = self._new_receiver(routing_table)
            self.follower = self._create_follower(self._receiver)
        else:
            self._receiver.set_routing_table(routing_table)

    def _new_receiver(self, routing_table: RoutingTable) -> LeaderReceiver:
        # If a hold has just ended, the receiver starts paused and is resumed at once. Resuming makes it merge each
        # shard's missed updates into one.
        receiver = LeaderReceiver(
            routing_table,
            self._connect,
            store=self._store,
            selection=self._selection,
            paused=not (self._publishing and self._was_publishing),
        )
        if self._publishing:
            receiver.resume()
        receiver.on_leader_moved(self._look_up)
        return receiver

    def _create_follower(self, leaders: LeaderReceiver) -> Follower:
        follower = Follower(
            self._replica, leaders, poll_s=_POLL_S, delays=_DELAYS, is_current=leaders.is_caught_up
        )
        leaders.on_new_block(follower.wake)
        follower.start()
        return follower

    def _load_from_receiver(self, receiver: LeaderReceiver) -> Iterator[ShardSet]:
        shards = range(receiver.routing_table.shard_count)
        return self._load_bases([receiver.base(shard) for shard in shards])

    def _load_bases(self, bases: Sequence[Iterable[Block]]) -> Iterator[ShardSet]:
        is_shared = bool(shared_store_factories(self._replica.store_factories))
        return self._replica.load(
            bases, make_store_factories(self._specs(len(bases)), shared=is_shared)
        )

    def _switch_shards(self, change: Changeover, shards: ShardSet) -> None:
        """Switch the replica to a new set of shards, after resharding or from a held checkpoint.

        1. Stop replicating the old shard leaders, so that none of their updates reaches the new shards.
        2. Switch to the new shards that have loaded.
        3. Once all have loaded, replicate their leaders, starting from the loaded snapshots, unless held.
        """
        with self._lock:
            if self._stopped or self._changeover is not change:
                return

            receiver = self._receiver
            follower = self.follower
            if receiver is not None:
                receiver.close()  # 1
            self._receiver = None
            if follower is not None and not follower.stop():
                raise TimeoutError(
                    "cannot switch to the new shards yet: the replica is still applying an update from "
                    "the old shards"
                )

            self._replica.switch(shards)  # 2
            self.follower = None
            if not all(shards.shards):  # a shard is None until it has loaded
                return

            if change.receiver is None:
                self._replica.serve_checkpoint_layers()
            self._receiver = change.receiver
            self._changeover = None
            self._replica.held_at = self._held_at
            if change.receiver is not None:
                self.follower = self._create_follower(change.receiver)  # 3
        logger.info("now serving from %d shard(s)", self._replica.shard_count)
