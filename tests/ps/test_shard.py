"""Pushes to a shard: once or not at all, whole or not at all, in order."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from tests.ps.block.equality import assert_same
from tests.ps.shards import SPEC, make_push, make_shard, make_trained_shard, push_of
from trilith.base.errors import (
    NonFiniteGradientError,
    PositionGapError,
    PsError,
    ShapeError,
    SpecError,
    TableFullError,
    UnknownTableError,
)
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.messages import Push, RowGradients
from trilith.ps.optimizers import Sgd
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span


def test_a_push_sent_twice_is_applied_once() -> None:
    shard = make_trained_shard()
    before = shard.digest()
    for begin, end in ((20, 30), (10, 20), (12, 15), (10, 30), (0, 5)):
        assert not shard.push(make_push(1, begin, end)).applied
    assert shard.digest() == before
    assert shard.positions() == {"p": 30}
    stats = shard.stats()
    assert (stats.pushes_applied, stats.pushes_repeated) == (2, 5)


@pytest.mark.parametrize(("begin", "end"), [(25, 35), (0, 31), (31, 40), (40, 40)])
def test_push_with_a_partial_overlap_or_a_gap_is_rejected(begin: int, end: int) -> None:
    shard = make_trained_shard()
    before = shard.digest()
    with pytest.raises(PositionGapError) as caught:
        shard.push(make_push(1, begin, end))
    assert (caught.value.expected, caught.value.begin, caught.value.end) == (30, begin, end)
    assert shard.digest() == before


def test_push_with_an_empty_span_is_not_applied() -> None:
    shard = make_trained_shard()
    before = shard.digest()
    for _ in range(2):
        assert not shard.push(make_push(1, 30, 30)).applied
    assert shard.digest() == before


def test_each_partition_has_its_own_position() -> None:
    shard = make_trained_shard()
    assert shard.push(make_push(1, 500, 510, partition="q")).applied
    assert not shard.push(make_push(1, 500, 510, partition="q")).applied
    assert shard.positions() == {"p": 30, "q": 510}


@pytest.mark.parametrize(
    ("spans", "applied"),
    [
        ((Span("p", 30, 40), Span("q", 7, 9)), True),
        ((Span("p", 30, 40), Span("new", 0, 9)), True),
        ((Span("p", 20, 30), Span("q", 5, 7)), False),
        ((Span("p", 30, 40), Span("q", 5, 7)), None),
        ((Span("p", 20, 30), Span("q", 7, 9)), None),
        ((Span("p", 20, 30), Span("new", 0, 9)), None),
        ((Span("p", 30, 40), Span("q", 8, 9)), None),
        ((Span("p", 30, 40), Span("q", 6, 9)), None),
    ],
)
def test_multi_partition_push_must_be_new_in_all_or_duplicate_in_all(
    spans: tuple[Span, ...], applied: bool | None
) -> None:
    """None: it is refused, and nothing has changed."""
    shard = make_trained_shard()
    shard.push(make_push(1, 0, 7, partition="q"))
    before = shard.digest()
    if applied is None:
        with pytest.raises(PositionGapError) as caught:
            shard.push(push_of(5, *spans))
        named = [span for span in spans if span.partition == caught.value.partition]
        assert [(caught.value.begin, caught.value.end)] == [(s.begin, s.end) for s in named]
    else:
        assert shard.push(push_of(5, *spans)).applied is applied
    if applied:
        assert shard.positions() == {"q": 7, "p": 30} | {s.partition: s.end for s in spans}
        assert not shard.push(push_of(5, *spans)).applied
        assert not shard.push(push_of(5, spans[1])).applied
    else:
        assert shard.digest() == before


def invalid_push(what: str) -> Push:
    good = make_push(1, 30, 40)
    linear, factors = good.rows["linear"], good.rows["factors"]
    grads = factors.grads.copy()
    if what in ("nan", "inf", "-inf", "1e16"):
        grads[-1, -1] = float(what)
    many = RowGradients(
        np.arange(1_000, 1_501, dtype=np.uint64),
        np.ones((501, 6), np.float32),
        np.ones(501, np.uint32),
    )
    rows = {
        "table": {**good.rows, "nowhere": linear},
        "full": {**good.rows, "factors": many},
        "width": {**good.rows, "factors": replace(factors, grads=grads[:, :5])},
        "dtype": {**good.rows, "factors": replace(factors, grads=grads.astype(np.float64))},
        "counts": {**good.rows, "factors": replace(factors, counts=factors.counts[:-1])},
    }.get(what, {"linear": linear, "factors": replace(factors, grads=grads)})
    nan = np.full(4, np.nan, np.float32)
    dense = {
        "dense name": {**good.dense, "nobody": nan},
        "dense shape": {**good.dense, "b": np.zeros(5, np.float32)},
        "dense nan": {**good.dense, "b": nan},
    }.get(what, good.dense)
    return replace(good, rows=rows, dense=dense)


ERRORS: dict[str, type[PsError]] = {
    "table": UnknownTableError,
    "full": TableFullError,
    "width": ShapeError,
    "dtype": ShapeError,
    "counts": ShapeError,
    "nan": NonFiniteGradientError,
    "inf": NonFiniteGradientError,
    "-inf": NonFiniteGradientError,
    "1e16": NonFiniteGradientError,
    "dense name": ShapeError,
    "dense shape": ShapeError,
    "dense nan": NonFiniteGradientError,
}


@pytest.mark.parametrize("what", ERRORS)
def test_a_push_that_raises_has_changed_nothing(what: str) -> None:
    shard, untouched = make_trained_shard(), make_trained_shard()
    with pytest.raises(ERRORS[what]):
        shard.push(invalid_push(what))
    assert shard.digest() == untouched.digest()
    assert shard.positions() == {"p": 30}
    assert_same(shard.seal(1), untouched.seal(1))
    assert shard.push(make_push(1, 30, 40)).applied


def test_clock_saturates_at_the_maximum_row_timestamp() -> None:
    shard = make_shard()
    shard.push(make_push(1, 0, 1))
    rows = len(shard.table("factors"))
    late = replace(make_push(1, 1, 2), event_ts_us=(1 << 62))
    shard.push(late)
    seen = shard.table("factors").export().last_seen_s
    assert set(seen.tolist()) <= {0, (1 << 32) - 1}
    later = replace(make_push(1, 2, 3), event_ts_us=(1 << 62) + (1 << 61))
    shard.push(later)
    assert len(shard.table("factors")) >= rows // 4  # those just seen are not taken for old


def test_duplicate_table_names_are_rejected() -> None:
    with pytest.raises(SpecError):
        ShardSpec("m", (SPEC.tables[0], SPEC.tables[0]))
    with pytest.raises(SpecError):
        Shard(replace(SPEC, dense=(DenseSpec("w", (1,), Sgd(1.0)),) * 2))
