"""A table reuses freed rows, and rejects a push that exceeds its capacity."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from tests.ps.fids import fids_of, gradients
from tests.ps.tables import counting_table
from trilith.base.errors import TableFullError
from trilith.ps.optimizers import AdaGrad, Adam
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.table import SlotPolicy, Table, TableSpec


def test_recycled_row_keeps_no_state_of_the_previous_fid() -> None:
    table = Table(TableSpec("t", 3, Adam(), Initializer("normal", 0.2), capacity_rows=100), seed=1)
    fresh = Table(TableSpec("t", 3, Adam(), Initializer("normal", 0.2), capacity_rows=100), seed=1)
    old, new = fids_of(range(20)), fids_of(range(20, 40))
    for _ in range(3):
        table.push(gradients(old, 5.0, 3), now_s=5)
    change = table.export()
    table.apply(replace(change, last_seen_s=np.full(20, 100, dtype=np.uint32)))
    table.remove(old)
    for target in (table, fresh):
        target.push(gradients(new, 1.0, 3), now_s=7)
    left, right = table.export(), fresh.export()
    order = np.argsort(left.fids)
    for name in ("fids", "last_seen_s", "weights", "state"):
        np.testing.assert_array_equal(getattr(left, name)[order], getattr(right, name))


def test_free_list_links_are_not_mistaken_for_keys() -> None:
    """Freed rows hold each other's numbers where keys were, and small integers are fids."""
    table = counting_table()
    many = fids_of(range(1_000, 1_200))
    table.push(gradients(many), now_s=0)
    table.remove(many)
    assert not table.contains(fids_of(range(300))).any()
    table.push(gradients(fids_of(range(100))), now_s=0)
    assert len(table) == 100
    assert table.contains(fids_of(range(200))).tolist() == [True] * 100 + [False] * 100


def test_full_table_rejects_pushes_atomically() -> None:
    table = counting_table(capacity_rows=10)
    table.push(gradients(fids_of(range(8))), now_s=0)
    table.check(gradients(fids_of(range(10))))
    with pytest.raises(TableFullError, match="on_full: evict"):
        table.check(gradients(fids_of(range(11))))
    table.push(gradients(fids_of(range(10))), now_s=0)
    table.check(gradients(fids_of(range(10))))
    with pytest.raises(TableFullError):
        table.check(gradients(fids_of([99])))
    table.remove(fids_of([4]))
    table.check(gradients(fids_of([99])))


def test_repeated_new_fid_needs_only_one_row() -> None:
    table = counting_table(capacity_rows=10)
    table.push(gradients(fids_of(range(9))), now_s=0)
    table.check_capacity(fids_of([77] * 20))
    with pytest.raises(TableFullError):
        table.check_capacity(fids_of([77] * 20 + [78]))


def test_repeated_row_reuse_does_not_grow_the_table() -> None:
    """Rows come back: after any number of rounds the table is as large as after the first."""
    table = Table(
        TableSpec("t", 8, AdaGrad(), slots=(SlotPolicy(1, ttl_s=10),), capacity_rows=50_000)
    )
    sizes = []
    for step in range(10):
        now_s = 100 * step
        table.expire(now_s=now_s, budget_rows=50_000)
        assert len(table) == 0
        fids = fids_of(range(step * 20_000, (step + 1) * 20_000), slot=1)
        table.push(gradients(fids, 1.0, 8), now_s=now_s)
        delta = table.seal()
        assert len(delta.fids) == 20_000
        assert len(delta.removed) == (20_000 if step else 0)
        sizes.append(table.allocated_bytes)
    assert sizes == [sizes[0]] * 10


def test_precommitting_memory_leaves_rows_unchanged() -> None:
    table = counting_table(capacity_rows=1_000)
    fids = fids_of(range(500))
    table.push(gradients(fids, -1.0), now_s=1)
    before = table.pull(fids)
    # More than there is room for is no more than that.
    for rows in (0, 100, 1_000, 1 << 40):
        table.rows.commit_memory(rows)
    np.testing.assert_array_equal(table.pull(fids), before)
    assert len(table) == 500
