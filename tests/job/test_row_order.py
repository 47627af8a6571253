"""Slates without an ID, and logs whose order is no sequence."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import csv

import trilith
from tests.e2e.jobs import job_text
from tests.random_logs import SHOWN, random_pages, random_plays
from trilith.job import parse_job
from trilith.job.planner import resolve_plan
from trilith.job.recipe.row_order.sorted_items import are_items_sorted
from trilith.model.features.slates import InferredSlates

pytestmark = pytest.mark.system


def job_keys(folder, log):
    csv.write_csv(pa.table(log), folder / "log.csv")
    return {
        "source": {"format": "csv", "path": str(folder / "log.csv")},
        "event_time": {"column": "time"} if "time" in log else None,
        "label": {"column": "click"},
        "features": [{"name": name, "kind": "categorical"} for name in ("user", "item")],
        "model": {"kind": "fm"},
    }


def test_a_slate_ends_at_a_pause_or_beyond_its_reach():
    keys, times = np.array([1, 2, 1, 1, 2, 2], np.uint64), np.array([0, 0, 5, 11, 5, 5])
    starts = InferredSlates("user", reach=3, gap_us=5).starts(keys, np.arange(6), times)
    assert starts.tolist() == [0, 1, 0, 3, 4, 4]


@pytest.mark.parametrize("times", [np.arange(2_000), np.arange(2_000) // 20, None])
def test_independent_records_form_no_slates(tmp_path, times):
    random = np.random.default_rng(1)
    log = {k: random.permutation(v) for k, v in random_pages(random, "no time", "shared").items()}
    log |= {} if times is None else {"time": 1_780_000_000 + times}
    plan = resolve_plan(parse_job(job_text(**job_keys(tmp_path, log))))
    assert plan.recipe.inferred_slates.value is None


@pytest.mark.parametrize("labels", ["shared", "one click", "independent"])
def test_overlapping_slates_are_inferred_only_if_their_labels_leak(tmp_path, labels):
    random = np.random.default_rng(1)
    log = random_pages(random, "interleaved", labels)
    if labels == "independent":
        random.shuffle(log["click"])
    plan = resolve_plan(parse_job(job_text(**job_keys(tmp_path, log))))
    assert (plan.recipe.inferred_slates.value is None) == (labels == "independent")


@pytest.mark.parametrize("has_slates", [False, True])
def test_duplicates_that_training_drops_form_no_slates(tmp_path, has_slates):
    random = np.random.default_rng(1)
    log = random_pages(random, "seconds", "shared")
    if not has_slates:
        log = {k: v if k == "time" else random.permutation(v) for k, v in log.items()}
    log["event"] = rows = np.arange(len(log["time"]))
    delivered = np.append(rows, rows[::3])[np.argsort(np.append(rows, rows[::3] + 50.5))]
    keys = job_keys(tmp_path, {name: values[delivered] for name, values in log.items()})
    keys["source"]["unique"] = {"column": "event", "within": "1h"}
    slates = resolve_plan(parse_job(job_text(**keys))).recipe.inferred_slates.value
    assert (slates and slates.column) == ("user" if has_slates else None)


@pytest.mark.parametrize(
    ("layout", "within", "column"),
    [
        ("seconds", "2s", "user"),
        ("seconds", "1h", None),
        ("no time", "2s", "user"),
        ("no time", "1h", None),
    ],
)
def test_an_event_id_may_recur_after_the_deduplication_window(tmp_path, layout, within, column):
    """The records of a slate share their event ID, and are three seconds apart."""
    log = random_pages(np.random.default_rng(1), layout, "shared")
    log["event"] = np.arange(len(log["user"])) // SHOWN
    keys = job_keys(tmp_path, log)
    keys["event_time"] = keys["event_time"] or {"records_per_s": 1 / 3}
    keys["source"]["unique"] = {"column": "event", "within": within}
    slates = resolve_plan(parse_job(job_text(**keys))).recipe.inferred_slates.value
    assert (slates and slates.column) == column


@pytest.mark.parametrize("layout", ["no time", "by item"])
def test_a_model_on_a_table_cannot_predict_a_burst(layout):
    log = random_pages(np.random.default_rng(1), layout, "shared")
    model = trilith.Model(label="click", time="time" if "time" in log else None).fit(log)
    assert model.metrics["auc"] < 0.6


@pytest.mark.parametrize("layout", ["seconds", "no time"])
def test_a_resumed_job_keeps_its_slates_whole(tmp_path, layout):
    keys = job_keys(tmp_path, random_pages(np.random.default_rng(1), layout, "shared"))
    keys |= {"job": "bursts", "train": {"batch_size": 32}, "admin": "off", "status_page": "off"}
    if layout == "no time":
        keys["source"]["shuffle"] = True
    else:
        keys["statistics"] = "auto"
        keys["features"].append({"name": "had", "kind": "history", "of": "item", "by": "user"})
    whole = trilith.Job(keys).train()
    keys["store"] = {"url": str(tmp_path / "store")}
    trilith.Job(keys).train(max_examples=902)
    assert whole.auc < 0.6
    assert trilith.Job(keys).train().log_loss == pytest.approx(whole.log_loss, rel=1e-5)


@pytest.mark.parametrize("key", ["descending item", "title", "popularity", "nothing"])
def test_sorted_items_are_recognized_without_their_key(key):
    log = random_plays(np.random.default_rng(1), key)
    assert are_items_sorted(log["user"], log["item"], []) == (key != "nothing")


@pytest.mark.parametrize("shuffle", [True, False])
def test_a_recommender_learns_a_sorted_order_only_on_request(shuffle):
    log = random_plays(np.random.default_rng(1), "title")
    model = trilith.Model("recommender").fit(log, shuffle=shuffle)
    assert bool(model.metrics["verdict_good"]) != shuffle


def test_a_table_that_is_grouped_by_an_id_has_no_slates(tmp_path):
    random = np.random.default_rng(1)
    log = random_pages(random, "no time", "shared")
    log["click"] = random.binomial(1, 0.2 + 0.4 * log["click"])
    plan = resolve_plan(parse_job(job_text(**job_keys(tmp_path, log))))
    assert plan.recipe.inferred_slates.value is None


@pytest.mark.parametrize("layout", ["two negatives per positive", "sorted by label"])
def test_a_sorted_table_that_resembles_slates_has_none(tmp_path, layout):
    random, rows = np.random.default_rng(1), np.arange(3_000)
    clicks = rows >= 1_500 if layout == "sorted by label" else rows % 3 == 0
    users = rows // 30 % 40 if layout == "sorted by label" else rows // 30
    log = {"user": users, "item": random.integers(100, size=3_000), "click": 1 * clicks}
    plan = resolve_plan(parse_job(job_text(**job_keys(tmp_path, log))))
    assert plan.recipe.inferred_slates.value is None


def test_bursts_that_are_sorted_by_label_cannot_be_predicted():
    rows = np.arange(3_000)
    items = np.random.default_rng(1).integers(100, size=len(rows))
    log = {"user": rows // 5, "item": items, "click": 1 * (rows >= 1_500)}
    assert trilith.Model(label="click").fit(log).metrics["auc"] < 0.6


def test_slates_are_found_within_the_larger_groups_of_a_table(tmp_path):
    rows = np.arange(2_400)
    clicks = rows % 4 == np.random.default_rng(1).integers(4, size=600)[rows // 4]
    keys = job_keys(tmp_path, {"user": rows // 48, "page": rows // 4, "click": clicks})
    keys["features"][1]["name"] = "page"
    assert resolve_plan(parse_job(job_text(**keys))).recipe.inferred_slates.value.column == "page"
