"""The rows of a table: of any width under any optimizer, at the edges of keys and times."""

from __future__ import annotations

import numpy as np
import pytest

from tests.ps.fids import fids_of, gradients
from tests.ps.optimizer_reference import kalman, reference
from tests.ps.tables import counting_table
from trilith.ps.admission import AdmitAfter, AdmitWithProbability
from trilith.ps.messages import RowGradients
from trilith.ps.optimizers import (
    AdaGrad,
    Adam,
    FtrlProximal,
    GroupLassoFtrl,
    Kalman,
    Momentum,
    Optimizer,
    RowwiseAdaGrad,
    Sgd,
)
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.table import SlotPolicy, Table, TableSpec

OPTIMIZERS: list[Optimizer] = [
    Sgd(0.1),
    Momentum(0.1, 0.9),
    AdaGrad(0.1),
    RowwiseAdaGrad(0.1),
    Adam(0.01),
    FtrlProximal(0.2, l1=0.05),
    GroupLassoFtrl(0.2, l1=0.01),
    Kalman(),
]
LARGEST = (1 << 64) - 1


@pytest.mark.parametrize("optimizer", OPTIMIZERS, ids=lambda optimizer: optimizer.name)
@pytest.mark.parametrize("width", [1, 2, 16, 17, 64, 300])
def test_row_updates_match_the_optimizer_paper(optimizer: Optimizer, width: int) -> None:
    """Many rows at once, unequal numbers of steps, reads in between, records of any stride."""
    rng = np.random.default_rng(width)
    table = Table(TableSpec("t", width, optimizer, Initializer("normal", 0.3), capacity_rows=2_000))
    fids = fids_of(range(70), slot=9)
    steps = [reference(optimizer, w.astype(np.float64)) for w in table.pull(fids)]
    expected = table.pull(fids).astype(np.float64)
    for _ in range(6):
        chosen = np.sort(rng.choice(70, 45, replace=False))
        grads = rng.standard_normal((45, width), dtype=np.float32)
        table.push(gradients(fids[chosen], grads), now_s=1)
        for i, number in enumerate(chosen):
            expected[number] = steps[number](grads[i].astype(np.float64))
        np.testing.assert_allclose(table.pull(fids), expected, rtol=2e-4, atol=3e-5)


@pytest.mark.parametrize("count", [1, 3, 64])
def test_kalman_weights_a_gradient_sum_by_its_count(count: int) -> None:
    """In rows that are found and in rows that are made."""
    table = Table(TableSpec("t", 5, Kalman(fields=3), Initializer("normal", 0.3)))
    fids = fids_of([8])
    step = kalman(Kalman(fields=3), table.pull(fids)[0].astype(np.float64), count)
    counts = np.full(1, count, np.uint32)
    for grads in np.random.default_rng(count).normal(size=(4, 1, 5)).astype(np.float32) * 9:
        table.push(RowGradients(fids, grads, counts), now_s=1)
        np.testing.assert_allclose(table.pull(fids)[0], step(grads[0].astype(float)), rtol=1e-4)


@pytest.mark.parametrize("kind", ["zeros", "uniform", "normal"])
@pytest.mark.parametrize("width", [1, 5, 17])
def test_new_row_starts_at_the_value_pulled_before_its_creation(kind: str, width: int) -> None:
    initializer = Initializer(kind, 0.0 if kind == "zeros" else 0.2, leading_zeros=1)  # type: ignore[arg-type]
    table = Table(TableSpec("t", width, Sgd(1.0), initializer, capacity_rows=1_000), seed=4)
    fids = np.concatenate([fids_of(range(50)), fids_of([0, LARGEST, LARGEST - 1, 1 << 48])])
    fids = np.unique(fids)
    before = table.pull(fids)
    assert len(table) == 0
    table.push(gradients(fids, 0.0, width), now_s=0)
    assert len(table) == len(fids)
    np.testing.assert_array_equal(table.pull(fids), before)
    table.remove(fids)
    np.testing.assert_array_equal(table.pull(fids), before)


@pytest.mark.parametrize("admission", [AdmitAfter(3), AdmitWithProbability(1e-9)])
def test_with_admission_a_missing_fid_reads_as_zeros(
    admission: AdmitAfter | AdmitWithProbability,
) -> None:
    table = Table(
        TableSpec(
            "t",
            4,
            Sgd(1.0),
            Initializer("normal", 0.3),
            slots=(SlotPolicy(1, admission=admission),),
            capacity_rows=100,
            remembered_fids=1_000,
        )
    )
    assert not table.pull(fids_of(range(5), slot=1)).any()
    assert table.pull(fids_of(range(5), slot=2)).all()
    created, rejected = table.push(gradients(fids_of(range(5), slot=1), 1.0, 4, count=2), now_s=0)
    assert (created, rejected) == (0, 10)
    assert not table.pull(fids_of(range(5), slot=1)).any()


@pytest.mark.parametrize("occurrences", [2, 15, 16, 17, 300])
def test_admission_threshold_above_fifteen_still_admits_fids(occurrences: int) -> None:
    """Monolith counts in four bits, so that its thresholds above 15 can never be reached."""
    table = Table(
        TableSpec(
            "t",
            2,
            Sgd(1.0),
            Initializer("normal", 0.3),
            slots=(SlotPolicy(1, admission=AdmitAfter(occurrences)),),
            capacity_rows=100,
            remembered_fids=1_000,
        ),
        seed=3,
    )
    open_to_all = Table(
        TableSpec("t", 2, Sgd(1.0), Initializer("normal", 0.3), capacity_rows=100), seed=3
    )
    fids = fids_of(range(8), slot=1)
    for _ in range(occurrences - 1):
        assert table.push(gradients(fids, 1.0, 2), now_s=0)[0] == 0
    assert table.push(gradients(fids, 1.0, 2), now_s=0) == (8, 0)
    # The row starts at the fid's own initial value, not at the zeros it read as, and takes no gradient of those.
    open_to_all.push(gradients(fids, 0.0, 2), now_s=0)
    np.testing.assert_array_equal(table.pull(fids), open_to_all.pull(fids))


def test_each_slot_uses_its_own_learning_rate() -> None:
    table = counting_table(
        slots=(SlotPolicy(1, learning_rate=0.25), SlotPolicy(65_535, learning_rate=4.0))
    )
    fids = fids_of([7, 1 << 48 | 7, 2 << 48 | 7, 65_535 << 48 | 7])
    table.push(gradients(fids), now_s=0)
    table.push(gradients(fids), now_s=0)
    assert table.pull(fids)[:, 0].tolist() == [2.0, 0.5, 2.0, 8.0]


def test_extreme_fid_values_are_handled_normally() -> None:
    table = counting_table()
    fids = fids_of([0, 1, LARGEST, LARGEST - 1, (1 << 48) - 1, 65_535 << 48, 1 << 63])
    for _ in range(3):
        table.push(gradients(fids), now_s=0)
    assert table.pull(fids)[:, 0].tolist() == [3.0] * len(fids)
    assert table.remove(fids[:3]) == 3
    # A freed row's key is a link to another: no fid must be taken for it.
    assert table.contains(fids).tolist() == [False] * 3 + [True] * 4
    assert table.pull(fids)[:, 0].tolist() == [0.0] * 3 + [3.0] * 4
    table.push(gradients(fids), now_s=0)
    assert table.pull(fids)[:, 0].tolist() == [1.0] * 3 + [4.0] * 4


def test_duplicate_fid_in_a_push_is_updated_twice() -> None:
    table = counting_table()
    for _ in range(2):
        table.push(gradients(fids_of([5, 6, 5, 7, 5])), now_s=0)
    assert len(table) == 3
    assert table.pull(fids_of([5, 6, 7]))[:, 0].tolist() == [6.0, 2.0, 2.0]
    assert sorted(table.export().fids.tolist()) == [5, 6, 7]


def test_decreasing_time_does_not_lower_row_timestamps() -> None:
    table = counting_table()
    for now_s in (100, 40, -5, 0):
        table.push(gradients(fids_of([1])), now_s=now_s)
    row = table.inspect(1)
    assert row is not None
    assert row.last_seen_s == 100
    assert row.weights.tolist() == [4.0]
    assert table.inspect(2) is None
    table.push(gradients(fids_of([3])), now_s=-7)
    late = table.inspect(3)
    assert late is not None
    assert late.last_seen_s == table.clock_s == 100
    other = counting_table()
    other.push(gradients(fids_of([3])), now_s=-7)
    before_time = other.inspect(3)
    assert before_time is not None
    assert before_time.last_seen_s == 0
