"""A model that is no better than a constant gets the cause that its data was built to have."""

import numpy as np
import pyarrow as pa
import pytest

from trilith import Model

pytestmark = pytest.mark.system

ROWS = 6_000
RNG = np.random.default_rng(0)
GROUPS = RNG.integers(20, size=ROWS)
CHANCE = RNG.random(ROWS)
AT = np.arange(ROWS)
PREDICTABLE = np.where(GROUPS % 2, 0.7, 0.3) > CHANCE
NOISE = RNG.normal(size=ROWS)


def fit(labels, groups=GROUPS, **settings):
    size = len(labels)
    table = pa.table({"group": groups[:size], "ts": 1_700_000_000 + 60 * AT[:size], "y": labels})
    model = Model("fm", features={"group": "categorical"}, label="y", time="ts", **settings)
    return model.fit(table)


LARGE_STEPS = {
    "tables": {"default": {"optimizer": {"kind": "sgd", "learning_rate": 5.0}}},
    "train": {"floor": False},
}


@pytest.mark.parametrize(
    ("labels", "settings", "cause"),
    [
        (CHANCE[:200] < 0.5, {}, "200 examples are too few"),
        (CHANCE < 0.005, {}, "too few positives"),
        (CHANCE > 0.005, {}, "too few negatives"),
        (CHANCE < 0.5, {}, "the features carry little signal"),
        (PREDICTABLE, {"groups": AT}, "most IDs hardly recur"),
        (np.where(AT < ROWS / 2, 0.1, 0.6) > CHANCE, {}, "the mean label changes along the stream"),
        (1 / CHANCE, {"loss": "squared"}, "a few extreme labels"),
        (PREDICTABLE, LARGE_STEPS, "the learning rate is too high"),
        # Large steps also shift the mean prediction.
        (np.where(GROUPS % 2, 0.1, 0.02) > CHANCE, LARGE_STEPS, "the learning rate is too high"),
        (GROUPS % 2 + NOISE, LARGE_STEPS | {"loss": "squared"}, "the learning rate is too high"),
        # The first prediction is far from these labels.
        (1_000 + NOISE, {"loss": "squared"}, "the features carry little signal"),
    ],
)
def test_the_cause_of_a_missing_gain_is_named(labels, settings, cause):
    model = fit(labels, **settings)
    assert not model.metrics["verdict_good"]
    assert cause in model.metrics["likely_cause"]
    assert repr(model).count("Likely cause") == 1


@pytest.mark.parametrize("mean", [1e-6, -1e-6])
def test_the_ratio_to_a_mean_label_near_zero_is_no_cause(mean):
    model = fit(NOISE - NOISE.mean() + mean, loss="squared")
    assert "the features carry little signal" in model.metrics["likely_cause"]


EARLY_SIGNAL = np.where(AT < 0.45 * ROWS, np.where(GROUPS % 2, 1, -1), 0)


@pytest.mark.parametrize(
    ("labels", "settings"),
    [
        (0.5 + 0.45 * EARLY_SIGNAL > CHANCE, {}),
        (5 * EARLY_SIGNAL + 0.3 * NOISE, {"loss": "squared"}),
        (5 * EARLY_SIGNAL + 0.01 * NOISE, {"loss": "squared"}),
    ],
)
def test_a_signal_that_has_faded_is_blamed_on_a_change_of_the_data(labels, settings):
    model = fit(labels, **settings)
    assert "predicted the earlier labels, but not the latest" in model.metrics["likely_cause"]


def test_a_late_win_by_chance_does_not_hide_the_cause():
    models = [fit(np.random.default_rng(seed).random(ROWS) < 0.2) for seed in range(40)]
    late_winners = [m for m in models if "better over the latest half" in m.metrics["verdict"]]
    assert late_winners
    for model in late_winners:
        assert "the features carry little signal" in model.metrics["likely_cause"]


def test_a_clear_late_win_has_no_cause():
    model = fit(1_000 + GROUPS % 2 + NOISE, loss="squared")
    assert "better over the latest half" in model.metrics["verdict"]
    assert model.metrics["likely_cause"] is None


def test_each_label_gets_its_own_cause():
    labels = {"good": PREDICTABLE, "rare": CHANCE < 0.005, "noise": NOISE}
    entries = ["good", "rare", {"column": "noise", "loss": "squared"}]
    model = Model("deepfm", features={"group": "categorical"}, label=entries, time="ts")
    model.fit(pa.table({"group": GROUPS, "ts": 1_700_000_000 + 60 * AT, **labels}))

    good, rare, noise = (label["likely_cause"] for label in model.metrics["labels"].values())
    assert good is model.metrics["likely_cause"] is None
    assert "too few positives" in rare
    assert "the features carry little signal" in noise


def test_a_good_model_has_no_cause():
    model = fit(PREDICTABLE)
    assert model.metrics["likely_cause"] is None
    assert "Likely cause" not in repr(model)
