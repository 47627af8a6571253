"""Admission and expiry mean the same in every pass, and for all state of an ID."""

import json
import warnings

import numpy as np
import pytest

import trilith
from tests.cluster.recipes import run
from tests.e2e.shop import BEFORE, FIRST_S, ITEM, USER, shop_job, train
from trilith.api.inline.plain_records import PlainRecords
from trilith.job.recipe import resolve

pytestmark = pytest.mark.system

REGULARS = 20
DAY_S = 86_400
FILTERED = {"admission": {"after": 2}}
COUNTRY = {"name": "country", "kind": "categorical", "attribute_of": "user"}


def visits(count, step_s=60, first_s=FIRST_S):
    """Return a log in which half of the records have a regular user, and the others a user who comes once.

    Each item lives for 500 records.
    """
    random = np.random.default_rng(0)
    at = np.arange(count)
    is_regular = random.random(count) < 0.5
    return {
        "ts": first_s + step_s * at,
        "user": np.where(is_regular, random.integers(REGULARS, size=count), 1_000 + at),
        "item": at // 500 * 10 + random.integers(10, size=count),
        "country": random.integers(3, size=count),
        "click": random.integers(2, size=count),
    }


def as_records(log):
    return [dict(zip(log, map(int, row), strict=True)) for row in zip(*log.values(), strict=True)]


def model_of(features, kind="logistic", **keys):
    return trilith.Model(kind, label="click", time="ts", features=features, **keys)


def last_seen(model, table="default"):
    """Return the last-seen time of each unexpired row of a table."""
    parts = [shard.table(table).export() for shard in model._fitted.flushed_engine().shards]
    return {
        fid: seen_s
        for part in parts
        for fid, seen_s in zip(part.fids.tolist(), part.last_seen_s.tolist(), strict=True)
    }


LEARNERS = {
    "per example": ("fm", {}, {}),
    "single weights": ("logistic", {}, {"tables": {"default": {"optimizer": {"kind": "ftrl"}}}}),
    "layers": ("deepfm", {"grain": "example"}, {}),
    "per batch": ("fm", {"grain": "batch", "shards": 2}, {}),
    "working copies": ("fm", {"shards": 2}, {}),
}
REPEATS = {"passes": {"passes": 3, "early_stopping": False}, "replay": {"replay": 0.5}}


@pytest.mark.parametrize("repeats", REPEATS)
@pytest.mark.parametrize("learner", LEARNERS)
def test_repeated_examples_train_but_leave_the_same_ids_and_times(learner, repeats):
    kind, settings, keys = LEARNERS[learner]
    log = visits(5_000)
    features = [USER | FILTERED, ITEM | {"ttl": "1d"}]

    def fitted(**more):
        settings_with_more = settings | more | {"batch_size": 250}
        return model_of(features, kind, train=settings_with_more, **keys).fit(log)

    once = fitted()
    again = fitted(**REPEATS[repeats])
    assert len(once.embeddings("user")) == REGULARS
    assert last_seen(again) == last_seen(once)
    assert not np.allclose(again.predict(log), once.predict(log))


@pytest.mark.filterwarnings("ignore:the metrics are unreliable")
def test_further_calls_with_the_same_table_draw_no_further_admissions():
    log = visits(2_000)
    model = model_of([USER | {"admission": {"probability": 0.2}}]).fit(log)
    before = last_seen(model)
    assert last_seen(model.partial_fit(log)) == before


def test_drawn_negatives_are_no_occurrences(tmp_path):
    log = [record for record in as_records(visits(2_000)) if record.pop("click")]
    job = shop_job(
        tmp_path,
        log,
        features=[USER | FILTERED, ITEM],
        label=None,
        negatives={"draw": {"columns": ["item"], "per_record": 4}},
        store=None,
    )
    _, progress = train(job)
    assert progress.rows == REGULARS + 40


STATE = {
    "@pairs": ([], {"pairs": {"of": [["user", "item"]]}}),
    "@statistics": ([], {"statistics": {"of": ["user"], "windows": ["30d"]}}),
    "@histories": ([BEFORE], {}),
    "@attributes": ([COUNTRY], {}),
}


def state_rows(table, rule, **more):
    features, keys = STATE[table]
    model = model_of([USER | rule, ITEM, *features], train={"batch_size": 50}, **keys | more)
    return len(last_seen(model.fit(visits(3_000)), table))


@pytest.mark.parametrize("rule", [FILTERED, {"ttl": "2h"}], ids=["admission", "ttl"])
@pytest.mark.parametrize("table", STATE)
def test_state_follows_its_ids(table, rule):
    # Only the regulars' rows remain. Their pairs with all 60 items are a third of all pair counts.
    share = 1 / 3 if table == "@pairs" else 1 / 8
    assert REGULARS <= state_rows(table, rule) < share * state_rows(table, {})


def test_a_recommender_keeps_neighbors_only_for_admitted_items():
    # The two columns swap roles, so that most items occur once.
    log = visits(2_000)
    events = {"ts": log["ts"], "user": log["item"], "item": log["user"]}

    def lists(rule):
        recommender = {"kind": "recommender", "user": "user", "item": "item"}
        model = trilith.Model(recommender, time="ts", features=[USER, ITEM | rule])
        return len(last_seen(model.fit(events), "@neighbors"))

    # An item has one list for the items before it, and one for those after it.
    assert lists(FILTERED) == 2 * REGULARS < lists({}) / 10


@pytest.mark.parametrize("table", ["@pairs", "@histories"])
def test_names_and_statistics_do_not_change_the_ttl_of_other_state(table):
    rule = {"ttl": "2h"}
    rows = state_rows(table, rule)
    assert state_rows(table, rule | {"keep_names": True}) == rows
    assert state_rows(table, rule, statistics={"of": ["user"], "windows": ["1m"]}) == rows


def test_a_model_of_an_earlier_release_keeps_all_pair_counts(monkeypatch):
    unfiltered = state_rows("@pairs", {})
    monkeypatch.setattr(resolve, "_state_follows_ids", lambda _: False)
    assert state_rows("@pairs", FILTERED) == unfiltered


def test_without_rules_a_new_model_predicts_as_one_of_an_earlier_release(monkeypatch):
    log = visits(1_000)
    keys = {"pairs": "auto", "statistics": "auto"}

    def predictions():
        return model_of([USER, ITEM, BEFORE, COUNTRY], "fm", **keys).fit(log).predict(log)

    new = predictions()
    monkeypatch.setattr(resolve, "_state_follows_ids", lambda _: False)
    np.testing.assert_array_equal(new, predictions())


def test_a_catalog_update_stores_the_attributes_of_an_id_that_is_not_admitted(tmp_path):
    log = as_records(visits(200))
    keys = {"features": [USER | FILTERED, ITEM, COUNTRY], "store": None}
    _, before = train(shop_job(tmp_path, log, **keys))

    update = {"ts": log[-1]["ts"], "user": 99, "country": 1}
    _, after = train(shop_job(tmp_path, [*log, update], **keys))
    assert (after.catalog_updates, after.state_rows) == (1, before.state_rows + 1)


def test_a_ttl_can_be_added_and_pairs_can_change_between_runs(tmp_path):
    log = as_records(visits(2_002))
    features = [USER, ITEM, {"name": "country", "kind": "categorical"}]
    pairs = {"of": [["user", "item"], ["item", "country"]]}
    _, first = train(shop_job(tmp_path, log[:2_000], features=features, pairs=pairs))

    # A TTL that expires nothing keeps the keys, so that one more record adds at most its own five rows.
    features[0] = USER | {"ttl": "30d"}
    _, second = train(shop_job(tmp_path, log[:2_001], features=features, pairs=pairs))
    assert first.state_rows <= second.state_rows <= first.state_rows + 5

    pairs = {"of": [["item", "country"]]}
    _, third = train(shop_job(tmp_path, log, features=features, pairs=pairs))
    assert third.state_rows < second.state_rows


def test_single_records_filter_pair_counts_as_batches_do(monkeypatch):
    def trained():
        model = model_of([USER | FILTERED, ITEM], pairs="auto")
        for record in as_records(visits(200)):
            model.predict_one(record)
            model.learn_one(record, record["click"])
        return model

    fast = trained()
    assert fast._fitted.single_record_runner._plain is not None
    monkeypatch.setattr(PlainRecords, "from_engine", lambda *_: None)
    assert fast.digest() == trained().digest()


def gap_warnings(ttl, gap_s, step_s=60, unit_s=1, *, in_one_call=False):
    """Return the warnings about gaps for two logs that are `gap_s` apart. Times are rounded to `unit_s`."""
    before = visits(3_000, step_s)
    after = visits(50, step_s, first_s=before["ts"][-1] + gap_s)
    logs = [log | {"ts": log["ts"] // unit_s * unit_s} for log in (before, after)]
    if in_one_call:
        logs = [{name: np.append(logs[0][name], logs[1][name]) for name in before}]

    model = model_of([USER | {"ttl": ttl}, ITEM], train={"batch_size": 256})
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for log in logs:
            model.partial_fit(log)
    return [str(warning.message) for warning in caught if "gap" in str(warning.message)]


@pytest.mark.parametrize("in_one_call", [False, True])
@pytest.mark.parametrize(("ttl", "gap_days"), [("1d", 3), ("1d", 0.9), ("1h", 1)])
def test_a_model_warns_of_a_gap_that_expires_most_of_a_feature(ttl, gap_days, in_one_call):
    [warning] = gap_warnings(ttl, int(gap_days * DAY_S), in_one_call=in_one_call)
    assert f"has expired most embeddings of user (ttl {ttl})" in warning


@pytest.mark.parametrize(
    "arguments",
    [("1d", 60), ("1h", 60), ("1d", DAY_S // 4), ("30d", 20 * DAY_S), ("1d", 600, 600, DAY_S)],
    ids=["steady", "batches exceed the ttl", "short gap", "nothing expires", "dates"],
)
def test_ordinary_expiry_gives_no_warning(arguments):
    assert gap_warnings(*arguments) == []


def test_a_single_record_after_a_gap_gives_a_warning():
    model = model_of([USER | {"ttl": "1d"}]).fit(visits(200))
    with pytest.warns(UserWarning, match="has expired most embeddings of user"):
        model.learn_one({"user": 1, "ts": FIRST_S + 3 * DAY_S}, 1)


def test_train_reports_a_gap_after_a_restart_and_counts_all_rows(tmp_path):
    log = as_records(visits(500))
    keys = {"features": [USER | {"ttl": "1d"}, ITEM], "pairs": "auto", "train": {"shards": 2}}
    _, progress = train(shop_job(tmp_path, log, **keys))
    users, items = ({record[name] for record in log} for name in ("user", "item"))
    pairs = {(record["user"], record["item"]) for record in log}
    assert (progress.rows, progress.expiry_gap) == (len(users) + len(items), "")
    assert progress.state_rows == 1 + len(users) + len(items) + len(pairs)

    log += as_records(visits(10, first_s=FIRST_S + 3 * DAY_S))
    result = run("train", shop_job(tmp_path, log, **keys), "--json", tmp_path / "results.json")
    assert "has expired most embeddings of user (ttl 1d)" in result.output
    results = json.loads((tmp_path / "results.json").read_text())
    assert results["total_rows"] == results["rows"] + results["state_rows"] > results["rows"]
