"""Arrays that a table takes: of any layout in memory, of one shape and type, also empty."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.ps.fids import fids_of, gradients
from tests.ps.tables import counting_table
from trilith.base.errors import ShapeError
from trilith.ps.admission import AdmitAfter
from trilith.ps.messages import RowGradients
from trilith.ps.optimizers import AdaGrad, Adam, Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.table import SlotPolicy, Table, TableSpec

if TYPE_CHECKING:
    from trilith.base.arrays import U64


def test_all_operations_accept_empty_arrays() -> None:
    table = counting_table(slots=(SlotPolicy(1, ttl_s=1),))
    nothing = fids_of([])
    assert table.pull(nothing).shape == (0, 1)
    assert table.push(gradients(nothing), now_s=0) == (0, 0)
    assert table.remove(nothing) == 0
    assert table.contains(nothing).shape == (0,)
    assert table.expire(now_s=100, budget_rows=10) == 0
    table.upsert(
        nothing, np.empty((0, 1), np.float32), nothing.astype(np.float32), np.empty(0, np.uint32)
    )
    for change in (table.seal(), table.export()):
        assert change.weights.shape == (0, 1)
        assert change.fids.size == change.removed.size == 0


def strided(values: np.ndarray) -> np.ndarray:
    """The same values, every other place of memory."""
    wide = np.zeros((*values.shape[:-1], 2 * values.shape[-1]), dtype=values.dtype)
    wide[..., ::2] = values
    wide[..., 1::2] = 77
    return wide[..., ::2]


def test_arrays_need_not_be_contiguous() -> None:
    spec = TableSpec(
        "t",
        3,
        AdaGrad(),
        Initializer("normal", 0.2),
        slots=(SlotPolicy(1, admission=AdmitAfter(5)),),
        capacity_rows=500,
        remembered_fids=1_000,
    )
    plain, other = Table(spec), Table(spec)
    fids = fids_of(range(40), slot=1)
    grads = np.random.default_rng(0).standard_normal((40, 3), dtype=np.float32)
    counts = np.arange(40, dtype=np.uint32)
    plain.push(RowGradients(fids, grads, counts), now_s=1)
    other.push(RowGradients(strided(fids), np.asfortranarray(grads), strided(counts)), now_s=1)
    assert len(plain) == 35
    np.testing.assert_array_equal(other.pull(strided(fids)), plain.pull(fids))
    np.testing.assert_array_equal(other.contains(strided(fids)), plain.contains(fids))
    change = plain.export()
    other.upsert(
        strided(change.fids),
        np.asfortranarray(change.weights),
        strided(change.state),
        strided(change.last_seen_s + np.uint32(3)),
    )
    np.testing.assert_array_equal(other.export().state, change.state)
    assert set(other.export().last_seen_s.tolist()) == {4}
    assert other.remove(strided(fids)) == 35


def wrong_gradients() -> list[RowGradients]:
    good = gradients(fids_of(range(4)), 1.0, 3)
    return [
        replace(good, fids=good.fids.astype(np.int64)),
        replace(good, fids=good.fids.reshape(2, 2)),
        replace(good, grads=good.grads.astype(np.float64)),
        replace(good, grads=good.grads[:, :2]),
        replace(good, grads=good.grads[:3]),
        replace(good, grads=good.grads.reshape(-1)),
        replace(good, counts=good.counts.astype(np.int64)),
        replace(good, counts=good.counts[:3]),
    ]


@pytest.mark.parametrize("number", range(8))
def test_arrays_with_the_wrong_shape_or_dtype_are_rejected(number: int) -> None:
    table = Table(TableSpec("t", 3, Sgd(1.0), capacity_rows=100))
    with pytest.raises(ShapeError):
        table.check(wrong_gradients()[number])


def test_fids_with_the_wrong_dtype_are_rejected_everywhere() -> None:
    table = counting_table()
    for fids in (np.arange(4), np.arange(4, dtype=np.uint32), np.arange(4, dtype=">u8")):
        wrong: U64 = fids  # type: ignore[assignment]
        for call in (table.pull, table.contains, table.remove):
            with pytest.raises(ShapeError):
                call(wrong)


@pytest.mark.parametrize("what", ["weights", "state", "last_seen_s", "fids"])
def test_full_rows_with_the_wrong_shape_are_rejected(what: str) -> None:
    """They go straight to memory: nothing may be read past their end."""
    table = Table(TableSpec("t", 3, Adam(), capacity_rows=100))
    table.push(gradients(fids_of(range(5)), 1.0, 3), now_s=1)
    change = table.export()
    array = getattr(change, what)
    shorter = [array[:-1], array.astype(np.float64)]
    if array.ndim == 2:
        shorter.append(array[:, :-1])
    for wrong in shorter:
        with pytest.raises(ShapeError):
            table.apply(replace(change, **{what: wrong}, removed=fids_of([0])))
    assert len(table) == 5
