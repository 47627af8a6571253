"""Sequences and weighted lists mean the same in training, serving, scoring, exports and the closed loop."""

import shutil
from unittest.mock import patch

import numpy as np
import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

import trilith
from tests.conditions import until
from tests.e2e.closed_loop.test_closed_loop import LOOP
from tests.e2e.exported import export, exported_predict
from tests.e2e.jobs import TORCH, write_job
from tests.e2e.retrieval.test_recommend import FM, SERVE
from tests.e2e.serving import capture_scored_batches, serving
from tests.e2e.shop import BEFORE, FIRST_S, ITEM, USER, open_job_store, query, shop_job, train
from tests.ingest.sources.tf_examples import tfrecords
from tests.model.test_sequences import split
from tests.more import extra_cases
from trilith.base.clock import SystemClock
from trilith.cli.admin.app import app
from trilith.cli.app import app as trilith_app
from trilith.job import load_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan
from trilith.model.pipeline import Pipeline
from trilith.serving.client import PredictClient
from trilith.serving.errors import FeatureValueError, ServingError
from trilith.serving.predict.fast_path import FastPathReader
from trilith.serving.predict.query import build_query_rules, read_query
from trilith.serving.requests import packed_request
from trilith.tools.load.synthetic import SyntheticRequests

pytestmark = pytest.mark.system

SEEN = {"name": "seen", "kind": "sequence", "of": "item", "last": 3}
PADDED = SEEN | {"oldest_first": True, "padding": 0}
ACTS = {"name": "acts", "kind": "sequence", "aligned_with": "seen"}
TAGS = {"name": "tags", "kind": "multi_valued", "separator": "|", "weights": "scores"}
WEIGHTED = [USER, ITEM, PADDED | {"weights": "secs", "pooling": "mean"}, ACTS, TAGS]
DEEP = {"kind": "deepfm", "dim": 3, "hidden": [4]}


def records(count=800):
    """Return records whose label follows only from the weights of their tags."""
    rng = np.random.default_rng(1)
    return [
        {
            "ts": FIRST_S + at,
            "user": at % 7,
            "item": 1 + at % 5,
            "seen": rng.choice([None, 0, 1, 2, 3, 4], at % 6).tolist(),
            "acts": rng.choice([None, 0, 1], at % 6).tolist(),
            "secs": rng.normal(size=at % 6).round(1).tolist(),
            "tags": "a|b",
            "scores": f"{click}|{1 - click}",
            "click": click,
        }
        for at, click in enumerate(rng.integers(2, size=count).tolist())
    ]


JOBS = {
    "logistic": {},
    "deepfm on two shards": {"model": DEEP, "train": {"batch_size": 50, "shards": 2}},
    "fm in batches": {"model": {"kind": "fm"}, "train": {"batch_size": 10, "grain": "batch"}},
    "attention in a second table": {
        "features": [SEEN | {"pooling": "attention"}, ITEM | {"table": "items"}, TAGS],
        "tables": {"items": {}},
        "model": DEEP,
    },
    "module": {"model": TORCH, "train": {"batch_size": 10}},
}


@pytest.mark.parametrize("name", [*[*JOBS][:-1], *extra_cases(["module"])])
def test_served_loaded_explained_and_exported_predictions_agree(tmp_path, name) -> None:
    examples = records(40)
    shown = [*records(), examples[0] | {"scores": "1"}]
    job = shop_job(tmp_path, shown, **{"features": WEIGHTED} | JOBS[name])
    assert sum(train(job)[1].quarantined.values()) == 1
    predictor = open_job_store(job).predictor(SystemClock())
    served = predictor.predict(query(predictor, {}, examples)).probabilities
    assert (served > 0.5).tolist() == [example["click"] for example in examples]
    explained = predictor.explain(query(predictor, examples[5], [{}]))
    assert explained.probability == pytest.approx(served[5], abs=1e-5)
    np.testing.assert_allclose(
        trilith.load(tmp_path / "store").predict(examples), served, atol=1e-5
    )
    assert export(job, "--format", "onnx", "--job", job).exit_code == 0
    np.testing.assert_allclose(exported_predict(job)(examples)[:, 0], served, atol=1e-5)
    with pytest.raises(FeatureValueError, match="as many values"):
        predictor.predict(query(predictor, {}, shown[-1:]))
    with pytest.raises(ValueError, match="differ in length"):
        exported_predict(job)(shown[-1:])


@pytest.mark.parametrize("given", [{}, {"before": [2, 9]}])
def test_the_lists_of_a_context_reach_the_model_once(tmp_path, given) -> None:
    features, settings = [USER, ITEM, PADDED, ACTS, BEFORE], {"floor": False}
    train(job := shop_job(tmp_path, records(), features=features, model=DEEP, train=settings))
    predictor = open_job_store(job).predictor(SystemClock())
    context = {"user": 1, "seen": [4, 1, None, 2, 0], "acts": [1, 0, 1, 0, 0]}
    request = packed_request(context | given, {"item": [1, 2, 3]})
    general = read_query(request, build_query_rules(predictor.spec, 10, None), FIRST_S * 10**6)
    expected = predictor.predict_batch(predictor.build_batch(general))
    reader, forward = FastPathReader(predictor.spec, 10, None), Pipeline.forward_candidates
    with patch.object(Pipeline, "forward_candidates", autospec=True, side_effect=forward) as spy:
        if given:
            served = predictor.predict(general)
        else:
            cells = reader.decode(request.SerializeToString())
            served = predictor.predict_from_features(
                reader.extract_features(cells, FIRST_S * 10**6)
            )
    assert spy.call_args.args[1].shared == 4
    np.testing.assert_allclose(served.probabilities, expected.probabilities, atol=1e-6)


def test_the_closed_loop_trains_on_the_lists_that_were_served(tmp_path, monkeypatch) -> None:
    served, trained = capture_scored_batches(monkeypatch), []
    features = [USER, ITEM | {"column": "item_id"}, *WEIGHTED[2:]]
    plan = resolve_plan(load_job(write_job(tmp_path, **LOOP, features=features)), follow=True)
    with (
        serving(plan, on_batch=lambda _, batch, __: trained.append(batch)) as run,
        PredictClient(run.addresses, timeout_s=60.0) as client,
    ):
        for record in records(30):
            context = {name: record[name] for name in ("seen", "acts", "secs", "tags", "scores")}
            client.predict(context, [{"item_id": 1}, {"item_id": 2}])
        with pytest.raises(ServingError, match="secs"):
            client.predict({"seen": [1]}, [{"item_id": 1}])
        until(lambda: sum(batch.size for batch in trained) == 60, "all impressions are trained on")

    def entries(batches, name):
        columns = [batch.columns[name] for batch in batches if batch.size]
        return sorted(
            row for c in columns for row in zip(split(c), split(c, c.weights), strict=True)
        )

    for name in ("seen", "acts", "tags"):
        assert entries(trained, name) == entries(served, name)


@pytest.mark.slow
@pytest.mark.parametrize("pooling", ["mean", "attention"])
def test_admission_expiry_names_and_deletion_reach_shared_embeddings(tmp_path, pooling) -> None:
    item = ITEM | {"ttl": "200s", "admission": {"after": 2}, "keep_names": True}
    keys = {"features": [item, SEEN | {"pooling": pooling}], "model": DEEP}
    shown = [
        record | {"item": "shown", "seen": ["kept", "deleted", "old" if at < 300 else f"rare{at}"]}
        for at, record in enumerate(records())
    ]

    def names_after(count):
        train(job := shop_job(tmp_path, shown[:count], **keys))
        assert export(job, "--format", "parquet").exit_code == 0
        folder = (tmp_path / "out").rename(tmp_path / f"out{count}")
        names = pq.read_table(folder / "rows-default.parquet")["name"].to_pylist()
        return sorted(names)

    assert names_after(400) == ["deleted", "kept", "old", "shown"]
    command = ["forget", "item", "deleted", "--yes", "-t", str(tmp_path / "store")]
    assert CliRunner().invoke(app, command).exit_code == 0
    assert names_after(800) == ["kept", "shown"]
    # Readers apply the list of deletions too, so look at the checkpoint without it.
    (tmp_path / "store" / "deletions").rename(tmp_path / "deletions")
    assert trilith.load(tmp_path / "store").embeddings("item")["id"].to_pylist() == [
        "kept",
        "shown",
    ]


def exported_ids(job, name="rows-default"):
    """Return the feature and ID of each row in one file of a new Parquet export."""
    shutil.rmtree(job.parent / "out", ignore_errors=True)
    assert export(job, "--format", "parquet").exit_code == 0
    rows = pq.read_table(job.parent / "out" / f"{name}.parquet").to_pylist()
    return {(row["feature"], row["id"]) for row in rows}


def test_an_export_names_the_owners_of_rows(tmp_path) -> None:
    keys = {"features": [*WEIGHTED, BEFORE], "statistics": {"of": ["item"]}}
    train(job := shop_job(tmp_path, records(100), **keys))
    assert {name for name, _ in exported_ids(job)} == {"user", "item", "acts", "tags"}
    assert ("item", 1) in exported_ids(job, "statistics")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("feature", "change", "owners"),
    [
        (BEFORE, {"pooling": "mean"}, {"user", "item"}),
        (SEEN, {"weights": "secs"}, {"user", "item"}),
        (SEEN, {"of": None}, {"user", "item", "seen"}),
    ],
)
def test_a_reset_keeps_the_embeddings_of_the_item(tmp_path, feature, change, owners) -> None:
    shown = records(100)
    shown[0]["item"] = 99
    train(shop_job(tmp_path, shown[:50], features=[USER, ITEM, feature]))
    job = shop_job(tmp_path, shown, features=[USER, ITEM, feature | change])
    for flags, code in ([], 2), (["--reset", feature["name"]], 0):
        result = CliRunner().invoke(trilith_app, ["train", str(job), "--no-report", *flags])
        assert result.exit_code == code, result.output
    rows = exported_ids(job)
    assert ("item", 99) in rows
    assert {name for name, _ in rows} == owners


@pytest.mark.slow
@pytest.mark.parametrize("lists", [[PADDED, ACTS], [TAGS], WEIGHTED[2:]])
def test_recommend_and_load_tests_accept_parallel_lists(tmp_path, lists) -> None:
    shown = [record | {"item": 1 + at % 31} for at, record in enumerate(records())]
    shown[1]["seen"] = [99]  # neither this ID nor the padding is in the catalog
    features = [USER, ITEM | {"keep_names": True}, *lists]
    train(job := shop_job(tmp_path, shown, features=features, model=FM, serve=SERVE))
    plan = resolve_plan(load_job(job))
    values = {"seen": [9, 1, 2, 3, 0], "acts": [1, 0, 0, 1, 0], "secs": [1, 2, -3, 4, 0]}
    values |= {"tags": ["a", "b"], "scores": [0.4, 0.5]}
    context = {name: values[name] for name in values.keys() & plan.examples.features.columns}
    items = [str(item) for item in range(4 if "seen" in context else 1, 32)]
    with serving(plan) as run, trilith.Client(run.addresses, timeout_s=60.0) as client:
        until(lambda: len(client.recommend({}, 50).items) >= 31)
        scores = client.predict(context, [{"item": item} for item in items]).probabilities
        for k in (2, 50):
            top, best = client.recommend(context, k), np.argsort(-scores)[:k]
            assert [*top.items] == [items[at] for at in best]
            np.testing.assert_allclose(top.probabilities, scores[best], atol=1e-6)
        with PredictClient(run.addresses, timeout_s=60.0) as sender:
            columns, rng = sender.get_model().features, np.random.default_rng(1)
            for shared in (0.0, 0.5, 1.0):
                request = next(SyntheticRequests(shared=shared).generate(columns, rng))
                assert len(sender.send(request).probabilities) == 100


def test_the_lists_of_a_tfrecord_train_like_those_of_json(tmp_path) -> None:
    shown = records(100)
    for record in shown:
        record |= {name: [value or 0 for value in record[name]] for name in ("seen", "acts")}
    # Without a longer list, the decoder returns scalars.
    for part in (shown, [record for record in shown if len(record["seen"]) < 2]):
        (tmp_path / "log").write_bytes(tfrecords(part))
        keys = {"features": WEIGHTED, "store": None}
        digest, _ = train(shop_job(tmp_path, part, **keys))
        keys["source"] = {"format": "tfrecord", "path": "log"}
        assert train(shop_job(tmp_path, part, **keys))[0] == digest


@pytest.mark.parametrize(
    ("features", "message"),
    [
        ([SEEN | {"ttl": "1d"}], "item decides this setting"),
        ([SEEN, ACTS | {"last": 2}], "seen decides this setting"),
        ([SEEN | {"of": "itme"}], "name a categorical feature"),
        ([ACTS], "aligned_with must name a sequence"),
        ([SEEN | {"of": None, "pooling": "attention"}], "attention needs"),
        ([SEEN | {"attribute_of": "user"}], "attribute_of"),
        ([TAGS | {"attribute_of": "item"}], "attributes store no weights"),
        ([SEEN, {"name": "x", "kind": "cross", "of": ["user", "seen"]}], "cannot cross"),
        ([TAGS, {"name": "x", "kind": "cross", "of": ["user", "tags"]}], "cannot cross"),
    ],
)
def test_invalid_settings_are_rejected(tmp_path, features, message) -> None:
    with pytest.raises(JobFileError, match=message):
        resolve_plan(load_job(shop_job(tmp_path, records(9), features=[USER, ITEM, *features])))


@pytest.mark.parametrize(("column", "parallel"), [("tags", "scores"), ("seen", "acts")])
def test_parallel_lists_are_drawn_together(tmp_path, column, parallel) -> None:
    def plan(*columns):
        keys = {"label": None, "negatives": {"draw": {"per_record": 1, "columns": [*columns]}}}
        job = shop_job(tmp_path, records(9), features=[ITEM, SEEN, ACTS, TAGS], **keys)
        return resolve_plan(load_job(job))

    plan("item", column, parallel)
    with pytest.raises(JobFileError, match="draw all of them or none"):
        plan("item", column)
