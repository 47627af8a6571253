"""Examples as a shard takes them: of any layout in memory, and not at all if one cannot be learned from."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.ps.example_streams import INPUTS, Stream, shard_of
from tests.ps.fids import fids_of
from trilith.base.errors import (
    NonFiniteGradientError,
    PsError,
    ShapeError,
    SpecError,
    UnknownTableError,
)
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.messages import ExamplePush
from trilith.ps.optimizers import Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import TableSpec

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import F32


WRONG: dict[str, tuple[Callable[[ExamplePush], ExamplePush], type[PsError]]] = {
    "table": (lambda e: replace(e, table="x"), UnknownTableError),
    "dense": (lambda e: replace(e, dense="x"), ShapeError),
    "fids": (lambda e: replace(e, fids=e.fids[:-1]), ShapeError),
    "fids' type": (lambda e: replace(e, fids=e.fids.astype(np.int64)), ShapeError),
    "offsets": (lambda e: replace(e, offsets=e.offsets[:-1]), ShapeError),
    "falling offsets": (
        lambda e: replace(e, offsets=np.concatenate([[0, 9, 3], e.offsets[3:]])),
        ShapeError,
    ),
    "offsets' type": (lambda e: replace(e, offsets=e.offsets.astype(np.int32)), ShapeError),
    "values": (lambda e: replace(e, values=np.ones(3, np.float32)), ShapeError),
    "labels": (lambda e: replace(e, labels=e.labels[:-1]), ShapeError),
    "labels' type": (lambda e: replace(e, labels=e.labels.astype(np.float64)), ShapeError),
    "inputs": (lambda e: replace(e, inputs=e.inputs[:, :1]), ShapeError),
    "inputs' number": (lambda e: replace(e, inputs=e.inputs[:-1]), ShapeError),
    "NaN input": (lambda e: replace(e, inputs=e.inputs * np.nan), NonFiniteGradientError),
    "large input": (lambda e: replace(e, inputs=e.inputs * 1e17), NonFiniteGradientError),
    "NaN label": (lambda e: replace(e, labels=e.labels * np.nan), NonFiniteGradientError),
    "NaN value": (
        lambda e: replace(e, values=np.full(len(e.fids), np.nan, np.float32)),
        NonFiniteGradientError,
    ),
}  # fmt: skip


@pytest.mark.parametrize("what", WRONG)
def test_invalid_examples_change_nothing(what: str) -> None:
    spoil, error = WRONG[what]
    shard, stream = shard_of(), Stream(13)
    shard.train_examples(stream.examples(0, 100))
    before = shard.digest()
    with pytest.raises(error):
        shard.train_examples(spoil(stream.examples(100, 200)))
    assert shard.digest() == before
    assert shard.train_examples(stream.examples(100, 200)) is not None


def test_arrays_need_not_be_contiguous() -> None:
    plain, other, stream = shard_of(), shard_of(), Stream(14)
    examples = stream.examples(0, 400)
    assert examples.values is not None
    strided = replace(
        examples,
        fids=np.repeat(examples.fids, 2)[::2],
        offsets=np.repeat(examples.offsets, 2)[::2],
        values=np.repeat(examples.values, 2)[::2],
        inputs=np.asfortranarray(examples.inputs),
        labels=np.repeat(examples.labels, 2)[::2],
    )
    found, expected = other.train_examples(strided), plain.train_examples(examples)
    assert found is not None
    assert expected is not None
    assert found.tobytes() == expected.tobytes()
    assert other.digest() == plain.digest()


def test_nan_prediction_causes_no_update() -> None:
    """Infinite logits of both signs: reachable only with absurd rates, and still no NaN is kept."""
    sgd = Sgd(1e6)
    dense = (DenseSpec("linear", (1 + INPUTS,), sgd),)
    shard = Shard(ShardSpec("m", (TableSpec("t", 1, sgd, capacity_rows=10),), dense))
    large = np.array([[1e15, -1e15], [1e15, 1e15], [1e15, 1e15]], np.float32)

    def show(begin: int, inputs: F32, label: float) -> F32 | None:
        n = len(inputs)
        return shard.train_examples(
            ExamplePush(
                (Span("p", begin, begin + n),), 0, 0, "t", "linear",
                fids_of([1] * n), np.arange(n + 1), None, inputs, np.full(n, label, np.float32),
            )
        )  # fmt: skip

    words = shard._dense.kernel_args("linear")[1]
    words[:] = [0, 3e38, -3e38]
    found = show(0, large[1:], 0.0)
    assert found is not None
    assert np.isnan(found).all()
    assert np.isfinite(shard.pull_dense()["linear"]).all()
    assert not shard.table("t").pull(fids_of([1])).any()
    assert shard.positions() == {"p": 2}
    reader = Shard(shard.spec)
    reader.apply(shard.seal(0))
    assert reader.digest() == shard.digest()


def test_per_example_training_requires_zero_initialized_rows_of_width_one() -> None:
    for changes in ({"width": 2}, {"initializer": Initializer("normal", 0.1)}):
        with pytest.raises(SpecError):
            shard_of(**changes).train_examples(Stream(1).examples(0, 10))


def test_empty_batch_is_accepted() -> None:
    shard = shard_of()
    stream = Stream(15)
    nothing = replace(stream.examples(0, 0), spans=(Span("p", 0, 10),))
    found = shard.train_examples(nothing)
    assert found is not None
    assert found.size == 0
    assert shard.positions() == {"p": 10}
