"""The catalog against a dictionary, its searches against a sort, and the changes of a table against what was written."""

from __future__ import annotations

import numpy as np
import pytest

from trilith.ps.optimizers import Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.table.spec import TableSpec
from trilith.recommend.serving.approximate import IvfIndex
from trilith.recommend.serving.catalog import ItemCatalog
from trilith.recommend.serving.factors import ItemFactors
from trilith.serving.replica.row_store import RowChanges, TableStore


@pytest.mark.parametrize("dim", [0, 3, 16])
def test_top_k_matches_a_full_sort_after_any_inserts_and_removals(dim) -> None:
    rng, catalog, plain = np.random.default_rng(dim), ItemCatalog(dim, ["odd"]), {}
    for _ in range(30):
        come, go = (
            rng.choice(900, rng.integers(200), replace=False).astype(np.uint64) for _ in range(2)
        )
        factors = rng.standard_normal((len(come), 1 + dim), np.float32)
        catalog.put(come, ItemFactors(factors, {"odd": come % 2}))
        catalog.remove(go)
        plain |= zip(come.tolist(), factors, strict=True)
        plain = {fid: plain[fid] for fid in plain.keys() - go.tolist()}
        taste, k, items = (
            rng.standard_normal(dim, np.float32),
            int(rng.integers(1, 300)),
            catalog.items,
        )
        expected = sorted(
            (fid for fid in plain if fid % 2), key=lambda fid: -plain[fid] @ [1, *taste]
        )
        assert (
            items.fids[
                items.top_k(taste, k, items.is_there & (items.attributes["odd"] > 0))
            ].tolist()
            == expected[:k]
        )
    assert len(catalog) == len(plain) < len(catalog.items.fids) < 900


def test_ivf_index_keeps_high_recall_after_all_vectors_change() -> None:
    rng, catalog, fids = (
        np.random.default_rng(1),
        ItemCatalog(7, ()),
        np.arange(30_000, dtype=np.uint64),
    )

    def move():
        return catalog.put(
            fids, ItemFactors(3 + rng.standard_normal((len(fids), 8), np.float32), {})
        )

    move()
    items = catalog.items
    groups = IvfIndex(items)
    assert [groups.extend(items, 20_000) for _ in range(2)] == [False, True]
    groups.update(items, move())
    tastes = rng.standard_normal((20, 7), np.float32)
    assert (
        np.mean(
            [
                np.isin(items.top_k(taste, 20, items.is_there), groups.top_k(taste, 40))
                for taste in tastes
            ]
        )
        > 0.95
    )


def test_slot_changes_list_the_written_rows() -> None:
    rng, store = (
        np.random.default_rng(1),
        TableStore(TableSpec("t", 1, Sgd(), Initializer(), ()), seed=0),
    )
    changes, exact = RowChanges(store, 1), 0
    for _ in range(60):
        fids = (rng.choice(2_000, 50, replace=False) + (rng.integers(0, 3, 50) << 48)).astype(
            np.uint64
        )
        store.upsert(fids, np.ones((50, 1), np.float32), np.zeros(50, np.uint32))
        store.remove(fids[:5])
        found, written = (
            {*changes.take_changed_fids().tolist()},
            {fid for fid in fids[5:].tolist() if fid >> 48 == 1},
        )
        assert found >= written
        assert not len(changes.take_changed_fids())
        exact += found == written
    assert exact > 35, "all but where the index grew"
