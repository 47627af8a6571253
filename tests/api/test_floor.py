"""The floor keeps a model near the running base rate, and changes nothing else."""

import math

import numpy as np
import pyarrow as pa
import pytest

import trilith
from trilith.model.stages.floor import FLOOR
from trilith.ps.optimizers.kernels.floor import PREDICTION, SLOPE, train_floor
from trilith.worker.metrics.heads import metrics_by_label
from trilith.worker.metrics.verdict import judge_vs_base_rate

pytestmark = pytest.mark.system

NAMES = [f"c{at}" for at in range(12)]
FEATURES = [{"name": name, "kind": "categorical"} for name in NAMES]


def table(n=4_000, signal=0.0, rate=0.5):
    rng = np.random.default_rng(0)
    ids = {name: rng.integers(0, 100 if at else 2, n) for at, name in enumerate(NAMES)}
    labels = rng.random(n) < rate + signal * (ids["c0"] - 0.5)
    others = {"slate": np.arange(n) // 4, "w": rng.integers(0, 3, n), "easy": ids["c0"]}
    return pa.table({**ids, **others, "y": labels.astype(int)})


def fitted(data, kind="logistic", label="y", **keys):
    return trilith.Model(kind, label=label, features=FEATURES, **keys).fit(data, shuffle=False)


def metrics_of(model):
    assert model.metrics  # this counts pending single records
    return model._fitted.engine.ledger.metrics


def regret(model):
    count, own, baseline, _ = metrics_of(model).running.losses()
    return count * (own - baseline)


def run(predictions, labels, weights=1, joined=0):
    state = np.array([1, 0.5, 1, 1, 0], np.float32)
    samples = np.array(np.broadcast_arrays(predictions, labels, weights, joined), np.float32)
    train_floor(state, samples)
    return samples[PREDICTION], state


def reference(predictions, labels, weights):
    count, positives, lost, slope, curvature = 1, 0.5, 0, 1, None
    for own, label, weight in zip(predictions, labels, weights, strict=True):
        rate = positives / count
        center = math.log(rate / (1 - rate))
        distance = math.log(own / (1 - own)) - center
        yield (found := 1 / (1 + math.exp(-center - slope * distance)))
        if curvature:
            curvature += weight * found * (1 - found) * distance**2
            slope = np.clip(slope + weight * (label - found) * distance / curvature, 0.01, 1)
            curvature = min(curvature, 500)
        lost += weight * math.log(rate / own if label else (1 - rate) / (1 - own))
        lost = np.clip(lost, math.log(1e-30), math.log(1e6))
        if lost < 0:
            slope, curvature = 1, None
        elif lost > math.log(20) and not curvature:
            slope, curvature = 0.25, 16
        count, positives = count + weight, positives + weight * label


def test_shrinkage_kernel_matches_the_reference_and_acts_only_on_noise():
    rng = np.random.default_rng(0)
    own, weights = rng.uniform(0.1, 0.9, 3_000).astype(np.float32), rng.integers(0, 3, 3_000)
    labels = rng.random(3_000) < np.where(np.arange(3_000) // 1_000 == 1, 0.5, own)
    found, _ = run(own, labels, weights)
    np.testing.assert_allclose(found, [*reference(own, labels, weights)], atol=1e-4)
    assert (found == own)[500:1_000].all()
    assert found[1_800:2_000].std() < own.std() / 4
    assert (found == own)[2_500:].all()


def test_extreme_samples_leave_the_state_finite_and_nan_visible():
    found, state = run([0, 1, np.nan, 0, 1, 0.5], [1, 0, 1, 1, 0, 1], [1, 1e15, 1, 0, 1e15, 1])
    assert np.isfinite(state).all()
    assert state[SLOPE] > 0
    assert np.flatnonzero(np.isnan(found)).tolist() == [2]


@pytest.mark.parametrize(
    ("kind", "train", "keys"),
    [
        ("logistic", {}, {}),
        ("deepfm", {}, {}),
        ("fm", {"grain": "batch"}, {}),
        ("fm", {}, {"weight": {"column": "w"}}),
        ("fm", {}, {"slates": {"column": "slate"}}),
    ],
)
def test_base_rate_shrinkage_bounds_the_loss_on_noise_and_is_reported(kind, train, keys):
    on = fitted(table(), kind, train=train, **keys)
    off = fitted(table(), kind, train={**train, "floor": False}, **keys)
    assert regret(on) < 8 < 20 < regret(off)
    assert "train.floor shrank" in judge_vs_base_rate(metrics_of(on)).text
    assert not judge_vs_base_rate(metrics_of(on)).good
    shrunk, own = on.predict(table(100)), off.predict(table(100))
    assert 0 < shrunk.std() < own.std() / 3
    assert (np.diff(shrunk[np.argsort(own)]) >= 0).all()


def test_predictions_of_a_good_model_are_not_shrunk():
    data = table(signal=0.6)
    on, off = fitted(data), fitted(data, train={"floor": False})
    assert regret(on) == regret(off)
    np.testing.assert_array_equal(on.predict(data), off.predict(data))


def test_batches_shards_and_single_records_give_the_same_predictions():
    data = table(1_500)
    whole, single = fitted(data), fitted(data[:10])
    for row in data[10:].to_pylist():
        single.learn_one(row, row["y"])
    expected = whole.predict(data)
    assert single.predict_one(data[:1].to_pylist()[0]) == pytest.approx(expected[0], abs=1e-6)
    for other in (single, fitted(data, train={"shards": 2, "batch_size": 100})):
        assert metrics_of(other).shrunk == metrics_of(whole).shrunk > 0
        assert regret(other) == pytest.approx(regret(whole))
        np.testing.assert_array_equal(other.predict(data), expected)


def test_shrinkage_targets_the_base_rate_before_negative_sampling():
    found = fitted(table(10_000, rate=0.2), negatives={"keep": 0.25}).predict(table(500))
    assert found.mean() == pytest.approx(0.2, abs=0.015)
    assert found.std() < 0.02


def test_each_label_is_shrunk_to_its_base_rate_independently():
    by_label = metrics_by_label(metrics_of(fitted(table(), "deepfm", ["easy", "y"])))
    assert by_label["easy"].shrunk == 0 < by_label["y"].shrunk


def test_guard_sees_predictions_before_base_rate_shrinkage():
    def seen(floor):
        model, found = fitted(table(100), train={"floor": floor}), []

        class Observer:
            reset = record_rejected = staticmethod(lambda *_: None)
            observe = staticmethod(lambda _, predictions, *__: found.extend(predictions))

        model._fitted.engine.ledger._observer = Observer()
        model.partial_fit(table())
        assert bool(metrics_of(model).shrunk) == floor
        return found

    assert seen(True) == seen(False) != []


def test_diagnosis_reports_a_model_that_relies_on_base_rate_shrinkage():
    assert "train.floor" in fitted(table(50_000))._fitted.engine.progress().underperformance.text


@pytest.mark.parametrize(
    "keys",
    [{"dense": {"optimizer": {"kind": "sgd"}}}, {"label": {"column": "y", "loss": "squared"}}],
)
def test_base_rate_shrinkage_is_reported_as_off_if_it_does_not_apply(keys):
    engine = fitted(table(100), **keys)._fitted.engine
    assert engine.progress().recipe["floor"]["summary"] == "off"
    assert FLOOR not in engine.shards[0].pull_dense()
