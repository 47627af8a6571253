"""Predictions that are put right: by segment, whatever the model says, and the same in each way of asking."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from tests.model.pipelines import pipeline_of
from trilith.model.batch import Batch, FidColumn, Inputs
from trilith.model.calibration import NegativeSampling
from trilith.model.features import Categorical, FeatureSpec
from trilith.model.features.candidates import Candidates
from trilith.model.features.lookup import LookupBuilder
from trilith.model.loss import sigmoid
from trilith.model.models.registry import build_model
from trilith.model.stages.platt import SCALING, PlattScaling
from trilith.ps.block.block import DenseDelta
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.dense.store import DenseStore
from trilith.ps.shard.spec import ShardSpec
from trilith.ps.store.changes.compatibility import find_incompatibilities
from trilith.ps.store.changes.dense_fit import DenseFit, PartNames
from trilith.ps.store.description import describe_model
from trilith.ps.stream import Span
from trilith.worker.learning.step import compute_step

SPEC = FeatureSpec((Categorical("item", "item", 1), Categorical("device", "device", 2)))
PHONE, WEB, OTHER = (2 << 48 | number for number in (3, 5, 9))
SCALING_BY_DEVICE = PlattScaling("device", (PHONE, WEB), memory=3_000)


def batch_of(devices: list[int], labels: np.ndarray | None = None) -> Batch:
    size = len(devices)
    items = FidColumn(np.arange(size, dtype=np.uint64) | np.uint64(1 << 48))
    columns = {"item": items, "device": FidColumn(np.array(devices, np.uint64))}
    return Batch(size, columns, np.zeros((size, 0), np.float32), np.zeros(size, np.int64), labels)


def test_segment_keeps_its_state_when_other_segments_change() -> None:
    """Segments are matched by value, because their indexes change."""

    def shard(*fids: int) -> ShardSpec:
        shape = PlattScaling("device", fids).dense_shape()
        assert shape.optimizer is not None
        variable = DenseSpec(SCALING, shape.shape, shape.optimizer, parts=shape.parts)
        return ShardSpec("m", (), (variable,))

    before, now = shard(PHONE, WEB), shard(WEB, OTHER)
    learned = np.arange(15, dtype=np.float32).reshape(3, 5)
    fit = DenseFit(describe_model([before]), [now], PartNames(None, None, ()))
    found = fit(SCALING, DenseDelta(learned, np.zeros(0, np.float32))).weights
    np.testing.assert_array_equal(found, [learned[0], learned[2], np.zeros(5)])
    assert not find_incompatibilities(describe_model([before]), describe_model([now]))


@pytest.mark.parametrize("sampling", [None, NegativeSampling(0.2)])
def test_each_segment_is_calibrated(sampling: NegativeSampling | None) -> None:
    """Each segment learns its own offset and slope, also if negatives are sampled."""
    rng = np.random.default_rng(1)
    shape = SCALING_BY_DEVICE.dense_shape()
    assert shape.optimizer is not None
    store = DenseStore([DenseSpec(SCALING, shape.shape, shape.optimizer)], 1)
    truth = {PHONE: (1.0, 0.7), WEB: (-1.1, 1.0), OTHER: (0.0, 1.3)}

    def draw(n: int) -> tuple[list[int], np.ndarray, np.ndarray]:
        devices = rng.choice([*truth], n)
        logits = rng.normal(-1.5, 1.0, n).astype(np.float32)
        offset, slope = np.array([truth[int(device)] for device in devices]).T
        return devices.tolist(), logits, sigmoid((offset + slope * logits).astype(np.float32))

    for _ in range(150):
        devices, logits, probabilities = draw(1_000)
        labels = (rng.uniform(size=1_000) < probabilities).astype(np.float32)
        if sampling is not None:
            kept = (labels > 0) | (rng.uniform(size=1_000) < sampling.rate)
            devices = [device for device, is_kept in zip(devices, kept, strict=True) if is_kept]
            labels, logits = labels[kept], logits[kept] - np.float32(sampling.logit_shift)
        batch = batch_of(devices, labels)
        if sampling is not None:
            batch = Batch(
                **{**{f: getattr(batch, f) for f in batch.__slots__}, "sampling": sampling}
            )
        known = store.copy_weights()[SCALING]
        store.apply({SCALING: SCALING_BY_DEVICE.batch_update(batch, logits, known)})
    devices, logits, probabilities = draw(30_000)
    batch = batch_of(devices)
    found = sigmoid(
        SCALING_BY_DEVICE.apply_correction(
            logits, SCALING_BY_DEVICE.segments(batch), store.copy_weights()[SCALING]
        )
    )
    for device in truth:
        own = np.array(devices) == device
        assert found[own].sum() == pytest.approx(probabilities[own].sum(), rel=0.05)
        assert np.abs(found[own] - probabilities[own]).max() < 0.06


@pytest.mark.parametrize("devices", [[PHONE] * 3, [PHONE, WEB, OTHER]])
def test_candidate_scoring_applies_the_same_platt_scaling_as_batch_scoring(
    devices: list[int],
) -> None:
    """The candidates either share one segment or have different ones."""
    rng = np.random.default_rng(2)
    model = pipeline_of(
        build_model("logistic", SPEC.layout, {}), SPEC.layout, 0.0, platt_scaling=SCALING_BY_DEVICE
    )
    dense = {
        name: rng.normal(size=shape.shape).astype(np.float32)
        for name, shape in model.dense_shapes().items()
    }
    is_shared = len(set(devices)) == 1
    fids = np.array(
        [*(1 << 48 | number for number in range(3)), *dict.fromkeys(devices)], np.uint64
    )
    own = [3] if is_shared else [3, 4, 5]
    candidates = Candidates(
        SPEC.layout,
        3,
        np.array([1, 0] if is_shared else [0, 1]),
        int(is_shared),
        np.array([*own, 0, 1, 2] if is_shared else [0, 1, 2, *own]),
        fids,
        rng.normal(size=(len(fids), 1)).astype(np.float32),
        np.zeros((3, 0), np.float32),
        dense,
    )
    inputs: Inputs = candidates.to_inputs()
    np.testing.assert_allclose(
        model.forward_candidates(candidates), model.forward(inputs), rtol=1e-5
    )
    plain = build_model("logistic", SPEC.layout, {}).forward(inputs)
    assert not np.allclose(model.forward(inputs), plain)


def test_a_batch_with_an_outlier_gets_calibrated_predictions() -> None:
    layout = replace(SPEC.layout, numbers=("price",))
    model = pipeline_of(build_model("logistic", layout), layout, 0.0, platt_scaling=PlattScaling())
    prices = np.array([[0], [np.inf], [0], [0]], np.float32)
    batch = replace(
        batch_of([WEB] * 4, np.ones(4, np.float32)), dense=prices, spans=(Span("", 0, 4),)
    )
    lookups = LookupBuilder(layout.tables).build(batch)
    rows = {table: np.zeros((len(lookup.fids), 1), np.float32) for table, lookup in lookups.items()}
    offset = np.array([[100, np.log(4), 0, 1, 0]], np.float32)
    step = compute_step(
        model, Inputs(batch, lookups, rows, {"linear": np.float32([0, 1]), SCALING: offset})
    )
    assert step.spoilers.tolist() == [1]
    assert step.probabilities == pytest.approx([0.8] * 4)
    # Only the other three examples count as evidence.
    assert step.dense[SCALING][0, 0] == pytest.approx(3 * 0.8 * 0.2)


def trained_scaling(batches, known=None) -> np.ndarray:
    """Return the state of one segment after some batches, each of logits and labels."""
    scaling = PlattScaling()
    shape = scaling.dense_shape()
    store = DenseStore([DenseSpec(SCALING, shape.shape, shape.optimizer, initial=known)], 1)
    for logits, labels in batches:
        batch, known = batch_of([WEB] * len(logits), np.float32(labels)), store.copy_weights()
        update = {SCALING: scaling.batch_update(batch, np.float32(logits), known[SCALING])}
        store.check(update)
        store.apply(update)
    return store.copy_weights()[SCALING]


@pytest.mark.parametrize("logit", [-1e6, -95, -30, 30, 95, 1e6])
def test_confidently_wrong_logits_are_corrected_within_bounds(logit: float) -> None:
    [state] = trained_scaling([([logit] * 8, [logit < 0] * 8)] * 40)
    assert -np.sign(logit) * state[1] > 10  # the offset
    assert np.abs(state[[1, 2, 4]]).max() <= 12.001  # also the mean and the slope


def test_a_calibration_that_loses_to_its_input_is_halved() -> None:
    random = np.random.default_rng(3)
    logits = random.normal(-3, 1, 256)
    known = np.float32([[500, 2, -3, 1, 1]])
    [state] = trained_scaling([(logits, random.logistic(size=256) < logits)], known)
    assert state[[1, 4]] == pytest.approx([1, 0.5], rel=0.1)
