"""The default regression learns curves, ignores the label's unit, and survives any single label."""

import logging
import pickle

import numpy as np
import pytest

import trilith
from trilith.worker.learner_factory import LearnerFactory

pytestmark = pytest.mark.system

LOSSES = ["squared", "poisson", "weighted_logistic"]
KINDS = [None, "logistic", "fm", "deepfm", "dcn"]
# The kinds that Model infers for trips(). Tests that fit many models pass them, because inferring them is slow.
TRIP_FEATURES = {"km": "numeric", "zone": "categorical"}


def trips(rows, seed=0):
    """Return trips whose duration is linear in the distance, and the noise-free durations."""
    random = np.random.default_rng(seed)
    km, zone = random.uniform(1, 20, rows), random.integers(0, 5, rows)
    truth = 600 + 120 * km + 300 * zone
    return {
        "km": km,
        "zone": np.array([*"abcde"])[zone],
        "y": truth + random.normal(0, 100, rows),
    }, truth


def trip_model(kind, loss):
    return trilith.Model(kind, label="y", loss=loss, features=TRIP_FEATURES)


def nonlinear_table(rows, seed=0):
    """Return a table with a peak in one number and a product of two, and the noise-free labels."""
    random = np.random.default_rng(seed)
    a, b, c = random.uniform(-1, 1, (3, rows))
    truth = 10 - 4 * a**2 + 4 * b * c
    return {"a": a, "b": b, "c": c, "y": truth + random.normal(0, 0.3, rows)}, truth


def records(table):
    return [
        dict(zip(table, row, strict=True))
        for row in zip(*map(np.ndarray.tolist, table.values()), strict=True)
    ]


def r_squared(truth, found):
    return 1 - np.mean((truth - found) ** 2) / np.var(truth)


@pytest.mark.parametrize("loss", LOSSES)
def test_default_regression_learns_a_peak_and_a_product(loss):
    test, truth = nonlinear_table(1_000, 1)
    model = trilith.Model(label="y", loss=loss).fit(nonlinear_table(5_000)[0])
    assert r_squared(truth, model.predict(test)) > 0.93


@pytest.mark.parametrize("keys", [{"shards": 2}, {"grain": "batch"}])
def test_default_regression_fits_nonlinear_data_in_every_training_mode(keys):
    test, truth = nonlinear_table(1_000, 1)
    model = trilith.Model(label="y", loss="squared", **keys).fit(nonlinear_table(8_000)[0])
    assert r_squared(truth, model.predict(test)) > 0.9


@pytest.mark.parametrize("passes", [1, 5])
def test_feature_pair_counts_barely_hurt_on_a_small_linear_table(passes):
    random = np.random.default_rng(3)
    numbers = random.normal(size=(1_200, 10))
    truth = numbers @ random.uniform(0, 1, 10)
    columns = {f"x{at}": column for at, column in enumerate(numbers.T)}
    table = {name: column[:200] for name, column in columns.items()}
    table["y"] = truth[:200] + random.normal(0, 0.4, 200)
    model = trilith.Model(label="y", loss="squared", passes=passes).fit(table)
    assert r_squared(truth[200:], model.predict(columns)[200:]) > 0.97


def test_regression_with_delayed_labels_is_invariant_to_a_label_shift():
    table, (test, truth) = nonlinear_table(6_000)[0], nonlinear_table(1_000, 1)
    table["t"] = 1_700_000_000 + np.arange(6_000)
    label = {"column": "y", "loss": "squared", "delay": "10m"}
    found = [
        trilith.Model(label=label, time="t").fit(table | {"y": table["y"] + offset}).predict(test)
        - offset
        for offset in (-10, 100)
    ]
    assert r_squared(truth, found[0]) > 0.9
    assert np.abs(found[0] - found[1]).mean() < 0.02 * truth.std()


def test_warm_start_keeps_the_nonlinear_fit_of_the_earlier_model(tmp_path):
    test, truth = nonlinear_table(500, 1)
    trilith.Model(label="y", loss="squared").fit(nonlinear_table(3_000)[0]).save(tmp_path / "model")
    model = trilith.Model(label="y", loss="squared", init_from={"store": tmp_path / "model/store"})
    assert r_squared(truth, model.fit(nonlinear_table(20, 2)[0]).predict(test)) > 0.93


def test_saved_regression_predicts_and_resumes_training_identically(tmp_path):
    table, test = nonlinear_table(3_000)[0], nonlinear_table(200, 1)[0]
    model = trilith.Model(label="y", loss="squared").fit(table)
    model.save(tmp_path / "model")
    copies = trilith.load(tmp_path / "model"), pickle.loads(pickle.dumps(model))  # noqa: S301
    model.partial_fit(test)
    for copy in copies:
        np.testing.assert_allclose(
            copy.partial_fit(test).predict(test), model.predict(test), rtol=1e-5
        )


@pytest.mark.parametrize("kind", KINDS)
def test_label_scale_and_shift_change_predictions_by_under_2_percent(
    kind,
):
    random, table, test = np.random.default_rng(7), trips(2_500)[0], trips(200, 1)[0]
    plain = trip_model(kind, "squared").fit(table).predict(test)
    for size in (1e-9, -1, 1e9):
        scale = size * random.uniform(1, 10)
        shift = scale * random.uniform(-1e5, 1e5)
        changed = table | {"y": scale * table["y"] + shift}
        found = trip_model(kind, "squared").fit(changed).predict(test)
        assert np.abs((found - shift) / scale - plain).mean() < 0.02 * plain.std()


@pytest.mark.parametrize("kind", [None, "deepfm"])
def test_rescaling_a_poisson_label_changes_predictions_by_under_3_percent(kind):
    table, test = trips(2_500)[0], trips(200, 1)[0]
    plain, *others = (
        trip_model(kind, "poisson").fit(table | {"y": scale * table["y"]}).predict(test) / scale
        for scale in (1, 1e-3, 1e7)
    )
    for found in others:
        assert np.abs(found / plain - 1).mean() < 0.03


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "loss", "outlier"),
    [(kind, "squared", 1e8) for kind in KINDS]
    + [(None, "squared", -1e14), (None, "poisson", 1e8), ("dcn", "weighted_logistic", 1e8)],
)
def test_one_outlier_has_little_effect_at_any_position(kind, loss, outlier):
    table, (test, truth) = trips(2_500)[0], trips(300, 1)

    def fitted(labels):
        model = trip_model(kind, loss).fit(table | {"y": labels}, shuffle=False)
        return r_squared(truth, model.predict(test))

    clean = fitted(table["y"])
    for row in (0, 1_200, 2_499):
        assert fitted(np.where(np.arange(2_500) == row, outlier, table["y"])) > clean - 0.03


@pytest.mark.parametrize("kind", ["deepfm", "dcn"])
def test_wrong_label_in_a_short_last_batch_changes_little(kind):
    table, (test, truth) = trips(39 * 64 + 2)[0], trips(300, 1)
    table["y"][-1] = table["y"].max() if table["y"][-1] < 2_400 else table["y"].min()
    model = trilith.Model(kind, label="y", loss="squared").fit(table, shuffle=False)
    assert r_squared(truth, model.predict(test)) > 0.97


@pytest.mark.parametrize("row", [0, 1, 3, 590])
@pytest.mark.parametrize("keys", [{}, {"shards": 2}])
def test_one_outlier_among_single_records_changes_little(row, keys):
    table, (test, truth) = trips(600)[0], trips(300, 1)
    table["y"][row] = 1e9
    model = trilith.Model(
        label="y", loss="squared", features={"km": "numeric", "zone": "categorical"}, **keys
    )
    for record in records(table)[:8]:
        model.learn_one(record)
    model.partial_fit({name: column[8:] for name, column in table.items()})
    assert r_squared(truth, model.predict(test)) > 0.9


def test_outlier_in_one_label_does_not_harm_a_multi_task_model():
    table, (test, truth) = trips(4_000)[0], trips(300, 1)
    table["far"] = (table["km"] > 10).astype(int)
    table["y"][[5, 3_990]] = np.nan, 1e9
    model = trilith.Model("deepfm", label=[{"column": "y", "loss": "squared"}, "far"])
    assert r_squared(truth, model.fit(table, shuffle=False).predict(test)[:, 0]) > 0.9


def test_outlier_is_reported_and_a_long_tail_is_not(caplog):
    table = trips(3_000)[0]
    tail = np.random.default_rng(1).lognormal(0, 1.5, 3_000)
    with caplog.at_level(logging.WARNING):
        trilith.Model(label="y", loss="squared").fit(table | {"y": tail})
        assert "far outside" not in caplog.text
        table["y"][7] = 3e8
        trilith.Model(label="y", loss="squared").fit(table)
    assert caplog.text.count("the label 3e+08 is far outside all others") == 1


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["squared", "poisson"])
def test_single_records_train_the_same_regression_as_batches_of_one(loss):
    table, test = nonlinear_table(100)[0], nonlinear_table(50, 1)[0]
    table["y"][[40, 80]] = 1e6, 60
    fast, general = (
        trilith.Model(label="y", loss=loss).fit(nonlinear_table(200, 2)[0]) for _ in range(2)
    )
    for record in records(table):
        fast.learn_one(record)
        general.partial_fit([record])
    np.testing.assert_allclose(fast.predict(test), general.predict(test), rtol=1e-3)
    np.testing.assert_allclose(fast.predict_one(records(test)[0]), fast.predict(test)[0], rtol=1e-5)


def test_default_model_learns_a_feature_interaction_from_300_rows():
    def offers(rows, seed):
        random = np.random.default_rng(seed)
        item, shelf = random.integers(0, 4, (2, rows))
        rate = np.where(item == shelf, 0.75, 0.15)
        return {"item": item, "shelf": shelf, "label": random.random(rows) < rate}, rate

    test, rate = offers(1_000, 9)
    found = np.array([trilith.Model().fit(offers(300, seed)[0]).predict(test) for seed in range(4)])
    # The best possible log loss is 0.46, and a constant has 0.61.
    assert -np.mean(rate * np.log(found) + (1 - rate) * np.log(1 - found)) < 0.52


def test_feature_pair_counts_do_not_slow_linear_learning_on_a_small_table():
    table, (test, truth) = trips(50)[0], trips(50, 1)
    default, plain = (
        r_squared(truth, trilith.Model(kind, label="y", loss="squared").fit(table).predict(test))
        for kind in (None, "fm")
    )
    assert default >= plain * (1 - 1e-4)


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("outlier", [0, 1e9])
def test_mean_prediction_is_preserved_for_rare_purchases(loss, outlier):
    table = trips(20_000)[0]
    table["y"] *= np.random.default_rng(11).random(20_000) < 0.002
    mean, table["y"][300] = table["y"].mean(), outlier
    model = trip_model(None, loss).fit(table, shuffle=False)
    assert model.predict(trips(300, 1)[0]).mean() == pytest.approx(mean, rel=0.4)


def test_label_outlier_does_no_harm_over_several_passes():
    table, (test, truth) = trips(400)[0], trips(300, 1)
    table["y"][7] = 1e9
    model = trilith.Model(label="y", loss="squared", passes=10).fit(table)
    assert r_squared(truth, model.predict(test)) > 0.95


def test_held_out_outlier_does_not_decide_early_stopping(monkeypatch):
    table, losses, loss_of = trips(1_000)[0], [], LearnerFactory.compute_loss
    monkeypatch.setattr(
        LearnerFactory, "compute_loss", lambda *given: losses.append(loss_of(*given)) or losses[-1]
    )
    table["y"][-5] = 1e9
    trilith.Model(label="y", loss="squared", passes=3).fit(table, shuffle=False)
    assert 0 < max(losses) < 1e8


def test_two_leading_outliers_in_single_records_have_little_effect():
    table, (test, truth) = trips(500)[0], trips(300, 1)
    table["y"][:2] = 1e9
    features = {"km": "numeric", "zone": "categorical"}
    model = trilith.Model(label="y", loss="squared", features=features)
    for record in records(table):
        model.learn_one(record)
    assert r_squared(truth, model.predict(test)) > 0.9
