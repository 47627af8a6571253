"""For generated jobs and records, Predict over gRPC and HTTP, score, explain and the ONNX export agree."""

from __future__ import annotations

import json
import random
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pytest

from tests.cluster.recipes import run
from tests.e2e.exported import export, exported_predict
from tests.e2e.jobs import TORCH
from tests.e2e.shop import (
    BEFORE,
    FIRST_S,
    ITEM,
    USER,
    item_attributes,
    open_job_store,
    shop_job,
    train,
)
from tests.more import extra_cases
from tests.seeds import seed_of
from tests.web import Web
from trilith.base.clock import SystemClock
from trilith.job import load_job
from trilith.job.planner import resolve_job_config
from trilith.model.columns.packed import unpack_columns
from trilith.serving.client import PredictClient
from trilith.serving.predict.query import QueryRules, read_query
from trilith.serving.requests import row_wise_request
from trilith.serving.starting import http_url, start_server

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system

TOLERANCE = 1e-5
ITEM_COLUMNS = ("item", "brand", "price", "look")
MODELS = [
    {"kind": "logistic"},
    {"kind": "fm", "dim": 3},
    {"kind": "deepfm", "dim": 3, "hidden": [6, 4]},
    {"kind": "dcn", "dim": 3, "hidden": [6]},
    {**TORCH, "served_by": "onnx"},
]
CONTEXT_FEATURES = [
    {"name": "tags", "kind": "multi_valued", "separator": "|", "pooling": "mean"},
    {"name": "age", "kind": "numeric", "transform": "signed_log1p", "scale": 2, "missing": 1},
    {"name": "band", "kind": "bucketised", "column": "age", "boundaries": [0, 3]},
    {"name": "power", "kind": "bucketised", "column": "age", "buckets": "log2"},
    {"name": "hour", "kind": "hour_of_day", "zone": "Asia/Kolkata"},
    {"name": "day", "kind": "day_of_week"},
    {"name": "pair", "kind": "cross", "of": ["user", "item"]},
]
ITEM_FEATURES = [
    {"name": "brand", "kind": "categorical"},
    {"name": "price", "kind": "numeric", "transform": "log1p"},
    {"name": "look", "kind": "vector", "size": 3},
]
STATISTICS = ["auto", {"of": ["item", "user"], "windows": ["10m", "1d"], "mean": ["age"]}]


class Slate(NamedTuple):
    name: int | None
    at_s: int
    context: dict[str, Any]
    candidates: list[dict[str, Any]]


def draw_job(
    rng: random.Random, model: dict[str, Any], form: str, *, counts: bool
) -> dict[str, Any]:
    """Return the settings of a job. form: how its slates are written. counts: whether it has statistics."""
    features = [USER, {**ITEM, **rng.choice([{}, {"admission": {"after": 2}}, {"ttl": "1h"}])}]
    features += [feature for feature in CONTEXT_FEATURES if rng.random() < 0.5]
    for feature in ITEM_FEATURES:
        features += rng.choice([[], [feature], [{**feature, "attribute_of": "item"}]])
    if rng.random() < 0.6:
        poolings = ["sum", "mean", "sqrtn", *(["attention"] if "hidden" in model else [])]
        features.append({**BEFORE, "pooling": rng.choice(poolings)})
    job: dict[str, Any] = {
        "features": features,
        "model": model,
        "train": {"batch_size": 50, "shards": rng.choice([1, 2])},
        "statistics": rng.choice(STATISTICS) if counts else None,
        "calibration": rng.choice([None, {}, {"by": "user", "values": [1, 3]}]),
        "negatives": rng.choice([None, {"keep": 0.5}, {"keep": 0.5, "correction": "weight"}]),
        "tables": {
            "default": {"served_as": rng.choice(["float32"] * 3 + ["float16", "int8", "q2.13"])}
        },
        "guard": None,
    }
    read = [feature["name"] for feature in features if feature["name"] in ITEM_COLUMNS]
    if form == "lists":
        job["explode"] = {"columns": {name: f"{name}s" for name in [*read, "click"]}}
    elif form == "column":
        job["train"]["metrics"] = {"impression": "slate"}
    elif not counts and rng.random() < 0.5:
        job |= {"negatives": {"draw": {"per_record": 2, "columns": read}}, "label": None}
    elif model["kind"] == "deepfm" and rng.random() < 0.5:
        job |= {
            "label": None,
            "labels": [{"column": "click"}, {"column": "spent", "loss": "poisson"}],
        }
        job |= {"calibration": None, "negatives": None}
    return job


def draw_slates(rng: random.Random, count: int, *, is_new: bool) -> list[Slate]:
    """is_new: with unknown IDs, missing values and other spellings, and without labels."""
    slates = []
    for number in range(count):
        user: Any = rng.randrange(12)
        context = {
            "user": user,
            "tags": "|".join(rng.sample("abcd", rng.randrange(3))),
            "age": rng.randrange(-2, 9),
        }
        size = rng.choice([1, 2, 3, 5, 8, *([40] if is_new else [])])
        candidates = [
            item_attributes(item) for item in rng.sample(range(70 if is_new else 60), size)
        ]
        for candidate in candidates:
            if is_new:
                candidate |= {name: None for name in ITEM_COLUMNS[1:] if rng.random() < 0.4}
            else:
                # A linear model needs the user's own effect. Without one, the floor makes it predict a constant.
                is_match = (candidate["look"][0] > 0) == user % 2
                click = int(rng.random() < 0.05 + 0.4 * is_match + 0.045 * user)
                candidate |= {"click": click, "spent": click * user}
        if is_new:
            context["user"] = rng.choice([user, user, f"{user}.0", "nobody", None, -7, 2**63 + 5])
            context["age"] = rng.choice([context["age"], str(context["age"]), None, 2.5])
        name = None if size == 1 and rng.random() < 0.5 else number
        slates.append(
            Slate(name, FIRST_S + number * (7_000 if is_new else 20), context, candidates)
        )
    return slates


def records_of(
    slates: list[Slate], form: str
) -> list[tuple[dict[str, Any], list[tuple[int, int]]]]:
    """Return each record with the slate and position of its examples."""
    records = []
    for number, slate in enumerate(slates):
        shared = {"ts": slate.at_s, "slate": slate.name, **slate.context}
        places = [(number, at) for at in range(len(slate.candidates))]
        if form == "lists":
            # Inside a list, a vector is written as a string.
            lists = {
                f"{name}s": [
                    json.dumps(candidate[name])
                    if name == "look" and candidate[name]
                    else candidate[name]
                    for candidate in slate.candidates
                ]
                for name in slate.candidates[0]
            }
            records.append((shared | {"clicks": None} | lists, places))
        else:
            records += [
                (shared | candidate, [at])
                for candidate, at in zip(slate.candidates, places, strict=True)
            ]
    return records


@contextmanager
def served(job):
    predictor = open_job_store(job).predictor(SystemClock())
    server = start_server(
        predictor, SystemClock(), replace(resolve_job_config(load_job(job)).serve, http_port=0)
    )
    try:
        web = Web(http_url(server))
        with (
            PredictClient(server.target, timeout_s=60.0) as client,
            closing(web.connect()) as connection,
        ):
            yield (
                predictor,
                server.target,
                client,
                lambda body: web.send(connection, "/v1/predict", body).body,
            )
    finally:
        server.stop()


def scored(job: Path, records, answers, *options: str) -> np.ndarray:
    """Return the predictions of trilith score, ordered by slate and position."""
    file, out = job.with_name("new.jsonl"), job.with_name("scores.jsonl")
    file.write_text("".join(json.dumps(record) + "\n" for record, _ in records), encoding="utf-8")
    result = run("score", job, file, "--out", out, *options)
    assert result.exit_code == 0, result.output
    rows = [json.loads(line) for line in out.read_text(encoding="utf-8").splitlines()]
    assert [row["rejected"] for row in rows] == [None] * len(rows)
    assert [row["record"] for row in rows] == [n for n, (_, own) in enumerate(records) for _ in own]
    by_place = dict(zip((at for _, own in records for at in own), rows, strict=True))
    return np.array([[by_place[at][name] for name in answers] for at in sorted(by_place)])


def stacked(probabilities, heads) -> np.ndarray:
    return np.stack([*heads.values()] or [probabilities], axis=1)


FORMS = ("lists", "column", "single")


@pytest.mark.parametrize(
    ("number", "form", "counts"),
    [
        (0, "column", True),
        (1, "lists", True),
        (2, "column", True),
        (3, "single", False),
        *extra_cases((number, FORMS[number % 3], number % 4 > 0) for number in range(4, 124)),
    ],
)
def test_all_prediction_paths_give_the_same_results(tmp_path, number, form, counts) -> None:
    seed = seed_of(number)
    rng = random.Random(seed)  # noqa: S311
    settings = draw_job(rng, MODELS[number % len(MODELS)], form, counts=counts)
    print(f"seed {seed}: {json.dumps(settings)}")
    log = [record for record, _ in records_of(draw_slates(rng, 250, is_new=False), form)]
    job = shop_job(tmp_path, log, **settings)
    train(job)
    assert export(job, "--format", "onnx", "--job", job).exit_code == 0
    model, onnx = open_job_store(job), exported_predict(job)
    slates = draw_slates(rng, 16, is_new=True)
    records = records_of(slates, form)
    rng.shuffle(records)
    found: dict[str, list[np.ndarray]] = {way: [] for way in ("gRPC", "packed", "HTTP", "ONNX")}
    with served(job) as (predictor, target, client, post):
        for slate in slates:
            at_us = slate.at_s * 1_000_000
            context, *candidates = (
                {name: value for name, value in record.items() if name in predictor.fields}
                for record in (slate.context, *slate.candidates)
            )
            named = client.predict(context, candidates, event_ts_us=at_us)
            found["gRPC"].append(stacked(named.probabilities, named.heads))
            columns = {
                name: [candidate[name] for candidate in candidates] for name in candidates[0]
            }
            packed = client.predict_packed(context, columns, event_ts_us=at_us)
            found["packed"].append(stacked(packed.probabilities, packed.heads))
            body = post({"context": context, "candidates": candidates, "event_ts_us": at_us})
            found["HTTP"].append(stacked(body["probabilities"], body.get("heads", {})))
            rules = QueryRules(predictor.fields, len(candidates))
            known = predictor.predict(
                read_query(row_wise_request(context, candidates), rules, at_us)
            ).known
            logged = {
                "event_ts_us": [at_us] * len(candidates),
                **(known.columns() if known else {}),
            }
            pairs = zip(
                candidates, unpack_columns(pa.record_batch(logged)).to_pylist(), strict=True
            )
            found["ONNX"].append(
                onnx([context | candidate | filled_in for candidate, filled_in in pairs])
            )
            if slate in slates[:4]:
                at = rng.randrange(len(candidates))
                others = (
                    candidates[:at] + candidates[at + 1 :] if predictor.depends_on_slate else []
                )
                explained = client.explain(
                    context, candidates[at], beside=others, event_ts_us=at_us
                )
                assert explained.probability == pytest.approx(
                    named.probabilities[at], abs=TOLERANCE
                )
        ways = {way: np.concatenate(parts) for way, parts in found.items()}
        answers = model.spec.examples.output_names
        ways["score"] = scored(job, records, answers)
        ways["score --target"] = scored(job, records, answers, "--target", target)
    assert np.ptp(ways["gRPC"][:, 0]) > 100 * TOLERANCE
    for way, predictions in ways.items():
        np.testing.assert_allclose(predictions, ways["gRPC"], rtol=0, atol=TOLERANCE, err_msg=way)
