"""Taking rows over in bulk: quietly, in any order, and as the table they came from had them."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.ps.fids import fids_of, gradients, same_line_and_tag, same_lines
from trilith.base.errors import ShapeError, TableFullError
from trilith.ps.block.block import TableDelta
from trilith.ps.kernels import index
from trilith.ps.optimizers import AdaGrad, Sgd
from trilith.ps.status import TableCounter
from trilith.ps.table import SlotPolicy, Table, TableSpec

if TYPE_CHECKING:
    from trilith.base.arrays import U64

SPEC = TableSpec("t", 5, AdaGrad(), capacity_rows=60_000)


def make_trained_table(fids: U64, spec: TableSpec = SPEC) -> Table:
    table = Table(spec)
    grads = np.random.default_rng(3).standard_normal((len(fids), spec.width), dtype=np.float32)
    for now_s in (3, 4):
        table.push(gradients(fids, grads), now_s=now_s)
    return table


def assert_same_rows(left: Table, right: Table) -> None:
    a, b = left.export(), right.export()
    by_a, by_b = np.argsort(a.fids), np.argsort(b.fids)
    for name in ("fids", "last_seen_s", "weights", "state"):
        np.testing.assert_array_equal(getattr(a, name)[by_a], getattr(b, name)[by_b])


def none_changed(table: Table) -> bool:
    change = table.seal()
    return change.fids.size == change.removed.size == 0


@pytest.mark.parametrize("fresh", [False, True])
@pytest.mark.parametrize("reserved", [0, 100, 20_000, 1 << 40])
@pytest.mark.parametrize("rows", [0, 1, 31, 32, 33, 65, 20_000])
def test_loaded_rows_match_the_source_and_are_not_marked_changed(
    rows: int, reserved: int, fresh: bool
) -> None:
    original = make_trained_table(fids_of(range(rows)))
    table = Table(SPEC)
    table.reserve_rows(reserved)
    table.load(original.export(), fresh=fresh)
    assert len(table) == rows
    assert_same_rows(original, table)
    assert table.contains(fids_of(range(rows))).all()
    assert not table.contains(fids_of(range(rows, rows + 1_000))).any()
    assert none_changed(table)
    if rows:
        table.push(gradients(fids_of([0]), 1.0, 5), now_s=9)
        assert table.seal().fids.tolist() == [0]


@pytest.mark.parametrize("fids", [same_line_and_tag(300), same_lines(60, 14)], ids=["tag", "lines"])
def test_colliding_keys_are_loaded(fids: list[int]) -> None:
    original = make_trained_table(fids_of(fids))
    table = Table(SPEC)
    table.reserve_rows(len(fids))
    table.load(original.export(), fresh=True)
    assert_same_rows(original, table)
    assert table.contains(fids_of(fids)).all()


def test_index_does_not_grow_within_its_reserved_capacity() -> None:
    table = Table(SPEC)
    table.reserve_rows(50_000)
    lines = int(table.rows.arrays.counters[index.N_LINES])
    table.load(make_trained_table(fids_of(range(50_000))).export(), fresh=True)
    assert int(table.rows.arrays.counters[index.N_LINES]) == lines
    assert 50_000 / (lines * index.PLACES) > 0.85
    table.reserve_rows(60_000)
    assert int(table.rows.arrays.counters[index.N_LINES]) == lines
    table.push(gradients(fids_of(range(60_000)), 1.0, 5), now_s=9)
    assert table.contains(fids_of(range(60_000))).all()


def test_load_applies_removals_first_and_overwrites_existing_rows() -> None:
    table = make_trained_table(fids_of(range(100)))
    table.clear_changes()
    later = make_trained_table(fids_of(range(50, 150)))
    later.push(gradients(fids_of(range(50, 150)), 1.0, 5), now_s=8)
    change = replace(later.export(), removed=fids_of(range(60)))
    table.load(change)
    assert len(table) == 100
    assert_same_rows(table, later)
    assert none_changed(table)


def test_load_preserves_earlier_pending_changes() -> None:
    table = make_trained_table(fids_of(range(10)))
    table.remove(fids_of([3]))
    table.load(make_trained_table(fids_of(range(5, 20))).export())
    change = table.seal()
    assert sorted(change.fids.tolist()) == [0, 1, 2, 4, 5, 6, 7, 8, 9]
    assert change.removed.tolist() == [3]


def test_a_load_that_does_not_fit_is_rejected() -> None:
    small = Table(replace(SPEC, capacity_rows=50))
    change = make_trained_table(fids_of(range(51))).export()
    for fresh in (False, True):
        with pytest.raises(TableFullError):
            small.load(change, fresh=fresh)
        with pytest.raises(ShapeError):
            small.load(replace(change, weights=change.weights[:, :3]), fresh=fresh)
    assert len(small) == 0


def test_load_accepts_read_only_strided_and_unaligned_arrays() -> None:
    """As they come out of a file: none of them may compile a kernel of its own."""
    original = make_trained_table(fids_of(range(500)))
    change = original.export()
    shifted = {
        name: np.frombuffer(b"\0" + getattr(change, name).tobytes(), np.uint8)[1:]
        .view(getattr(change, name).dtype)
        .reshape(getattr(change, name).shape)
        for name in ("fids", "last_seen_s", "weights", "state")
    }
    assert not shifted["fids"].flags.aligned
    for fresh in (False, True):
        table = Table(SPEC)
        table.load(TableDelta(**shifted, removed=change.removed), fresh=fresh)
        assert_same_rows(original, table)
        assert not change.fids.flags.writeable
        np.testing.assert_array_equal(table.pull(change.fids), original.pull(change.fids))


def test_delta_omits_cleared_changes_but_includes_later_ones() -> None:
    table = make_trained_table(fids_of(range(100)))
    table.remove(fids_of([7]))
    table.clear_changes()
    table.push(gradients(fids_of([5]), 1.0, 5), now_s=9)
    change = table.seal()
    assert (change.fids.tolist(), change.removed.tolist()) == ([5], [])


def test_restored_counters_continue_counting() -> None:
    spec = TableSpec("t", 1, Sgd(1.0), slots=(SlotPolicy(1, ttl_s=5),), capacity_rows=100)
    table, heir = Table(spec), Table(spec)
    table.push(gradients(fids_of(range(10), slot=1)), now_s=0)
    table.expire(now_s=9, budget_rows=100)
    assert table.counter() == TableCounter(rows_admitted=10, rows_expired=10)
    heir.restore_counters(table.counter())
    assert heir.counter() == table.counter()
    heir.push(gradients(fids_of(range(3))), now_s=9)
    assert heir.stats().rows_admitted == 13
