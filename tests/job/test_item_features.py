"""A feature that describes the recommended item without `attribute_of` is reported before training."""

import warnings

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import trilith
from tests.e2e.jobs import write_job
from trilith.job import load_job
from trilith.job.data_notes.item_features import _differs
from trilith.job.planner import resolve_plan

pytestmark = pytest.mark.system

ROWS = 2_000
RECOMMEND = {"recommend": {"item": "item"}}


def reported(folder, features, *, order="random", serve=RECOMMEND):
    """Return the warnings about attributes for a log with all kinds of columns."""
    rng = np.random.default_rng(5)
    row = np.arange(ROWS)
    item = rng.integers(60, size=ROWS)
    if order == "sorted":
        item.sort()
    elif order == "news":  # each item appears on only one day
        item = row // 200 * 6 + item % 6
    user = rng.integers(50, size=ROWS)
    columns = {
        "item": item,
        "user": user,
        "country": user % 4,
        "day": row // 200,
        "site": ["shop"] * ROWS,
        "rare": np.where(rng.random(ROWS) < 0.03, "yes", None),
        "brand": [f"b{number % 7}" for number in item],
        "price": np.where(item % 9, item + 0.5 * (row > ROWS // 2), np.nan),
        "tags": [[f"t{number % 3}", "all"] for number in item],
        "click": rng.random(ROWS) < 0.3,
        "ts": 1_700_000_000 + row,
    }
    pq.write_table(pa.table(columns), folder / "log.parquet")
    job = write_job(
        folder,
        source={"format": "parquet", "path": "log.parquet"},
        event_time={"column": "ts", "unit": "s"},
        label={"column": "click"},
        features=[{"kind": "categorical", **keys} for keys in ({"name": "item"}, *features)],
        serve=serve,
    )
    plan = resolve_plan(load_job(job))
    return [note for note in plan.data_notes(plan.source) if "attribute_of" in note]


@pytest.mark.parametrize(
    ("feature", "advice"),
    [
        ({"name": "brand"}, "set attribute_of: item on the feature brand"),
        ({"name": "price", "kind": "numeric"}, "set attribute_of: item on the feature price"),
        ({"name": "tags", "kind": "multi_valued"}, "set attribute_of: item on the feature tags"),
        ({"name": "price", "kind": "bucketised", "boundaries": [9]}, "kind: numeric"),
    ],
)
@pytest.mark.parametrize("order", ["random", "sorted", "news"])
def test_an_undeclared_attribute_is_reported_once(tmp_path, feature, advice, order):
    [warning] = reported(tmp_path, [{"name": "user"}, feature], order=order)
    assert warning.startswith(f"{feature['name']} depends on item")
    assert advice in warning


@pytest.mark.parametrize("order", ["random", "news"])
def test_context_and_declared_attributes_are_not_reported(tmp_path, order):
    context = [{"name": name} for name in ("user", "country", "day", "site", "rare")]
    declared = {"name": "brand", "attribute_of": "item"}
    assert reported(tmp_path, [*context, declared], order=order) == []


def test_a_job_that_does_not_recommend_needs_no_attributes(tmp_path):
    assert reported(tmp_path, [{"name": "brand"}], serve={}) == []


def test_a_user_feature_is_not_reported_if_each_item_has_one_kind_of_user():
    rng = np.random.default_rng(5)
    user = rng.integers(50, size=ROWS)
    item = 4 * rng.integers(15, size=ROWS) + user % 4
    log = {"user": user, "item": item, "country": user % 4, "click": rng.random(ROWS) < 0.3}
    features = [{"name": name, "kind": "categorical"} for name in ("user", "item", "country")]
    model = trilith.Model("logistic", label="click", features=features, serve=RECOMMEND)
    with warnings.catch_warnings(record=True, action="always") as caught:
        model.fit(log)
    assert not [warning for warning in caught if "attribute_of" in str(warning.message)]


def test_a_model_warns_about_an_undeclared_attribute():
    item = np.random.default_rng(5).integers(20, size=400)
    log = {"item": item, "brand": [f"b{n % 7}" for n in item], "click": np.arange(400) % 3 == 0}
    model = trilith.Model("logistic", label="click", features=["item", "brand"], serve=RECOMMEND)
    with pytest.warns(trilith.DataWarning, match="set attribute_of: item on the feature brand"):
        model.fit(log)


def test_vectors_are_compared_by_their_elements():
    assert not _differs([1.0, float("nan")], [1.0, float("nan")])
    assert _differs([float("nan"), 1.0], [float("nan"), 2.0])
    assert _differs([1.0], [1.0, 2.0])
    assert _differs([1.0], None)
