"""The follower: keeps up, starts over on a gap, survives errors, stops cleanly."""

from __future__ import annotations

import threading
from collections import defaultdict
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.serving.blocks import MODEL, TABLE, DictStore, block, fids
from tests.serving.log_feed import LogFeed
from trilith.base.backoff import RetryDelays
from trilith.base.clock import ManualClock
from trilith.base.errors import BlockGapError, NotLeadingError
from trilith.ps.client import RoutingClient
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.messages import Push, RowGradients
from trilith.ps.optimizers import Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.buckets import dense_owner_shard, even_shard_map
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table.spec import SlotPolicy, TableSpec
from trilith.serving.replica.follower import Follower
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.served_blocks import build_replica

if TYPE_CHECKING:
    from trilith.ps.block.block import Block

DEADLINE_S = 60.0

SHARDS = 3
SEED = 11
EVERY = np.arange(400, dtype=np.uint64)
SPEC = TableSpec(
    "rows", 4, Sgd(learning_rate=0.1), Initializer("uniform", 0.1), (SlotPolicy(0, ttl_s=40),)
)


class ListFeed:
    """A feed over lists of blocks; tests trim its blocks and break its connection."""

    def __init__(self) -> None:
        self.blocks: dict[int, list[Block]] = defaultdict(list)
        self.bases: dict[int, Block] = {}
        self.broken: Exception | None = None
        self.failed = threading.Event()

    def read(self, shard: int, after_epoch: int, *, generation: int) -> list[Block]:
        del generation  # the replica finds gaps and foreign blocks itself
        self._maybe_fail()
        later = [b for b in self.blocks[shard] if b.epoch > after_epoch]
        if later and later[0].epoch != after_epoch + 1:
            raise BlockGapError(shard, after_epoch + 1, later[0].epoch)
        return later[:2]

    def base(self, shard: int) -> list[Block]:
        self._maybe_fail()
        return [self.bases[shard]]

    def _maybe_fail(self) -> None:
        if self.broken is not None:
            self.failed.set()
            raise self.broken


class WatchedReplica(Replica):
    """Sets `arrived` when it has applied epoch 9."""

    def __init__(self, shards: int) -> None:
        super().__init__(
            MODEL,
            {TABLE: DictStore},
            ManualClock(),
            shards=shards,
            owner=lambda wanted: (wanted % 2).astype("int64"),
        )
        self.arrived = threading.Event()

    def apply(self, block: Block) -> bool:
        applied = super().apply(block)
        if block.epoch == 9:
            self.arrived.set()
        return applied


def _replica(shards: int = 1) -> WatchedReplica:
    return WatchedReplica(shards)


def _feed(shards: int = 1) -> ListFeed:
    feed = ListFeed()
    for shard in range(shards):
        feed.bases[shard] = block(3, {shard: 3.0}, shard=shard, base=True)
        feed.blocks[shard] = [block(e, {shard: float(e)}, shard=shard) for e in range(1, 9)]
    return feed


def _value(replica: Replica, fid: int = 0) -> float:
    return float(replica.read({TABLE: fids(fid)}).rows[TABLE][0, 0])


def test_each_shard_loads_a_base_snapshot_and_then_applies_later_blocks() -> None:
    replica, feed = _replica(2), _feed(2)
    applied = Follower(replica, feed).catch_up()
    assert applied == 2 * (1 + 5)
    assert [s.epoch for s in replica.version().shards] == [8, 8]
    assert [_value(replica, fid) for fid in (0, 1)] == [8.0, 8.0]


def test_shard_reloads_a_base_snapshot_after_a_gap() -> None:
    replica, feed = _replica(), _feed()
    follower = Follower(replica, feed)
    follower.catch_up()
    feed.blocks[0] = [block(e, {0: float(e)}) for e in range(20, 23)]
    feed.bases[0] = block(20, {0: 20.0}, base=True)
    follower.catch_up()
    assert _value(replica) == 22.0
    assert follower.status().bases_read == 2


def test_shard_reloads_its_base_snapshot_at_a_new_generation() -> None:
    replica, feed = _replica(), _feed()
    follower = Follower(replica, feed)
    follower.catch_up()
    feed.bases[0] = block(6, {0: 60.0}, base=True, generation=1)
    feed.blocks[0] = [block(e, {0: 10.0 * e}, generation=1) for e in range(7, 12)]
    follower.catch_up()
    assert _value(replica) == 110.0


def test_a_shard_that_fails_does_not_delay_the_others() -> None:
    replica, feed = _replica(2), _feed(2)
    del feed.bases[0]
    with pytest.raises(KeyError):
        Follower(replica, feed).catch_up()
    cursor = replica.cursor(1)
    assert cursor is not None
    assert cursor.epoch == 8


@pytest.mark.system
def test_the_thread_survives_errors_and_reports_them() -> None:
    replica, feed = _replica(), _feed()
    feed.broken = OSError("the store is away")
    with Follower(replica, feed, delays=RetryDelays(first_s=0.001, max_s=0.002)) as follower:
        assert feed.failed.wait(DEADLINE_S)
        feed.failed.clear()
        assert feed.failed.wait(DEADLINE_S)
        status = follower.status()
        assert status.running
        assert status.failures >= 1
        assert status.last_error == "OSError: the store is away"
        feed.broken = None
        assert replica.wait_ready(DEADLINE_S)
    assert not follower.status().running


@pytest.mark.system
def test_leader_change_is_a_fault_only_if_the_shard_stays_leaderless() -> None:
    reported: list[str | None] = []
    is_reported = threading.Event()

    class Moved(ListFeed):
        def base(self, shard: int) -> Block:
            reported.append(follower.status().last_error)
            if reported[-1] is not None:
                is_reported.set()
            raise NotLeadingError("here", f"base of shard {shard} of 3", "holds shard 0 of 2")

    follower = Follower(_replica(), Moved(), delays=RetryDelays(first_s=0.001, max_s=0.002))
    with follower:
        assert is_reported.wait(DEADLINE_S)
    assert reported[:25] == [None] * 25
    assert "NotLeadingError" in str(reported[-1])


@pytest.mark.system
def test_a_woken_follower_applies_a_block_at_once() -> None:
    replica, feed = _replica(), _feed()
    with Follower(replica, feed, poll_s=3600.0) as follower:
        assert replica.wait_ready(DEADLINE_S)
        feed.blocks[0].append(block(9, {0: 9.0}))
        follower.wake()
        assert replica.arrived.wait(DEADLINE_S)
    assert _value(replica) == 9.0


@pytest.mark.system
def test_stop_interrupts_a_long_retry_delay() -> None:
    feed = _feed()
    feed.broken = OSError("away")
    follower = Follower(_replica(), feed, delays=RetryDelays(first_s=3600.0, max_s=3600.0))
    follower.start()
    assert feed.failed.wait(DEADLINE_S)
    assert follower.stop(DEADLINE_S)


def test_retry_delay_doubles_up_to_a_limit() -> None:
    delays = RetryDelays(first_s=0.1, max_s=1.0)
    assert [delays.delay_after(n) for n in (1, 2, 3, 4, 5, 10_000)] == [
        0.1,
        0.2,
        0.4,
        0.8,
        1.0,
        1.0,
    ]


def _shards() -> list[Shard]:
    dense = DenseSpec("bias", (3,), Sgd(learning_rate=0.1), init_scale=0.5)
    owner = dense_owner_shard("bias", even_shard_map(SHARDS))
    shards = []
    for number in range(SHARDS):
        spec = ShardSpec("m", (SPEC,), (dense,) if number == owner else (), number, SEED)
        shards.append(Shard(spec))
    return shards


def _push(client: RoutingClient, step: int, rng: np.random.Generator) -> None:
    pushed = np.sort(rng.choice(EVERY, size=60, replace=False))
    grads = rng.normal(size=(len(pushed), 4)).astype(np.float32)
    counts = np.ones(len(pushed), dtype=np.uint32)
    client.push(
        Push(
            (Span("clicks", step, step + 1),),
            event_ts_us=step * 5_000_000,
            rows={"rows": RowGradients(pushed, grads, counts)},
            dense={"bias": rng.normal(size=3).astype(np.float32)},
        )
    )


@pytest.mark.parametrize("max_blocks", [600, 1])
def test_following_replica_matches_the_shards(max_blocks: int) -> None:
    """If the logs keep one block each, the replica falls behind and starts over from bases."""
    rng = np.random.default_rng(SEED)
    shards = _shards()
    client = RoutingClient(shards)
    feed = LogFeed(shards, max_blocks)
    replica = build_replica([shard.spec for shard in shards], ManualClock())
    follower = Follower(replica, feed)
    for step in range(60):
        _push(client, step, rng)
        if step % 4 == 3:
            for shard in shards:
                feed.append(shard.seal(sealed_us=step))
        if step % 12 == 11:
            follower.catch_up()
            weights = replica.read({"rows": EVERY})
            np.testing.assert_array_equal(
                weights.rows["rows"], client.pull({"rows": EVERY})["rows"]
            )
            np.testing.assert_array_equal(weights.dense["bias"], client.pull_dense()["bias"])
    rows = sum(shard.stats().tables["rows"].rows for shard in shards)
    assert replica.stats().rows == rows
    assert sum(shard.stats().tables["rows"].rows_expired for shard in shards) > 0
    assert (follower.status().bases_read > SHARDS) == (max_blocks == 1)
