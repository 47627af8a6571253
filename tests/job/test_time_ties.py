"""The order of records with equal times is not taken for time, in training or in the verdict."""

import json
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

import trilith
from tests.job.test_shuffle import is_shuffled, plan_of, read, table, write
from trilith.job.model_spec import TrainedModel
from trilith.ps.store.description import describe_model

TIMED = {"event_time": {"column": "day"}}


def dated(rows, days, *order):
    """Return a table in which the day follows from x, sorted by the columns `order`."""
    columns = table(rows)
    dates = (20_000 + columns["x"].to_numpy() % days).astype("M8[D]").astype("M8[ms]")
    return columns.append_column("day", [dates]).sort_by([(name, "ascending") for name in order])


@pytest.mark.parametrize(
    ("days", "order", "source"),
    [
        (1, ["y"], {"format": "csv"}),
        (4, ["day", "y"], {"format": "parquet"}),
        (4, ["city"], {"format": "csv", "order_by": "day"}),
    ],
)
def test_grouped_ties_are_shuffled_in_time_order_and_resume(tmp_path, days, order, source):
    write(tmp_path / "data" / f"a.{source['format']}", rows := dated(20_000, days, *order))
    whole, _ = read(plan_of(tmp_path, source, **TIMED))
    assert sorted(whole) == list(range(20_000))
    assert (np.diff(np.array(whole) % days) >= 0).all()
    places = np.argsort(rows["x"].to_numpy())[whole]
    assert np.mean(np.diff(places) > 0) == pytest.approx(0.5, abs=0.02)
    first, at = read(plan_of(tmp_path, source, **TIMED), most=9_000)
    assert first + read(plan_of(tmp_path, source | {"shuffle": False}, at, **TIMED), at)[0] == whole


@pytest.mark.parametrize(("days", "order"), [(4, ["day"]), (4, ["day", "x"]), (40, ["day", "y"])])
def test_ungrouped_or_small_ties_are_shuffled_only_on_request(tmp_path, days, order):
    write(tmp_path / "data" / "a.csv", dated(2_000, days, *order))
    assert not is_shuffled(plan_of(tmp_path, **TIMED))
    assert is_shuffled(plan_of(tmp_path, {"shuffle": True}, **TIMED))


def test_seconds_of_a_busy_log_keep_their_order(tmp_path):
    seconds = 1_700_000_000 + np.arange(2_000) // 500
    write(tmp_path / "data" / "a.csv", table(2_000, "city").append_column("day", [seconds]))
    assert not is_shuffled(plan_of(tmp_path, **TIMED))


def test_distinct_ids_in_a_partly_tied_log_are_no_groups(tmp_path):
    seconds = 1_700_000_000 + 600 * np.arange(2_000).clip(1_200)
    rows = table(2_000).set_column(1, "city", [np.arange(2_000)]).append_column("day", [seconds])
    write(tmp_path / "data" / "a.csv", rows)
    assert not is_shuffled(plan_of(tmp_path, **TIMED))


def test_hours_that_are_longer_than_a_chunk_keep_their_order(tmp_path):
    hours = 1_700_000_000 + 3_600 * (np.arange(20_000) // 10_000)
    write(tmp_path / "data" / "a.csv", table(20_000).append_column("day", [hours]))
    plan = plan_of(tmp_path, **TIMED)
    assert (is_shuffled(plan), plan.train.metrics.unordered) == (False, None)


@pytest.mark.parametrize("size", [150, 1_500])
def test_ties_of_several_files_are_mixed_and_resume(tmp_path, size):
    rows = dated(3_000, 1, "x")
    for first in range(0, 3_000, size):
        write(path := tmp_path / "data" / f"{first}.csv", rows.slice(first, size))
    path.write_text(path.read_text() + "0,c0,0,never\n")
    whole, _ = read(plan_of(tmp_path, **TIMED))
    assert sorted(whole) == list(range(3_000))
    assert np.mean(whole[-500:]) == pytest.approx(1_500, abs=150)
    first, at = read(plan_of(tmp_path, **TIMED), most=1_000)
    assert first + read(plan_of(tmp_path, at=at, **TIMED), at)[0] == whole


ROWS = np.arange(2_000)


@pytest.mark.parametrize(
    ("users", "seconds", "unordered"),
    [
        pytest.param(ROWS // 20, ROWS == 500, "ties", id="one odd time"),
        pytest.param(ROWS // 20, ROWS % 50 == 1, "all", id="many odd times"),
        pytest.param(ROWS // 20, ROWS // 20 * 600, "all", id="a time for each user"),
        pytest.param(ROWS // 20, ROWS % 20, "all", id="times that restart for each user"),
        pytest.param(ROWS // 20, ROWS // 500, "all", id="times of an export"),
        pytest.param(ROWS // 20 % 50, ROWS // 20 * 600, None, id="users who return"),
    ],
)
def test_verdict_does_not_trust_the_times_of_a_grouped_log(tmp_path, users, seconds, unordered):
    rows = table(2_000).set_column(1, "city", [users])
    write(tmp_path / "data" / "a.csv", rows.append_column("day", [1_700_000_000 + seconds]))
    assert plan_of(tmp_path, **TIMED).train.metrics.unordered == unordered


def test_sample_of_times_does_not_take_clicks_for_catalog_updates(tmp_path, caplog):
    log = {"user": ROWS % 37, "item": ROWS % 50, "brand": ROWS % 5, "day": 1_700_000_000 + ROWS}
    write(tmp_path / "data" / "a.csv", pa.table(log))
    features = [{"name": name, "kind": "categorical"} for name in ("user", "item")]
    plan_of(
        tmp_path,
        label={"column": "label", "delay": "1h"},
        features=[*features, {"name": "brand", "kind": "categorical", "attribute_of": "item"}],
        negatives={"draw": {"columns": ["item", "brand"]}},
        serve={"recommend": {"item": "item"}},
        model={"kind": "fm"},
        **TIMED,
    )
    assert "catalog" not in caplog.text


def test_store_of_an_earlier_release_keeps_the_order_of_ties(tmp_path):
    write(tmp_path / "data" / "a.csv", dated(2_000, 2, "day", "y"))
    plan = plan_of(tmp_path, **TIMED)
    stored = describe_model(plan.shards)
    assert is_shuffled(plan.with_stored_model(TrainedModel(stored)))
    recipe = json.loads(stored.recipe)
    del recipe["has_grouped_ties"]
    earlier = TrainedModel(replace(stored, recipe=json.dumps(recipe)))
    assert not is_shuffled(plan.with_stored_model(earlier))


def test_recommender_shuffles_listed_users_and_keeps_their_sequences(tmp_path):
    items = np.random.default_rng(0).integers(200, size=(300, 6))
    write(
        tmp_path / "data" / "a.csv",
        pa.table({"user": np.arange(1_800) // 6, "item": items.ravel()}),
    )
    plan = plan_of(
        tmp_path,
        label=None,
        event_time={"records_per_s": 1},
        features=[{"name": name, "kind": "categorical"} for name in ("user", "item")],
        model={"kind": "recommender", "user": "user", "item": "item"},
    )
    sequences = np.reshape(read(plan, column="item")[0], (-1, 6)).tolist()
    assert sequences != items.tolist()
    assert sorted(sequences) == sorted(items.tolist())


@pytest.mark.system
@pytest.mark.parametrize(
    ("time", "shuffle", "is_good"),
    [("zero", True, True), ("zero", False, None), (None, False, None), ("real", True, True)],
)
def test_model_that_ends_on_unusual_users_is_better_only_if_they_are_the_newest(
    time, shuffle, is_good
):
    rng, rows = np.random.default_rng(0), np.arange(8_000)
    items = rng.integers(20, size=len(rows))
    logits = np.where(rows < 7_400, 1, -2) + np.linspace(-2, 2, 20)[items]
    log = {"user": rows // 20, "item": items, "y": 1 * (rng.logistic(size=len(rows)) < logits)}
    log |= {"zero": 0 * rows + 1_700_000_000, "real": 1_700_000_000 + 60 * rows}
    features = dict.fromkeys(("user", "item"), "categorical")
    model = trilith.Model("logistic", label="y", features=features, time=time)
    metrics = model.fit(log, shuffle=shuffle).metrics
    assert metrics["verdict_good"] is is_good
    assert ("LAST ROWS" in metrics["verdict"]) != shuffle
