"""Learning by example under Kalman, against the same filter in plain Python and float64."""

from __future__ import annotations

import copy
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ps.kalman_reference import FIELDS, INPUTS, Filter, Log, shard_of
from trilith.base.errors import ShapeError, SpecError
from trilith.ps.admission import AdmitAfter
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.kernels.losses import (
    FAKE_NEGATIVE_CALIBRATION,
    FAKE_NEGATIVE_WEIGHTED,
    POISSON,
    SQUARED,
    WEIGHTED_LOGISTIC,
)
from trilith.ps.messages import ExamplePush
from trilith.ps.optimizers import BASE_RATE, GAINS, AdaGrad
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import SlotPolicy, TableSpec


@pytest.mark.pairwise
@pytest.mark.parametrize("weighted", [False, True], ids=["equal", "weighted"])
@pytest.mark.parametrize("ragged", [False, True], ids=["one each", "lists"])
@pytest.mark.parametrize(("dim", "admit_after"), [(0, 3), (4, 1), (4, 3), (7, 1), (8, 3), (21, 1)])
def test_per_example_training_matches_the_reference_kalman_filter(
    dim: int, ragged: bool, weighted: bool, admit_after: int
) -> None:
    log = Log(dim, 300, ragged, weighted)
    slots = tuple(SlotPolicy(f + 1, admission=AdmitAfter(admit_after)) for f in range(FIELDS))
    shard = shard_of(dim, slots if admit_after > 1 else ())
    reference = Filter(dim, shard_of(dim), admit_after)
    found = np.concatenate(
        [shard.train_examples(log.examples(at, at + 50)) for at in range(0, 300, 50)]
    )
    for i in range(log.size):
        p = reference.learn(
            log.fields[i], log.inputs[i].astype(float), float(log.labels[i]), float(log.weights[i])
        )
        assert found[i] == pytest.approx(p, abs=1e-4), i
    rows = shard.table("t").export()
    expected = {fid: [row.w, *row.v] for fid, row in reference.rows.items()}
    assert set(rows.fids.tolist()) == expected.keys()
    for fid, weights in zip(rows.fids.tolist(), rows.weights.tolist(), strict=True):
        assert weights == pytest.approx(expected[fid], abs=1e-3)
    dense = shard.pull_dense()
    assert dense["linear"].tolist() == pytest.approx(reference.dense.tolist(), abs=1e-3)
    assert dense[BASE_RATE].tolist() == pytest.approx([reference.count, reference.rate], rel=1e-4)
    gains = [gain for gain, _ in reference.gains]
    assert (dense[GAINS][1:, 0] + 1).tolist() == pytest.approx(gains, abs=1e-3)


@pytest.mark.parametrize("loss", [FAKE_NEGATIVE_WEIGHTED, FAKE_NEGATIVE_CALIBRATION])
def test_other_losses_match_the_reference_kalman_filter(loss: int) -> None:
    log, shard = Log(5, 300, ragged=True, weighted=True), shard_of(4)
    reference = Filter(4, shard_of(4), loss=loss)
    found = shard.train_examples(replace(log.examples(0, 300), loss=loss))
    assert found is not None
    for i in range(log.size):
        p = reference.learn(
            log.fields[i], log.inputs[i].astype(float), float(log.labels[i]), float(log.weights[i])
        )
        assert found[i] == pytest.approx(p, abs=1e-4), i


@pytest.mark.parametrize("scale", [0.3, 1.0, 500.0])
@pytest.mark.parametrize("loss", [WEIGHTED_LOGISTIC, POISSON, SQUARED])
def test_regression_training_matches_the_reference(loss: int, scale: float) -> None:
    log, shard = Log(6, 300, ragged=True, weighted=True), shard_of(4)
    rng = np.random.default_rng(6)
    labels = (scale * rng.gamma(0.5, 2.0, log.size) * (1 + log.labels)).astype(np.float32)
    labels[:3] = 0.0
    reference = Filter(4, shard_of(4), loss=loss)
    examples = replace(log.examples(0, 300), loss=loss, labels=labels, known="amounts")
    found = shard.train_examples(examples)
    assert found is not None
    for i in range(log.size):
        expected = reference.learn(
            log.fields[i], log.inputs[i].astype(float), float(labels[i]), float(log.weights[i])
        )
        assert found[i] == pytest.approx(expected, rel=1e-2, abs=1e-3 * scale), i
    known = [reference.count, reference.mean, reference.spread]
    assert shard.pull_dense()["amounts"].tolist() == pytest.approx(known, rel=1e-2)


@pytest.mark.parametrize("admit_after", [1, 3])
@pytest.mark.parametrize("dim", [0, 4])
def test_stepwise_training_equals_one_push_per_example(dim: int, admit_after: int) -> None:
    log = Log(7, 200, ragged=False, weighted=False)
    slots = tuple(SlotPolicy(f + 1, admission=AdmitAfter(admit_after)) for f in range(FIELDS))
    pushed, stepped = shard_of(dim, slots), shard_of(dim, slots)
    example = copy.deepcopy(log.examples(0, 1))
    steps, n_predicted = stepped.begin_per_example_steps(example), 0
    for at in range(log.size):
        single = replace(log.examples(at, at + 1), event_ts_us=at * 400_000)
        example.fids[:], example.inputs[:], example.labels[:] = (
            single.fids,
            single.inputs,
            single.labels,
        )
        has_rows = pushed.table("t").contains(single.fids).all()
        [expected] = pushed.train_examples(single)
        assert steps.predict() == (expected if has_rows else None)
        assert steps.train_one(single.event_ts_us) == expected
        n_predicted += has_rows
    steps.finish(Span("p", 0, log.size))
    assert 0 < n_predicted < log.size
    assert stepped.digest() == pushed.digest()
    assert (stepped.positions(), stepped.trained.records) == ({"p": log.size}, log.size)


def test_per_example_regression_requires_kalman_and_label_statistics() -> None:
    log, shard = Log(1, 10, ragged=False, weighted=False), shard_of(0)
    examples = replace(log.examples(0, 10), loss=SQUARED, known="nothing")
    with pytest.raises(ShapeError, match="needs the dense variable 'nothing'"):
        shard.train_examples(examples)
    table = TableSpec("t", 1, AdaGrad())
    plain = Shard(ShardSpec("m", (table,), (DenseSpec("linear", (1 + INPUTS,), AdaGrad()),)))
    with pytest.raises(SpecError, match="needs kalman"):
        plain.train_examples(examples)


@settings(deadline=None, max_examples=20)
@given(seed=st.integers(0, 1_000), cut=st.integers(1, 99))
def test_training_is_independent_of_batch_boundaries(seed: int, cut: int) -> None:
    log = Log(seed, 100, ragged=True, weighted=True)
    whole, parts = shard_of(4), shard_of(4)
    whole.train_examples(log.examples(0, 100))
    for begin, end in ((0, cut), (cut, 100)):
        parts.train_examples(log.examples(begin, end))
    assert whole.table("t").export().weights.tobytes() == (
        parts.table("t").export().weights.tobytes()
    )


def test_rate_of_one_in_a_thousand_is_learned_and_stays_stable() -> None:
    """Means near 0 have room for the smallest steps."""
    shard = shard_of(0)
    n = 200_000
    labels = np.zeros(n, np.float32)
    labels[::1_000] = 1.0
    fids = np.tile(np.array([f + 1 << 48 for f in range(FIELDS)], np.uint64), n)
    shard.train_examples(
        ExamplePush(
            (Span("p", 0, n),),
            event_ts_us=0,
            generation=0,
            table="t",
            dense="linear",
            fids=fids,
            offsets=np.arange(n + 1, dtype=np.int64) * FIELDS,
            values=None,
            inputs=np.zeros((n, INPUTS), np.float32),
            labels=labels,
            fields=FIELDS,
        )
    )
    assert shard.pull_dense()[BASE_RATE][1] == pytest.approx(1e-3, rel=0.01)


def test_examples_with_mismatched_fields_are_rejected() -> None:
    shard = shard_of(0)
    log = Log(1, 10, ragged=True, weighted=False)
    examples = log.examples(0, 10)
    with pytest.raises(ShapeError, match="field_offsets"):
        shard.train_examples(replace(examples, fields=2))
