"""Tables, shards and row stores can be pickled and copied, although they reserve gigabytes of addresses."""

from __future__ import annotations

import copy
import pickle

import numpy as np
import pytest

from tests.ps.fids import fids_of, gradients, same_lines
from trilith.base.errors import SealInProgressError, SpecError
from trilith.ps.admission import AdmitAfter
from trilith.ps.optimizers import AdaGrad, Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.shard import Shard
from trilith.ps.shard.spec import ShardSpec
from trilith.ps.table import SlotPolicy, Table, TableSpec
from trilith.serving.replica.row_store import ServingTable, TableStores

SPEC = TableSpec(
    "t",
    3,
    AdaGrad(),
    Initializer("normal", 0.1),
    (SlotPolicy(0, 5, AdmitAfter(2)),),
    remembered_fids=4096,
)
copiers = pytest.mark.parametrize(
    "copied",
    [copy.deepcopy, lambda original: pickle.loads(pickle.dumps(original))],  # noqa: S301
    ids=["deepcopy", "pickle"],
)


def train(table, times):
    for now_s in times:
        fids = np.unique(fids_of(np.random.default_rng(now_s).integers(0, 2_000, 300)))
        table.push(gradients(fids, width=3), now_s=now_s)
        table.expire(now_s=now_s, budget_rows=50)


@copiers
def test_a_copy_continues_exactly_like_the_table(copied):
    table = Table(SPEC, seed=7)
    train(table, range(1, 6))
    table.seal()
    train(table, range(6, 15))
    twin = copied(table)
    changes = []
    for target in (table, twin):
        train(target, range(15, 18))
        changes.append(target.seal())
    assert changes[0].removed.size
    for name in ("fids", "last_seen_s", "weights", "state", "removed"):
        np.testing.assert_array_equal(getattr(changes[0], name), getattr(changes[1], name))
    assert twin.stats() == table.stats()


@copiers
def test_copy_finds_ids_with_colliding_hashes(copied):
    table, fids = Table(TableSpec("t", 1, Sgd(1.0))), fids_of(same_lines(60, 10))
    table.push(gradients(fids), now_s=1)
    assert (copied(table).pull(fids) == 1).all()


def test_a_table_cannot_be_copied_during_a_model_update():
    table = Table(SPEC)
    table.begin_seal()
    with pytest.raises(SealInProgressError):
        copy.deepcopy(table)


@copiers
def test_a_shard_can_be_copied(copied):
    shard = Shard(ShardSpec("m", (SPEC,)))
    train(shard.table("t"), range(1, 5))
    fids = fids_of(range(2_000))
    np.testing.assert_array_equal(copied(shard).table("t").pull(fids), shard.table("t").pull(fids))


@copiers
@pytest.mark.parametrize("shared", [False, True])
def test_a_copy_of_a_row_store_is_independent(copied, shared):
    store = TableStores(ServingTable(SPEC, 1), shared)()
    fids, weights = fids_of(range(900)), np.arange(2_700, dtype=np.float32).reshape(900, 3)
    for part in np.split(np.arange(600), 6):  # the index grows several times
        store.upsert(fids[part], weights[part], np.zeros(100, np.uint32))
    store.remove(fids[:50])
    twin = copied(store)
    twin.upsert(fids[600:], weights[600:], np.zeros(300, np.uint32))
    np.testing.assert_array_equal(twin.read(fids[50:])[0], weights[50:])
    assert (len(store), len(twin)) == (550, 850)


def test_hyperparameters_can_change_but_the_kind_of_optimizer_cannot():
    table, fids = Table(TableSpec("t", 1, Sgd(1.0))), fids_of([1])
    table.set_optimizer(Sgd(0.25))
    table.push(gradients(fids), now_s=1)
    assert table.pull(fids).item() == 0.25
    with pytest.raises(SpecError, match="state of sgd"):
        table.set_optimizer(AdaGrad())
