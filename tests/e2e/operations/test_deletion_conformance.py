"""A deleted user gets exactly a stranger's responses, from every kind of feature, state, model and stage.

If a new kind fails the first test, add it to JOBS, so that it depends on the user.
"""

from copy import deepcopy

import msgpack
import numpy as np
import pytest

import trilith
from tests.cli.admin.commands import run as ps_admin
from tests.e2e.exported import export, exported_predict
from tests.e2e.features.test_encoders import write_encoder
from tests.e2e.shop import (
    BEFORE,
    BRAND,
    FIRST_S,
    ITEM,
    USER,
    open_job_store,
    query,
    records,
    shop_job,
    train,
)
from trilith.base.clock import SystemClock
from trilith.cluster.admin.offline import OfflineStore
from trilith.job import load_job
from trilith.job.planner import resolve_job_config
from trilith.model.features import ENRICHERS, KINDS
from trilith.model.features.counted import CountingEnricher
from trilith.model.fids import IDENTITY_MASK, STRANGER_SALT, value_identity
from trilith.model.models.registry import MODELS
from trilith.model.pipeline import STAGES, Pipeline
from trilith.model.recent_examples import RecentExamples
from trilith.ps.store.names import RECENT_EXAMPLES
from trilith.serving.predict.fast_path import FastPathReader
from trilith.serving.requests import row_wise_request
from trilith.worker.accounting.state import read_worker_state

pytestmark = pytest.mark.system

ADA, BOB = "person-3", "person-4"
# Each new ID has its own initial embedding, so only this stranger's predictions are the same in every bit.
STRANGER = str(value_identity(ADA) ^ STRANGER_SALT)
CROSSED = [USER, ITEM, {"name": "both", "kind": "cross", "of": ["user", "item"]}]
OF_USER = [
    {"name": "brand", "kind": "categorical"},
    {"name": "tags", "kind": "multi_valued", "separator": "|"},
    {"name": "price", "kind": "numeric"},
    {"name": "look", "kind": "vector", "size": 3},
    {"name": "title", "kind": "text", "encoder": "./encoder", "size": 3},
]
EVERYTHING = [
    *CROSSED,
    BEFORE,
    *(feature | {"attribute_of": "user"} for feature in OF_USER),
    {"name": "friends", "kind": "sequence", "of": "user", "column": "user"},
    {"name": "age", "kind": "bucketised", "boundaries": [3]},
    {"name": "hour", "kind": "hour_of_day"},
    {"name": "day", "kind": "day_of_week"},
]
TAGS = {"name": "tags", "kind": "multi_valued", "separator": "|"}
CROSSES = [{"name": f"by_{of}", "kind": "cross", "of": ["user", of]} for of in ("brand", "tags")]
IDS = {"user": "user", "item": "item"}
PAIRS = {"pairs": {"of": [["user", "item"]]}}
STATISTICS = {"statistics": {"windows": ["1h"]}}
HIDING = {"event": "type", "weights": {"view": 1, "hide": -1}}
JOBS = {
    "plain": PAIRS,
    "regression": PAIRS | {"label": {"column": "spent", "loss": "squared"}},
    "everything": STATISTICS | {"features": EVERYTHING, "model": {"kind": "dcn"}},
    "exported": PAIRS | {"features": CROSSED, "calibration": {"by": "user", "values": [ADA]}},
    "crosses": PAIRS | {"features": [USER, ITEM, BRAND, TAGS, *CROSSES], "model": {"kind": "fm"}},
    "labels": {"features": CROSSED, "model": {"kind": "deepfm"}, "label": None}
    | {"labels": [{"column": "click"}, {"column": "spent", "loss": "squared"}]},
    "torch": {"features": CROSSED}
    | {
        "model": {
            "kind": "torch",
            "module": "tests.recommend.model.scorers:Product",
            "served_by": "torch",
        }
    },
    "on a base": {"base": {"job": "base/job.yaml"}},
    "bandit": {"model": None, "bandit": {"item": "item", "context_size": 16}},
    "retrieval": {"features": [*CROSSED, BEFORE], "model": {"kind": "fm"}}
    | {"serve": {"recommend": {"item": "item", "selection": {"user": "user"}}}},
    "next item": {"model": {"kind": "recommender", **IDS, **HIDING}, "label": None, "train": {}},
    "feed": {"model": {"kind": "recommender", **IDS}},
    "scored feed": STATISTICS | {"features": CROSSED, "model": {"kind": "fm"}, "candidates": IDS},
}
LOG = [
    record
    | {"user": f"person-{record['user']}", "title": "red", "type": "view" if at % 3 else "hide"}
    for at, record in enumerate(records(600, items=40))
]


def write_job(folder, keys):
    folder.mkdir(exist_ok=True)
    if keys.get("features") is EVERYTHING:
        write_encoder(folder / "encoder")
    if "base" in keys:
        train(write_job(folder / "base", {}))
        assert ps_admin("snapshot", "create", "-t", str(folder / "base/store")).exit_code == 0
    usual = {"features": [USER, ITEM], "model": {"kind": "logistic"}}
    usual["train"] = {"metrics": {"group_by": ["user"]}}
    return shop_job(folder, LOG, **usual | keys)


def responses(job, *users):
    """Return each user's response on each path that the job has."""
    model = trilith.load(job.with_name("store"))
    copied = deepcopy(model)
    predictor = open_job_store(job).predictor(SystemClock())
    return [user_responses(model, copied, predictor, user) for user in users]


def user_responses(model, copied, predictor, user):
    spec, by_path = predictor.spec, {}
    if spec.recommended:
        for name, each in (("recommend", model), ("copy", copied)):
            best = each.recommend({"user": user}, 8, request_id="1")
            by_path[name] = [*best.items, *best.probabilities]
        if not spec.selection:
            by_path["guest"] = model.recommend(guest=user).items
        return by_path
    context, items = {"user": user}, [{"item": f"i{n}"} for n in range(8)]
    if "by_tags" in spec.layout.field_names:
        items = [item | {"tags": "|".join("abc"[: n % 4])} for n, item in enumerate(items)]
    reader = FastPathReader(spec, 100, None)
    request = reader.decode(row_wise_request(context, items).SerializeToString())
    features = reader.extract_features(request, FIRST_S * 10**6)
    rows = [dict.fromkeys(spec.columns) | context | item | {"ts": FIRST_S} for item in items]
    return {
        "fast": predictor.predict_from_features(features).probabilities,
        "general": predictor.predict(query(predictor, context, items)).probabilities,
        "explain": predictor.explain(query(predictor, context, items[:1])).probability,
        "score": model.predict(rows),
        "one": [model.predict_one(row) for row in rows],
        "copy": copied.predict(rows),
    }


def sampled_users(job):
    """Return the user of each example in the store's file, without applying the list of deletions."""
    file = job.with_name("store") / RECENT_EXAMPLES
    if not file.exists():
        return []
    return (RecentExamples.decode(file.read_bytes()).ids["user"].fids & IDENTITY_MASK).tolist()


def test_the_jobs_have_every_kind(tmp_path):
    kinds = {MODELS["counting"]}  # a probe for tests, which makes no predictions
    for name, keys in JOBS.items():
        job = load_job(write_job(tmp_path / name, keys))
        config = resolve_job_config(job)
        spec, pipeline = config.examples.features, Pipeline.from_model(config.make_model())
        kinds.update(map(type, [*spec.features, *spec.enrichers, job.settings.model]))
        kinds.update(stage for stage in STAGES if stage.is_used(pipeline.spec))
    state = [*(make.__self__ for make in ENRICHERS), *CountingEnricher.__subclasses__()]
    assert not {*KINDS.values(), *MODELS.values(), *STAGES, *state} - kinds


@pytest.mark.parametrize("name", JOBS)
def test_a_deleted_user_is_a_stranger(tmp_path, name):
    train(job := write_job(tmp_path, JOBS[name]))
    ada, bob, stranger = responses(job, ADA, BOB, STRANGER)
    assert not [path for path in ada if np.array_equal(ada[path], stranger[path])]
    has_sample = name not in ("next item", "feed")
    users = [value_identity(record["user"]) for record in LOG] if has_sample else []
    assert sampled_users(job) == users
    assert OfflineStore.open(str(tmp_path / "store")).forget("user", [ADA]).is_complete
    assert sampled_users(job) == [user for user in users if user != value_identity(ADA)]
    np.testing.assert_equal(responses(job, ADA, BOB), [stranger, bob])
    shown = repr(trilith.load(tmp_path / "store").metrics)
    # The base model has trained on the same records, so the metrics leave them out.
    has_groups = name not in ("next item", "on a base")
    assert (ADA in shown, BOB in shown) == (False, has_groups)
    if name == "exported":
        assert export(job, "--format", "onnx", "--job", job).exit_code == 0
        exported = exported_predict(job)([{"user": ADA, "item": f"i{n}"} for n in range(8)])
        np.testing.assert_allclose(exported[:, 0], stranger["general"], atol=1e-5)
    train(job)
    saved = msgpack.packb(read_worker_state(open_job_store(job).manifest).metrics)
    assert (ADA.encode() in saved, BOB.encode() in saved) == (False, has_groups)


def test_a_deleted_id_that_is_also_a_number_becomes_a_missing_number(tmp_path):
    features = [USER, ITEM, {"name": "number", "kind": "numeric", "column": "user"}]
    keys = {"features": features, "model": {"kind": "logistic"}, "pairs": "auto"}
    train(job := shop_job(tmp_path, records(600, items=40), **keys))
    other, missing = responses(job, 4, None)
    stranger = missing["general"]
    assert ps_admin("forget", "user", "3", "--yes", "-t", str(tmp_path / "store")).exit_code == 0
    deleted, kept = responses(job, 3, 4)
    np.testing.assert_equal(kept, other)
    assert export(job, "--format", "onnx", "--job", job).exit_code == 0
    exported = exported_predict(job)([{"user": 3, "item": f"i{n}"} for n in range(8)])
    for path, scores in (deleted | {"export": exported[:, 0]}).items():
        np.testing.assert_allclose(scores, stranger[: np.size(scores)], atol=1e-5, err_msg=path)


def joined(*columns):
    return ["|".join(map(str, values)).upper() for values in zip(*columns, strict=True)]


def test_ids_that_are_computed_from_a_deleted_user_are_unseen(tmp_path):
    inputs = {"alias": ["user"], "both": ["user", "item"], "code": ["item"]}
    computed = {
        name: {"function": f"{__name__}:joined", "of": dict.fromkeys(of, "text")}
        for name, of in inputs.items()
    }
    features = [USER, ITEM, *({"name": name, "kind": "categorical"} for name in inputs)]
    train(job := write_job(tmp_path, {"computed": computed, "features": features}))

    def predict():
        predictor = open_job_store(job).predictor(SystemClock())
        users = [{"user": user} for user in (ADA, BOB, "stranger")]
        return predictor.predict(query(predictor, {"item": "i1"}, users)).probabilities.tolist()

    ada, bob, stranger = predict()
    assert len({ada, bob, stranger}) == 3
    assert ps_admin("forget", "user", ADA, "--yes", "-t", str(tmp_path / "store")).exit_code == 0
    assert predict() == [stranger, bob, stranger]


def test_no_later_file_of_the_store_has_the_original_id(tmp_path):
    keys = {"features": [USER | {"keep_names": True}, ITEM, BEFORE], "guard": {}}
    keys["train"] = {"metrics": {"group_by": ["user"], "impression": "user"}}
    log = [*LOG, LOG[-1] | {"user": ADA, "click": ADA}, LOG[-1] | {"user": ADA}]
    train(job := shop_job(tmp_path, log, **keys))
    earlier = {*(tmp_path / "store").rglob("*")}
    assert ps_admin("forget", "user", ADA, "--yes", "-t", str(tmp_path / "store")).exit_code == 0
    train(job)
    later = [path for path in {*(tmp_path / "store").rglob("*")} - earlier if path.is_file()]
    saved = repr(read_worker_state(open_job_store(job).manifest)).encode()
    saved += b"".join(path.read_bytes() for path in later)
    assert (ADA.encode() in saved, BOB.encode() in saved) == (False, True)
