"""A stacked regression keeps what it has learned if features are added, removed or renamed."""

import shutil

import numpy as np
import pytest

from tests.e2e.shop import (
    FIRST_S,
    ITEM,
    PRICE,
    USER,
    open_job_store,
    query,
    records,
    shop_job,
    train,
)
from trilith.base.clock import SystemClock
from trilith.ps.store.reading.checkpoint_reader import CheckpointReader

pytestmark = pytest.mark.system

DEVICE = {"name": "device", "kind": "categorical"}
AGE = {"name": "age", "kind": "numeric"}
FEATURES = [USER, ITEM, PRICE]
# A stacked regression gets its first stumps after 2,048 examples.
TRAINED = 2_400


def make_records(count):
    """Return clicks that depend only on two interactions, which a linear model cannot learn."""
    random = np.random.default_rng(0)
    log = []
    for at in range(count):
        user, item, device, price, age = random.integers(6, size=5).tolist()
        logit = 2 * (-1) ** (user + item) + 1.5 * (-1) ** (device + item)
        values = {"user": user, "item": item, "device": device, "price": price, "age": age}
        log.append({**values, "ts": FIRST_S + at, "click": int(random.logistic() < logit)})
    return log


RECORDS = make_records(5_500)
HELD_OUT = RECORDS[5_000:]


def write(folder, features, *, count=TRAINED, shards=1, **keys):
    folder.mkdir(exist_ok=True)
    settings = {
        "features": features,
        "model": {"kind": "logistic"},
        "pairs": "auto",
        "train": {"batch_size": 100, "shards": shards},
    }
    return shop_job(folder, RECORDS[:count], **settings | keys)


def predict(job):
    predictor = open_job_store(job).predictor(SystemClock())
    return predictor.predict(query(predictor, {}, HELD_OUT)).probabilities


def trained(folder, features, **keys):
    train(job := write(folder, features, **keys))
    return predict(job)


def error(predictions):
    """Return the mean squared error, which is 0.25 without the regression."""
    return np.square(predictions - [record["click"] for record in HELD_OUT]).mean()


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [{}, {"statistics": "auto", "shards": 2}, {"label": {"column": "click", "loss": "squared"}}],
    ids=["pairs", "statistics on shards", "numeric"],
)
def test_added_features_keep_the_predictions_and_are_then_learned(tmp_path, keys):
    before = trained(tmp_path, FEATURES, **keys)
    assert error(before) < 0.2

    more = [DEVICE, AGE, *FEATURES]
    assert predict(write(tmp_path, more, **keys)) == pytest.approx(before, abs=1e-4)
    assert trained(tmp_path, more, **keys | {"shards": 3}) == pytest.approx(before, abs=1e-4)
    assert error(trained(tmp_path, more, count=5_000, **keys)) < 0.9 * error(before)


def test_a_useless_feature_is_removed_without_consent(tmp_path):
    before = trained(tmp_path, FEATURES, shards=2)

    loaded = predict(write(tmp_path, [USER, ITEM], shards=2))
    assert error(loaded) < 1.01 * error(before)
    assert trained(tmp_path, [USER, ITEM], shards=2) == pytest.approx(loaded, abs=1e-4)


def test_training_continues_as_if_a_feature_had_not_been_renamed(tmp_path):
    features = [{**USER, "slot": 7}, ITEM]
    trained(tmp_path / "same", features, statistics={"of": ["user"]})
    shutil.copytree(tmp_path / "same", tmp_path / "renamed")

    keys = {"statistics": {"of": ["user"]}, "count": 3_200}
    expected = trained(tmp_path / "same", features, **keys)

    keys["statistics"] = {"of": ["visitor"]}
    features[0] |= {"name": "visitor", "column": "user"}
    assert trained(tmp_path / "renamed", features, **keys) == pytest.approx(expected, abs=1e-3)


@pytest.mark.parametrize("resume", [False, True])
def test_a_warm_start_keeps_the_regression_and_its_pair_counts(tmp_path, resume):
    noise = {"name": "price", "kind": "categorical"}
    before = trained(tmp_path / "old", [USER, ITEM, noise])

    source = {"store": str(tmp_path / "old" / "store"), "resume": resume}
    keys = {"init_from": source, "count": TRAINED if resume else 1}
    for name, features in {"more": [USER, ITEM, noise, DEVICE], "fewer": [USER, ITEM]}.items():
        assert error(trained(tmp_path / name, features, **keys)) < 1.02 * error(before)


def test_a_feed_with_another_attribute_keeps_its_click_regression(tmp_path):
    log = [
        {**record, "request_id": f"r{at}", "position": 0}
        for at, record in enumerate(records(600, items=20))
    ]

    def click_weights(features):
        feed = {"user": "user", "item": "item", "count_reloads": True}
        train(job := shop_job(tmp_path, log, features=features, candidates=feed))
        stored = open_job_store(job)
        return CheckpointReader(stored.location, stored.manifest).dense()["clicks"].weights[:, 0]

    before = click_weights([USER, ITEM])
    after = click_weights([USER, ITEM, {**PRICE, "attribute_of": "item"}])
    assert before.any()
    assert len(after) > len(before)
    assert sorted(after[after != 0]) == sorted(before[before != 0])


@pytest.mark.slow
@pytest.mark.parametrize(
    "slates",
    ["off", {"column": "user", "items": ["item"]}, {"column": "user"}],
    ids=["no slates", "listed items", "inferred items"],
)
def test_a_renamed_feature_keeps_its_automatic_statistics(tmp_path, slates):
    keys = {"statistics": "auto", "slates": slates}
    features = [{**USER, "slot": 7}, ITEM]
    trained(tmp_path / "same", features, **keys)
    shutil.copytree(tmp_path / "same", tmp_path / "renamed")
    expected = trained(tmp_path / "same", features, count=3_200, **keys)

    features[0] |= {"name": "visitor", "column": "user"}
    renamed = trained(tmp_path / "renamed", features, count=3_200, **keys)
    assert renamed == pytest.approx(expected, abs=1e-3)
