"""trilith score, explain and Recommend give an item the prediction that Predict gives it in its slate."""

from __future__ import annotations

import json
import random
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

from tests.cluster.recipes import rows, run
from tests.e2e.retrieval.test_recommend import SERVE, catch_up
from tests.e2e.shop import FIRST_S, ITEM, USER, open_job_store, query, records, shop_job, train
from tests.seeds import seed_of
from trilith.base.clock import SystemClock
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS
from trilith.job.planner import resolve_job_config
from trilith.job.schema.job_file import load_job
from trilith.model.columns.packed import unpack_columns
from trilith.recommend.serving.recommender import Recommender
from trilith.serving.config import RecommendSettings
from trilith.serving.predict.query import QueryRules
from trilith.serving.recommend_hook import parse_context_query
from trilith.serving.recommend_messages import build_recommend_request
from trilith.serving.starting import start_server
from trilith.tools.scoring import score

pytestmark = pytest.mark.system

AGE = {"name": "age", "kind": "numeric"}
HOUR = {"name": "hour", "kind": "hour_of_day"}
HEADER = "slate,ts,user,item,age"


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    shown = [record | {"slate": n // 5, "user": n // 5 % 12} for n, record in enumerate(records())]
    job = shop_job(
        tmp_path_factory.mktemp("slates"),
        shown,
        features=[USER, ITEM, AGE, HOUR],
        statistics="auto",
        serve=SERVE,
        model={"kind": "deepfm", "dim": 3, "hidden": [6]},
        train={"batch_size": 50, "metrics": {"impression": "slate"}},
    )
    train(job)
    return job


@pytest.fixture(scope="module")
def predictor(job):
    return open_job_store(job).predictor(SystemClock())


def predicted(predictor, *items):
    """Return Predict's probabilities for one slate of user 1."""
    requested = query(predictor, {"user": 1, "age": 3}, [{"item": item} for item in items])
    return predictor.predict(requested).probabilities.tolist()


def run_score(job, folder, lines, *options):
    (folder / "new.csv").write_text("\n".join(lines), encoding="utf-8")
    result = run("score", job, folder / "new.csv", "--out", folder / "out.csv", *options)
    return result, rows(folder / "out.csv") if result.exit_code == 0 else []


def probabilities(found):
    return [float(row["probability"] or "nan") for row in found]


def test_slate_is_grouped_even_if_its_records_are_far_apart(
    job, predictor, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(score, "SORTED_AT_ONCE", 3_000)
    print("seed", seed := seed_of())
    rng = random.Random(seed)  # noqa: S311
    kinds = [[f"i{item}" for item in rng.sample(range(150), size)] for size in range(1, 9)]
    expected = [predicted(predictor, *items) for items in kinds]
    places = [(n, at) for n in range(DEFAULT_CHUNK_ROWS // 3) for at in range(n % 8 + 1)]
    rng.shuffle(places)
    lines = [f"s{n},{FIRST_S},1,{kinds[n % 8][at]},3" for n, at in places]
    _, found = run_score(job, tmp_path, [HEADER, *lines], "--keep", "slate")
    assert [(row["record"], row["slate"]) for row in found] == [
        (str(record), f"s{n}") for record, (n, _) in enumerate(places)
    ]
    np.testing.assert_allclose(
        probabilities(found), [expected[n % 8][at] for n, at in places], atol=1e-5
    )


def test_slate_is_scored_from_its_valid_records_at_the_earliest_time(
    job, predictor, tmp_path
) -> None:
    lines = [
        f"7,{FIRST_S + 3_600},1,i1,3",
        f",{FIRST_S},1,i2,3",
        f"7,{FIRST_S - 3_600},1,i9,old",
        "cut,short",
        f"NULL,{FIRST_S},1,i3,3",
        f"7.0,{FIRST_S},1,i4,3",
        f",{FIRST_S},1,i5,3",
        "7,45244.93,1,i6,3",
    ]
    result, found = run_score(job, tmp_path, [HEADER, *lines], "--keep", "item", "--json")
    first, last = predicted(predictor, "i1", "i4")
    two, three, five = (predicted(predictor, item)[0] for item in ("i2", "i3", "i5"))
    np.testing.assert_allclose(
        probabilities(found), [first, two, np.nan, np.nan, three, last, five, np.nan], atol=1e-6
    )
    assert [row["item"] for row in found] == ["i1", "i2", "i9", "", "i3", "i4", "i5", "i6"]
    assert "falls in 1970" in found[-1]["rejected"]
    counts = json.loads(result.stdout)
    assert (counts["records"], counts["predictions"], len(counts["rejected"])) == (8, 5, 3)


def test_a_file_without_the_slate_column_gets_a_warning(job, predictor, tmp_path) -> None:
    result, found = run_score(
        job, tmp_path, ["ts,user,item,age", f"{FIRST_S},1,i1,3", f"{FIRST_S},1,i2,3"]
    )
    assert "has no column slate, so each record is scored as a slate of one" in result.stderr
    alone = predicted(predictor, "i1") + predicted(predictor, "i2")
    np.testing.assert_allclose(probabilities(found), alone, atol=1e-6)


@pytest.mark.parametrize("limit", [{"max_candidates": 299}, {"max_message_bytes": 1_024}])
def test_a_slate_is_never_split_into_requests(job, predictor, tmp_path, limit) -> None:
    server = start_server(
        predictor, SystemClock(), replace(resolve_job_config(load_job(job)).serve, **limit)
    )
    try:
        lines = [f"7,{FIRST_S},1,i{item},3" for item in range(300)]
        result, _ = run_score(job, tmp_path, [HEADER, *lines], "--target", server.target)
    finally:
        server.stop()
    assert result.exit_code != 0
    assert f"a slate of 300 items exceeds the server's serve.{next(iter(limit))}" in " ".join(
        result.output.split()
    )


def test_recommended_items_are_scored_as_the_slate_that_they_form(predictor) -> None:
    recommender = Recommender(predictor, RecommendSettings("item"), SystemClock(), 1_000)
    catch_up(recommender.keeper)
    request = build_recommend_request({"user": 1, "age": 3}, 5, {}, None)
    rules, now_us = QueryRules(predictor.fields, 1_000), FIRST_S * 1_000_000
    best = recommender.recommend(request, parse_context_query(request, rules, now_us))
    expected = predicted(predictor, *best.items)
    assert len(expected) == 5
    assert expected == sorted(expected, reverse=True)
    np.testing.assert_allclose(best.prediction.probabilities, expected, atol=1e-6)
    logged = unpack_columns(pa.record_batch(best.prediction.known.columns()))
    assert logged["view count size"].to_pylist() == [5] * 5


def test_an_item_is_explained_within_its_slate(job, predictor, monkeypatch) -> None:
    monkeypatch.setattr(SystemClock, "now_us", lambda _: FIRST_S * 1_000_000)
    server = start_server(predictor, SystemClock(), resolve_job_config(load_job(job)).serve)
    requested = ("explain", job, "--json", "-x", "user=1,age=3", "-c", "item=i1")
    beside = ("--beside", "item=i2", "--beside", "item=i3")
    try:
        results = [
            run(*requested),
            run(*requested, *beside),
            run(*requested, *beside, "--target", server.target),
        ]
    finally:
        server.stop()
    alone, among = predicted(predictor, "i1")[0], predicted(predictor, "i1", "i2", "i3")[0]
    assert abs(alone - among) > 1e-3
    found = [json.loads(result.stdout)["probability"] for result in results]
    assert found == pytest.approx([alone, among, among], abs=1e-5)
    assert ["slate of one item" in result.stderr for result in results] == [True, False, False]
