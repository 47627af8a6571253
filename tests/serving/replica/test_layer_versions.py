"""A replica switches the layers of all shards together, and reports their age."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from trilith.base.clock import ManualClock
from trilith.base.errors import ForeignBlockError
from trilith.ps.block.block import Block, DenseDelta
from trilith.ps.block.merge import merge_blocks
from trilith.serving.multiprocess.shared_model import AttachedRows, describe_shared_shards
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.shard_set import make_shard_router


def block(shard, epoch, weight=None, *, lacks=False, base=False, offset=None):
    """Return a version that was sealed at second `epoch`. By default, no two blocks have the same offset."""
    value = DenseDelta(np.full(1, weight or 0, np.float32), np.empty(0, np.float32))
    dense = {} if weight is None else {"ab"[shard]: value}
    positions = {"p": offset or 10 * epoch + shard}
    head = "m", shard, 1, epoch, base, 0, epoch * 1_000_000, None, positions
    return Block(*head, {}, dense, {}, lacks_layers=lacks)


def new_replica(**options):
    clock, owner = ManualClock(10_000_000), make_shard_router(2)
    return Replica("m", {}, clock, shards=2, owner=owner, paces_layers=True, **options)


def served_after(replica, *blocks):
    for update in blocks:
        replica.apply(update)
    return [replica.read({}).dense[name][0] for name in "ab"]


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
    for update in (block(0, 1, 1, base=True), block(1, 2, 2, base=True), block(0, 2, 2)):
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
