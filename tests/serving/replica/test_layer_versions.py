"""A replica switches the layers of all shards together, and reports their age."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from trilith.base.clock import ManualClock
from trilith.base.errors import ForeignBlockError, NoCheckpointError
from trilith.ps.block.block import Block, Cursor, DenseDelta
from trilith.ps.block.merge import merge_blocks
from trilith.ps.dense.slices import split_deltas
from trilith.ps.shard.spec import ShardSpec
from trilith.serving.multiprocess.shared_model import AttachedRows, describe_shared_shards
from trilith.serving.replica.changeover import Changeover
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.replication import LeaderReplication
from trilith.serving.replica.shard_set import make_shard_router
from trilith.serving.replica.store_replication import StoreReplication


def block(shard, epoch, weight=None, *, lacks=False, base=False, offset=None):
    """Return a version that was sealed at second `epoch`. By default, no two blocks have the same offset."""
    value = DenseDelta(np.full(1, weight or 0, np.float32), np.empty(0, np.float32))
    dense = {} if weight is None else {"ab"[shard]: value}
    positions = {"p": offset or 10 * epoch + shard}
    head = "m", shard, 1, epoch, base, 0, epoch * 1_000_000, None, positions
    return Block(*head, {}, dense, {}, lacks_layers=lacks)


def new_replica(clock=None, **options):
    clock = clock or ManualClock(10_000_000)
    owner = make_shard_router(2)
    return Replica("m", {}, clock, shards=2, owner=owner, paces_layers=True, **options)


def served_after(replica, *blocks):
    apply_each(replica, *blocks)
    return [replica.read({}).dense[name][0] for name in "ab"]


def apply_each(replica, *blocks):
    for update in blocks:
        replica.apply(update)


def switch_to(replica, *snapshots):
    """Load one base snapshot for each shard, as from their leaders."""
    for shards in replica.load([[snapshot] for snapshot in snapshots], {}):
        replica.switch(shards)


@pytest.fixture
def replica():
    replica = new_replica()
    assert served_after(replica, block(0, 1, 1), block(1, 1, 1)) == [1, 1]
    return replica


def test_layers_wait_for_the_slowest_shard_and_have_their_own_age(replica):
    assert served_after(replica, block(0, 2, 2), block(0, 3), block(0, 4, lacks=True)) == [1, 1]
    assert replica.layers_age_s() == 9
    assert served_after(replica, block(1, 2, 2), block(1, 3, lacks=True)) == [2, 2]
    assert (replica.layers_age_s(), replica.staleness_s(), replica.layer_requests) == (8, 7, 0)


def test_layers_of_two_versions_match_only_at_equal_offsets(replica):
    assert served_after(replica, block(0, 2, 2), block(1, 2, lacks=True), block(1, 3, 3)) == [1, 1]
    assert served_after(replica, block(1, 4, 4, offset=20)) == [2, 4]


@pytest.mark.parametrize("offset", [20, 21], ids=["idle", "training again"])
def test_a_restored_shard_does_not_join_the_unchanged_layers_of_another(replica, offset):
    def restored(*arguments, **options):
        return replace(block(0, *arguments, **options), generation=2)

    served_after(replica, block(0, 2, 2), block(1, 2, 2, offset=20), block(1, 3, offset=20))
    assert served_after(replica, restored(3, 1, base=True, offset=10)) == [2, 2]
    assert served_after(replica, restored(4, offset=10), block(1, 4, offset=20)) == [2, 2]
    assert served_after(replica, restored(5, 3, offset=offset), block(1, 5, offset=20)) == [3, 2]


def test_a_promoted_standby_that_has_lost_an_update_does_not_match_newer_layers(replica):
    def promoted(*arguments, **options):
        return replace(block(1, *arguments, **options), generation=2)

    first = replace(promoted(3, offset=11), after=Cursor(1, 1))
    assert served_after(replica, block(0, 2, 2), first) == [1, 1]
    assert served_after(replica, promoted(4, offset=11)) == [1, 1]
    assert served_after(replica, promoted(5, 2, offset=20)) == [2, 2]


def test_a_checkpoint_is_served_whatever_its_shards_versions(replica):
    assert served_after(replica, block(0, 2, 2)) == [1, 1]
    replica.serve_checkpoint_layers()
    assert served_after(replica) == [2, 1]


@pytest.mark.parametrize(
    "update", [block(0, 3, 3, base=True), merge_blocks([block(0, 2, 2), block(0, 3, lacks=True)])]
)
def test_a_replica_requests_a_sync_if_it_cannot_use_the_layers_that_it_got(replica, update):
    assert served_after(replica, update, block(1, 2, 2)) == [1, 1]
    assert replica.layer_requests == 1


def test_an_update_that_builds_on_omitted_layers_needs_a_base_snapshot(replica):
    replica.apply(block(0, 2, lacks=True))
    with pytest.raises(ForeignBlockError, match="layers that this replica lacks"):
        replica.apply(block(0, 3))


def test_a_new_replica_is_not_ready_with_layers_of_two_versions():
    replica = new_replica(awaits_catch_up=True)
    for update in (block(0, 1, 1, base=True), block(1, 2, 2, base=True), block(0, 2, 2, offset=21)):
        assert not replica.ready
        replica.apply(update)
        replica.record_catch_up(is_current=True)
    assert served_after(replica) == [2, 2]


def test_a_serving_process_receives_layers_only_if_they_have_changed(replica):
    sets, child, sent, served = [None], AttachedRows(), [], []
    replica.set_change_listener(sets.append)
    served_after(replica, block(0, 2, 2), block(1, 2, 2), block(0, 3, lacks=True))
    for at in range(1, len(sets)):
        shards, files = describe_shared_shards(sets[at], [sets[at - 1]])
        sent.append(shards[0].dense is not None)
        served.append(child.shard_set(shards, files).shards[0].dense["a"][0])
    assert (sent, served) == ([True, False, True, False], [1, 1, 2, 2])
    [first, _], _ = describe_shared_shards(sets[-1], [sets[-2], None])
    assert first.dense is not None


def test_the_catch_up_timeout_does_not_serve_layers_of_two_versions():
    clock = ManualClock()
    replica = new_replica(clock, awaits_catch_up=True)
    replica.apply(block(0, 1, 1, base=True))
    replica.apply(block(1, 2, 2, base=True))
    clock.advance_s(3_600)
    replica.record_catch_up(is_current=False)
    assert (replica.ready, replica.layer_requests) == (False, 1)

    apply_each(replica, block(0, 2, 3), block(1, 3, 3, offset=20))
    replica.record_catch_up(is_current=True)
    assert served_after(replica) == [3, 3]


@pytest.mark.parametrize("load", [switch_to, apply_each])
def test_the_snapshot_of_a_shard_that_is_catching_up_does_not_match_by_time(load):
    replica = new_replica()
    load(replica, block(0, 1, 1, base=True, offset=10), block(1, 2, 2, base=True, offset=20))
    apply_each(replica, block(0, 2, offset=10), block(0, 3, offset=10), block(1, 3, offset=20))
    assert (replica.ready, replica.layer_requests) == (False, 1)

    replica.apply(block(0, 4, lacks=True))
    assert replica.layer_requests == 2
    assert served_after(replica, block(0, 5, 2, offset=20)) == [2, 2]


@pytest.mark.parametrize("load", [switch_to, apply_each])
@pytest.mark.parametrize("is_serving", [False, True])
def test_a_snapshot_that_lacks_layers_matches_neither_by_time_nor_by_offsets(
    replica, load, is_serving
):
    replica = replica if is_serving else new_replica()
    load(
        replica,
        block(0, 2, 2, base=True, lacks=True, offset=7),
        block(1, 2, 2, base=True, offset=7),
    )
    assert replica.layer_requests
    assert replica.ready == is_serving
    if is_serving:
        assert served_after(replica) == [1, 1]

    with pytest.raises(ForeignBlockError, match="layers that this replica lacks"):
        replica.apply(block(0, 3))
    assert served_after(replica, block(0, 3, 3), block(1, 3, 3)) == [3, 3]


def test_a_reload_serves_snapshots_with_equal_offsets_at_once(replica):
    switch_to(replica, block(0, 2, 2, base=True, offset=7), block(1, 3, 3, base=True, offset=7))
    assert (served_after(replica), replica.layer_requests) == ([2, 3], 0)


@pytest.mark.parametrize(("before", "after"), [(2, 2), (2, 3), (3, 2), (1, 2)])
def test_a_reshard_keeps_the_previous_layers_until_one_version_has_arrived(before, after):
    def sliced(shard, shards, epoch, *, base):
        whole = DenseDelta(np.full(6, epoch, np.float32), np.empty(0, np.float32))
        key, part = list(split_deltas({"w": whole}, ["w"], shards).items())[shard]
        return replace(block(shard, epoch, base=base), dense={key: part})

    def send_to_child(shards):
        child.switch(rows.shard_set(*describe_shared_shards(shards, sent[-1:])))
        sent.append(shards)

    def served():
        return [set(reader.read({}).dense["w"]) for reader in (replica, child)]

    replica = new_replica()
    child = Replica("m", {}, ManualClock())
    rows = AttachedRows()
    sent = [None]
    replica.set_change_listener(send_to_child)
    switch_to(replica, *(sliced(shard, before, 1, base=True) for shard in range(before)))

    epochs = [2, 3, 3][:after]
    switch_to(replica, *(sliced(n, after, epoch, base=True) for n, epoch in enumerate(epochs)))
    assert (replica.layer_requests, replica.layers_age_s()) == (1, 9)
    replica.apply(block(0, 3, lacks=True))
    for shard in range(after):
        assert served() == [{1}, {1}]
        replica.apply(sliced(shard, after, 4, base=False))
    assert served() == [{4}, {4}]


class Store:
    """A store whose newest checkpoint has one base snapshot for each shard, with its epoch as its weight."""

    def __init__(self, *epochs):
        self.epochs = epochs
        # The checkpoint that becomes the newest after the next snapshot has been read.
        self.next_epochs = None

    def shard_count(self):
        return len(self.epochs)

    def read(self, *_):
        return []

    def base(self, shard, _shards, beyond=None):
        epoch = self.epochs[shard]
        return None if beyond and beyond.epoch >= epoch else self._pieces(shard, epoch)

    def snapshots_at(self, _at):
        return [self._pieces(shard, epoch) for shard, epoch in enumerate(self.epochs)]

    def _pieces(self, shard, epoch):
        yield block(shard, epoch, epoch, base=True)
        self.epochs = self.next_epochs or self.epochs


@pytest.mark.parametrize("is_held", [False, True])
def test_a_challenger_serves_one_checkpoint_as_it_is(is_held):
    replica = new_replica()
    became_ready = []
    replica.when_ready(lambda: became_ready.append(True))
    replication = StoreReplication(replica, Store(2, 3))
    replication.set_publishing(publishing=not is_held, checkpoint=Cursor(3, 1))
    replication.catch_up()
    assert (served_after(replica), became_ready) == ([2, 3], [True])


def test_a_held_replica_serves_its_checkpoint_as_it_is(monkeypatch):
    monkeypatch.setattr(Changeover, "start", Changeover._load_with_retries)
    replica = new_replica()
    replication = LeaderReplication(
        replica, lambda _: [ShardSpec("m", ())], None, None, Store(2, 3)
    )
    table = SimpleNamespace(shard_count=2, version=1)
    replication.set_routing_table(table, publishing=False, checkpoint=Cursor(3, 1))
    assert served_after(replica) == [2, 3]


@pytest.mark.parametrize("shards_before", [1, 2])
def test_a_challenger_does_not_join_the_layers_of_two_checkpoints(shards_before):
    replica = Replica(
        "m", {}, ManualClock(), shards=shards_before, owner=make_shard_router(2), paces_layers=True
    )
    served = []
    replica.set_change_listener(lambda _: served.append(served_after(replica)))
    store = Store(2, 2)
    store.next_epochs = (3, 3)
    StoreReplication(replica, store).catch_up()
    assert served[-1] == [3, 3]
    assert [2, 3] not in served
    assert [3, 2] not in served


def test_a_challenger_keeps_its_layers_if_the_store_falls_back_to_an_older_checkpoint(replica):
    replica.apply(block(0, 2, 2))
    store = Store(1, 1)
    replication = StoreReplication(replica, store)
    with pytest.raises(NoCheckpointError, match="read from different checkpoints"):
        replication.catch_up()
    assert served_after(replica) == [1, 1]

    store.epochs = (3, 3)
    replication.catch_up()
    assert served_after(replica) == [3, 3]


def test_a_new_challenger_loads_the_older_checkpoint_to_which_the_store_falls_back():
    replica = new_replica()
    apply_each(replica, block(0, 2, 2, base=True), block(1, 1, 1, base=True))
    StoreReplication(replica, Store(1, 1)).catch_up()
    assert served_after(replica) == [1, 1]
