"""The other weights of a built-in model take over the mean effect of a removed feature."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

import trilith
from tests.job.changes.versions import Version
from trilith import IncompatibleModelError

pytestmark = pytest.mark.system

FEATURES = ("item", "user", "constant", "device")


def make_log(size, seed):
    """Return records in which the item decides the click, so that the constants become large biases."""
    rng = np.random.default_rng(seed)
    item, user = rng.integers(0, 12, (2, size))
    click = (rng.random(size) < np.where(item < 3, 0.995, 0.005)).astype(int)
    ones = np.ones(size, int)
    return pa.table({"item": item, "user": user, "constant": ones, "device": ones, "click": click})


RECORDS = make_log(6_000, seed=0)
QUERIES = make_log(200, seed=1)


def train(version, folder, after=None, **options):
    """Train a new job on RECORDS, or resume the store of `after` without new records."""
    job = version.write(folder, after=after, log=RECORDS)
    trilith.Job(job).train(**options)
    return job


def predict(job):
    return trilith.load(job).predict(QUERIES)


def version_of(kind, **keys):
    model = {"kind": kind} if kind == "logistic" else {"kind": kind, "dim": 4}
    return Version(model, FEATURES, ("click",), keys=keys)


@pytest.mark.parametrize(("kind", "shards"), [("logistic", 1), ("fm", 2), ("deepfm", 1)])
def test_removing_constants_keeps_the_predictions(tmp_path, kind, shards) -> None:
    version = version_of(kind, train={"batch_size": 100, "shards": shards})
    trained = train(version, tmp_path / "trained")
    expected = predict(trained)

    reduced = version.without("constant").without("device")
    with pytest.raises(IncompatibleModelError, match="raises the log loss"):
        predict(reduced.write(tmp_path / "read", after=trained, log=RECORDS))

    changed = train(reduced, tmp_path / "changed", trained)
    np.testing.assert_allclose(predict(changed), expected, rtol=1e-4)

    restarted = train(reduced, tmp_path / "restarted", changed)
    np.testing.assert_allclose(predict(restarted), expected, rtol=1e-4)


def test_a_feature_that_is_added_back_does_not_count_twice(tmp_path) -> None:
    version = version_of("fm")
    trained = train(version, tmp_path / "trained")
    changed = train(version.without("constant").without("device"), tmp_path / "changed", trained)

    restored = train(version, tmp_path / "restored", changed)
    np.testing.assert_allclose(predict(restored), predict(trained), rtol=1e-4)


def test_features_that_were_removed_in_turn_can_be_added_back(tmp_path) -> None:
    version = version_of("fm")
    trained = train(version, tmp_path / "trained")
    first = train(version.without("user"), tmp_path / "first", trained)
    second = train(replace(version, features=("item",)), tmp_path / "second", first)

    restored = train(version, tmp_path / "restored", second)
    np.testing.assert_allclose(predict(restored), predict(trained), rtol=1e-4)


def test_a_feature_with_information_still_needs_consent(tmp_path) -> None:
    version = version_of("fm")
    trained = train(version, tmp_path / "trained")
    with pytest.raises(IncompatibleModelError, match="--accept-change"):
        train(version.without("item"), tmp_path / "changed", trained)


def test_a_feature_is_not_replaced_by_its_latest_value(tmp_path) -> None:
    """All recent examples are from the last day, so they cannot show that the day matters."""
    rng = np.random.default_rng(0)
    day = np.repeat([0, 1, 2], [500, 500, 5_000])
    click = (rng.random(len(day)) < np.where(day == 2, 0.9, 0.1)).astype(int)
    log = RECORDS.drop_columns("click").append_column("click", [click]).append_column("day", [day])
    log = log.append_column("time", [1_700_000_000 + 86_400 * day])

    version = version_of("logistic", event_time={"column": "time", "unit": "s"})
    version = replace(version, features=("item", "day"))
    trained = version.write(tmp_path / "trained", log=log)
    trilith.Job(trained).train()

    changed = version.without("day").write(tmp_path / "changed", after=trained, log=log)
    with pytest.raises(IncompatibleModelError, match="--accept-change"):
        trilith.Job(changed).train()


def test_weights_that_ftrl_would_recompute_are_not_shifted(tmp_path) -> None:
    version = version_of(
        "logistic", tables={"default": {"optimizer": {"kind": "ftrl", "alpha": 1}}}
    )
    trained = train(version, tmp_path / "trained")
    reduced = replace(version, features=("item", "user"))
    with pytest.raises(IncompatibleModelError, match="--accept-change"):
        train(reduced, tmp_path / "changed", trained)
