"""A push whose arrays would poison or overrun a table is rejected, and changes nothing."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilith.base.errors import NonFiniteGradientError, ShapeError, TableFullError
from trilith.ps.gradients import check_push
from trilith.ps.merge_rules import MergeRule
from trilith.ps.messages import WITH_STATE, Origin, Push, RowGradients, StateUpdate
from trilith.ps.optimizers import AdaGrad
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.state.kernels.pushed import group_ids
from trilith.ps.state.label_counts import LabelCounts
from trilith.ps.state.tables import state_table_spec
from trilith.ps.stream import Span
from trilith.ps.table import TableSpec
from trilith.recommend.model.tables import AddDecayed, AddNeighbors


@dataclass(frozen=True)
class Narrowing(MergeRule):
    name = "narrowing"

    def merge(self, rows, updates):
        return (rows + updates)[:, :1]


SPEC = ShardSpec(
    "m",
    (
        TableSpec("t", 2, AdaGrad(), capacity_rows=6),
        state_table_spec("pairs", 3, LabelCounts(1_000), {0: None}),
        state_table_spec("decayed", 14, AddDecayed(), {0: None}),
        state_table_spec("neighbors", 9, AddNeighbors(), {0: None}),
        state_table_spec("narrowing", 2, Narrowing(), {0: None}),
    ),
)
FIDS = np.arange(1, 5, dtype=np.uint64)
COUNTS = np.ones(4, np.uint32)
GRADIENTS = RowGradients(FIDS, np.ones((4, 2), np.float32), COUNTS)
TRAINED = RowGradients(FIDS, np.ones((4, 4), np.float32), COUNTS, np.ones(4, np.float32))
PUSH = Push((Span("p", 0, 1),), 0, rows={"t": GRADIENTS})
NON_FINITE = [np.nan, np.inf, -np.inf]


def assert_rejected(push: Push, error: type[Exception]) -> None:
    shard = Shard(SPEC)
    with pytest.raises(error):
        shard.push(push)
    assert shard.digest() == Shard(SPEC).digest()


@pytest.mark.parametrize("value", NON_FINITE)
def test_a_non_finite_retention_is_rejected_by_worker_and_shard(value: float) -> None:
    rows = {"t" + WITH_STATE: replace(TRAINED, projections=np.float32([1, 1, 1, value]))}
    assert_rejected(replace(PUSH, rows=rows), NonFiniteGradientError)
    with pytest.raises(NonFiniteGradientError):
        check_push(rows, {})


@pytest.mark.parametrize("value", NON_FINITE)
def test_a_non_finite_projection_leaves_the_rows_finite(value: float) -> None:
    shard = Shard(SPEC)
    shard.push(PUSH)
    stale = {"t": replace(GRADIENTS, projections=np.full(4, value, np.float32))}
    shard.push(Push((Span("p", 1, 2),), 0, rows=stale, origin=Origin((0,), 1.0, 2)))
    assert np.isfinite(shard.pull({"t": FIDS})["t"]).all()


@pytest.mark.parametrize("value", NON_FINITE)
@pytest.mark.parametrize(
    ("table", "dtype", "width"),
    [("pairs", np.float32, 3), ("decayed", np.float64, 2), ("neighbors", np.float32, 3)],
)
def test_a_non_finite_summand_is_rejected(table: str, dtype, width: int, value: float) -> None:
    values = np.ones((4, width), dtype)
    values[-1, -1] = value
    state = {table: StateUpdate(FIDS, values.view(np.float32))}
    assert_rejected(replace(PUSH, state=state), NonFiniteGradientError)


def test_words_that_only_look_like_nan_are_accepted() -> None:
    neighbors = np.ones((4, 3), np.float32)
    neighbors.view(np.uint32)[:, 0] = 0xFFFF_FFFF  # the low word of an identity
    decayed = np.ones((4, 2)).view(np.float32)
    decayed.view(np.uint32)[:, 0] = 0xFFFF_FFFF  # the low word of a float64
    state = {"neighbors": StateUpdate(FIDS, neighbors), "decayed": StateUpdate(FIDS, decayed)}
    assert Shard(SPEC).push(replace(PUSH, state=state)).applied


@pytest.mark.parametrize("shape", [(), (4,), (12,), (3, 3), (5, 3), (4, 2), (4, 3, 1), (4, 1, 3)])
def test_a_state_update_of_another_shape_is_rejected(shape: tuple[int, ...]) -> None:
    state = {"pairs": StateUpdate(FIDS, np.ones(shape, np.float32))}
    assert_rejected(replace(PUSH, state=state), ShapeError)


def test_rows_that_a_rule_has_narrowed_are_not_written() -> None:
    state = {"narrowing": StateUpdate(FIDS, np.ones((4, 2), np.float32))}
    assert_rejected(replace(PUSH, rows={}, state=state), ShapeError)


def test_an_origin_without_a_version_is_rejected() -> None:
    assert_rejected(replace(PUSH, origin=Origin((), 1.0, 2)), ShapeError)


def test_both_keys_of_a_table_count_toward_its_capacity() -> None:
    rows = {"t": GRADIENTS, "t" + WITH_STATE: replace(TRAINED, fids=FIDS + np.uint64(10))}
    assert_rejected(replace(PUSH, rows=rows), TableFullError)


def test_repeated_ids_get_one_row_each() -> None:
    shard = Shard(SPEC)
    fids = np.tile(FIDS, 100)
    shard.push(replace(PUSH, state={"pairs": StateUpdate(fids, np.ones((400, 3), np.float32))}))
    assert len(shard.table("pairs")) == 4
    assert (shard.pull({"pairs": FIDS})["pairs"] == 100).all()


@given(st.lists(st.integers(0, 5) | st.integers(0, 2**64 - 1)))
def test_grouping_ids_equals_numpy_unique(numbers: list[int]) -> None:
    fids = np.array(numbers, np.uint64)
    distinct = np.empty_like(fids)
    places = np.empty(fids.size, np.int64)
    count = group_ids(fids, fids.argsort(), distinct, places)

    expected, expected_places = np.unique(fids, return_inverse=True)
    assert distinct[:count].tolist() == expected.tolist()
    assert places.tolist() == expected_places.tolist()


def test_a_retention_above_one_is_rejected() -> None:
    rows = {"t" + WITH_STATE: replace(TRAINED, projections=np.float32([1, 1, 1, -1.5]))}
    assert_rejected(replace(PUSH, rows=rows), NonFiniteGradientError)


@pytest.mark.parametrize(
    ("key", "valid", "invalid"),
    [
        ("w" + WITH_STATE, [[1e30], [1]], [[1e30], [1.5]]),
        ("w" + WITH_STATE, [[1e30], [1]], [[3e38], [1]]),
        ("labels.mean", [1, 1e30], [1, -3e38]),
    ],
)
def test_a_dense_update_whose_merge_could_overflow_is_rejected(key, valid, invalid) -> None:
    check_push({}, {key: np.float32(valid)})
    with pytest.raises(NonFiniteGradientError):
        check_push({}, {key: np.float32(invalid)})
