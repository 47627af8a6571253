"""Sessions, guests, similar items and reasons, for both kinds of job and through every client."""

import json
import pickle
import threading
import urllib.error
import urllib.request
import warnings
from functools import cache

import numpy as np
import pyarrow as pa
import pytest
from typer.testing import CliRunner

import trilith
from tests.conditions import until
from tests.e2e.serving import serving
from tests.e2e.shop import open_job_store
from trilith.base.clock import SystemClock
from trilith.cli.app import app
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.job.schema.document import read_document
from trilith.serving.client import PredictClient
from trilith.serving.config import ImpressionSettings
from trilith.serving.errors import BadRequestError
from trilith.serving.server.handlers import ModelHandlers
from trilith.serving.server.impressions import ImpressionSink
from trilith.serving.server.server import PredictServer
from trilith.serving.server.traffic_split import TrafficSplit

pytestmark = pytest.mark.system


ITEMS, BEGIN_S = 20, 1_700_000_000
READ = {"name": "read", "kind": "history", "of": "item", "by": "user", "last": 3}
# In the order of time. The guest's items are 1, 5 and 9, and the user's are 3 and 7.
LOGIN = [("anon", 1), ("ada", 3), ("anon", 5), ("ada", 7), ("anon", 9)]


@cache
def log():
    """Each user likes either the even items or the odd ones."""
    rng = np.random.default_rng(0)
    users, items = rng.integers(2_000, size=12_000), rng.integers(ITEMS, size=12_000)
    rows = [
        (f"u{user}", item, user % 2 == item % 2) for user, item in zip(users, items, strict=True)
    ]
    rows += [(user, item, True) for user, item in LOGIN]
    return [
        {"ts": BEGIN_S + at, "user": user, "item": int(item), "click": int(click)}
        for at, (user, item, click) in enumerate(rows)
    ]


def trained(kind, history=READ):
    if kind == "recommender":
        return trilith.Model(kind, time="ts").fit([record for record in log() if record["click"]])
    keys = {"features": ["user", "item", history], "serve": {"recommend": {"item": "item"}}}
    return trilith.Model(kind, label="click", time="ts", **keys).fit(log())


@cache
def shared_model(kind):
    """Return a trained model that no test may train further."""
    return trained(kind)


@pytest.fixture(scope="module", params=["recommender", "fm"])
def model(request):
    return shared_model(request.param)


@pytest.fixture(scope="module")
def servers(model, tmp_path_factory):
    """Serve the saved model, and yield its gRPC address and its HTTP URL."""
    folder = tmp_path_factory.mktemp("saved")
    model.save(folder)
    served = model.settings.get("serve", {}) | {"listen": "127.0.0.1:0", "http": "127.0.0.1:0"}
    keys = read_document(folder / "job.yaml", {}).root
    (folder / "http.yaml").write_text(json.dumps({**keys, "serve": served, "admin": None}))
    with serving(resolve_plan(load_job(folder / "http.yaml"))) as run:
        with trilith.Client(run.addresses, timeout_s=60.0) as client:
            until(lambda: client.recommend().among == ITEMS, "all items are known")
        yield run.addresses[0], run.fleet.replica_processes[0].http_url


def post(url, body):
    try:
        with urllib.request.urlopen(url, json.dumps(body).encode(), timeout=60) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return json.load(error)


def missing_items(found):
    return set(range(ITEMS)) - set(map(int, found.items))


@pytest.mark.parametrize("session", [[2, 4], [1, 3]])
def test_session_personalizes_results_for_an_anonymous_visitor(model, session):
    found = model.recommend(session=session, k=4)
    assert {int(item) % 2 for item in found.items} == {session[0] % 2}
    assert set(found.reasons) <= {f"after {item}" for item in session}
    assert missing_items(model.recommend(session=range(7), k=ITEMS)) == set(range(7))


def test_an_unknown_user_or_item_gets_popular_items(model):
    for found in (model.recommend("nobody", 3), model.recommend(k=3), model.similar("nothing", 3)):
        assert found.reasons == ("popular",) * 3


def test_a_guests_history_is_merged_at_login(model):
    assert missing_items(model.recommend("ada", ITEMS)) == {3, 7}
    assert missing_items(model.recommend(k=ITEMS, guest="anon")) == {1, 5, 9}
    assert missing_items(model.recommend("ada", ITEMS, guest="anon", session=[0])) == {
        0,
        1,
        3,
        5,
        7,
        9,
    }
    assert model.recommend("ada", guest="ada").items == model.recommend("ada").items
    assert not missing_items(model.recommend("ada", ITEMS, guest="anon", include_had=True))


def test_repeated_guest_events_keep_earlier_items_excluded(model):
    own = pickle.loads(pickle.dumps(model))  # noqa: S301
    event = {"user": "anon", "item": 9, "click": 1}
    own.partial_fit([{**event, "ts": BEGIN_S + 12_100 + at} for at in range(3)])
    assert missing_items(own.recommend("ada", ITEMS, guest="anon")) == {1, 3, 5, 7, 9}


def test_histories_are_merged_in_time_order_and_can_be_passed_by_name():
    model = shared_model("fm")
    merged = model.recommend("ada", ITEMS, guest="anon", include_had=True)
    assert merged.reasons[merged.items.index("7")] == "seen before"
    for given in (
        model.recommend("ada", ITEMS, session=[5, 7, 9], include_had=True),
        model.recommend({"user": "ada", "read": [9, 7, 5, 0]}, ITEMS, include_had=True),
    ):
        assert given.items == merged.items
        np.testing.assert_allclose(given.probabilities, merged.probabilities, atol=1e-6)
    assert missing_items(model.recommend({"read": [9, 7, 5, 0]}, ITEMS)) == {9, 7, 5, 0}


def test_similar_items_belong_to_the_same_taste_group(model):
    found = model.similar(3, 4, exclude=[5])
    assert {int(item) % 2 for item in found.items} == {1}
    assert not {"3", "5"} & set(found.items)
    assert found.reasons == ("similar to 3",) * 4


def test_ids_are_equivalent_across_data_types(model):
    expected = model.recommend(session=[2, 4], exclude=6).items
    for session in (["2", "4"], np.array([2.0, 4.0]), iter([2, None, 4])):
        assert model.recommend(session=session, exclude=["6"]).items == expected


def test_recommendations_track_training_without_a_background_thread(model):
    own = pickle.loads(pickle.dumps(model))  # noqa: S301
    threads = set(threading.enumerate())
    assert own.recommend("ada").items == model.recommend("ada").items
    event = {"ts": BEGIN_S + 12_100, "user": "cy", "click": 1}
    own.learn_one({**event, "item": 11})
    own.partial_fit([{**event, "item": 13}, {**event, "user": "bo", "item": "new"}])
    assert set(own.recommend("cy", 99).items) == {*map(str, range(ITEMS)), "new"} - {"11", "13"}
    assert set(threading.enumerate()) <= threads  # a thread of an earlier test may have ended


def test_every_client_gets_the_same_response_as_the_model(model, servers):
    address, url = servers
    command = ["recommend", "-t", address, "--timeout", "60", "-k", "5", "--exclude", "11"]
    options = {"k": 5, "exclude": [11]}
    visit = {"session": [13, 15], "guest": "anon", **options}
    flags = ["-x", "user=ada", "--session", "13", "--session", "15", "--guest", "anon"]
    with trilith.Client(address, timeout_s=60.0) as client:
        cases = [
            (
                model.recommend("ada", **visit),
                client.recommend({"user": "ada"}, **visit),
                post(f"{url}/v1/recommend", {"context": {"user": "ada"}, **visit}),
                flags,
            ),
            (
                model.similar(3, **options),
                client.similar(3, **options),
                post(f"{url}/v1/similar", {"similar_to": 3, **options}),
                ["--similar-to", "3"],
            ),
        ]
    for expected, over_grpc, over_http, own in cases:
        assert (over_grpc.items, over_grpc.reasons) == (expected.items, expected.reasons)
        assert over_grpc.among == expected.among == ITEMS
        printed = json.loads(CliRunner().invoke(app, [*command, *own, "--json"]).output)
        for found in (over_http, printed):
            assert (*found["items"], *found["reasons"]) == (*expected.items, *expected.reasons)
            np.testing.assert_allclose(found["probabilities"], expected.probabilities, atol=1e-5)
        assert expected.reasons[0] in CliRunner().invoke(app, [*command, *own]).output


@pytest.mark.parametrize(
    ("route", "body", "message"),
    [
        ("recommend", {"session": [1] * 10_001}, "session has 10001 items"),
        ("recommend", {"session": [[1]]}, "use strings or numbers"),
        ("similar", {"similar_to": [1] * 10_001}, "similar_to has 10001 items"),
        ("similar", {"similar_to": [None]}, "send at least one ID"),
    ],
)
def test_server_rejects_invalid_list_fields_in_requests(servers, route, body, message):
    assert message in post(f"{servers[1]}/v1/{route}", body)["error"]["message"]


def test_predict_accepts_a_sequence_feature_or_suggests_recommend(model, servers):
    with PredictClient(servers[0], timeout_s=60.0) as client:
        if "label" not in model.settings:
            with pytest.raises(trilith.PredictError, match="use Recommend"):
                client.predict({}, [{"item": 1}])
            return
        expected = model.recommend(session=[2, 4], k=3)
        found = client.predict({"read": [4, 2]}, [{"item": item} for item in expected.items])
        np.testing.assert_allclose(found.probabilities, expected.probabilities, atol=1e-6)
        with pytest.raises(trilith.PredictError, match="send it in the context"):
            client.predict({}, [{"read": [4]}])


def test_invalid_calls_raise_errors_that_suggest_a_fix():
    rows = [record for record in log()[:50] if record["click"]]
    model = trilith.Model("recommender")
    with pytest.raises(trilith.NotFittedError, match="recommend needs a trained model"):
        model.recommend("ada")
    plain = {"label": "click", "features": ["user", "item"]}
    linear = trilith.Model("logistic", serve={"recommend": {"item": "item"}}, **plain).fit(
        log()[:50]
    )
    for call, error, message in (
        (lambda: model.predict(rows), trilith.SpecError, "call recommend or similar"),
        (lambda: model.predict_one(rows[0]), trilith.SpecError, "call recommend or similar"),
        (lambda: model.learn_one(rows[0], 1), trilith.SpecError, "has no label"),
        (
            lambda: trilith.Model(**plain).fit(log()[:50]).similar(1),
            trilith.SpecError,
            "no item feature",
        ),
        (lambda: linear.recommend(["ada", "bo"]), trilith.SpecError, "takes one user"),
        (lambda: linear.similar(1), BadRequestError, "has no embeddings"),
        (lambda: linear.recommend("ada", guest="anon"), BadRequestError, "stores no history"),
        (lambda: linear.recommend("ada", guest=[1, 2]), BadRequestError, "send one"),
        (lambda: linear.recommend("ada", 2.5), BadRequestError, "must be an integer"),
    ):
        with pytest.raises(error, match=message):
            call()


def stored_predictor(kind, folder, history=None):
    model = shared_model(kind) if history is None else trained(kind, history)
    model.save(folder)
    predictor = open_job_store(folder / "job.yaml").predictor(SystemClock())
    predictor.name = kind
    return predictor


def test_similar_items_are_logged_in_the_order_of_the_response(tmp_path):
    written = []
    sink = ImpressionSink(ImpressionSettings(item="item"), written.append)
    with (
        PredictServer(stored_predictor("fm", tmp_path), SystemClock(), impressions=sink) as server,
        PredictClient(server.target, timeout_s=60.0) as client,
    ):
        found = client.similar(3, 15)
    assert (np.diff(found.probabilities) > 0).any()
    rows = [row for batch in written for row in batch.to_pylist()]
    assert [(row["position"], row["item"]) for row in rows] == [*enumerate(found.items)]


@pytest.mark.parametrize(
    "split", [TrafficSplit("fm", {"recommender": 1.0}), TrafficSplit("recommender")]
)
def test_recommender_takes_no_predict_traffic_from_the_primary_model(tmp_path, split):
    with PredictServer(stored_predictor("fm", tmp_path / "own"), SystemClock()) as server:
        other = stored_predictor("recommender", tmp_path / "other")
        server.router.serve([ModelHandlers(other, server.metrics, SystemClock(), 100)], split)
        with PredictClient(server.target, timeout_s=60.0) as client:
            assert client.predict({"read": [1]}, [{"item": 3}]).model == "fm"
            assert client.recommend({"read": [1]}).model == "recommender"


def test_recommender_impressions_log_the_features_of_other_served_models(tmp_path):
    readers, written = READ | {"of": "user", "by": "item"}, []
    sink = ImpressionSink(ImpressionSettings(item="item"), written.append)
    own = stored_predictor("recommender", tmp_path / "own")
    with (
        PredictServer(own, SystemClock(), impressions=sink) as server,
        PredictClient(server.target, timeout_s=60.0) as client,
    ):
        other = server.prepare(stored_predictor("fm", tmp_path / "other", readers))
        server.serve([other], TrafficSplit("recommender"))
        items = client.recommend({"user": "ada"}, 3).items
        client.predict({"user": "ada"}, [{"item": item} for item in items], model="fm")
    logged = {"recommender": {}, "fm": {}}
    for row in (row for batch in written for row in batch.to_pylist()):
        logged[row["model_name"]][row["item"]] = row["read as served"]
    assert [*map(len, logged["fm"].values())] == [3, 3, 3]
    assert logged["recommender"] == logged["fm"]


def test_fit_warns_about_baskets_in_a_table_in_memory():
    rng = np.random.default_rng(0)
    baskets = ["|".join(map(str, rng.integers(ITEMS, size=1 + at % 3))) for at in range(300)]
    records = [{"user": at % 50, "item": basket} for at, basket in enumerate(baskets)]
    with pytest.warns(trilith.DataWarning, match="item seems to hold lists of items"):
        trilith.Model("recommender").fit(records)


def id_warnings(table, features=None):
    """Return the warnings of a recommender's first fit."""
    keys = {} if features is None else {"features": features}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trilith.Model("recommender", **keys).fit(table)
    return [str(warning.message) for warning in caught]


def test_a_problem_of_both_id_columns_in_memory_gets_one_warning():
    ids = [f"{at % 37} " if at % 9 == 0 else f"{at % 37}" for at in range(300)]
    [warning] = id_warnings({"user": ids, "item": sorted(ids)})
    assert warning.endswith("These columns have the same problem: item")


def test_nested_ids_in_memory_are_checked():
    products = [{"id": f"i{at % 37}" if at % 9 else "undefined"} for at in range(300)]
    features = [
        {"name": "user", "kind": "categorical"},
        {"name": "item", "kind": "categorical", "column": "product.id"},
    ]
    [warning] = id_warnings(pa.table({"user": np.arange(300) % 20, "product": products}), features)
    assert "product.id seems to have placeholders" in warning


def test_the_id_checks_skip_records_that_are_not_utf_8():
    users = pa.array([b"u%d" % (at % 20) if at % 50 else b"caf\xe9" for at in range(300)])
    table = pa.table({"user": users.view(pa.string()), "item": np.arange(300) % 37})
    assert id_warnings(table) == ["6 records were skipped: user is not UTF-8 text"]


def test_a_bestseller_with_attributes_is_not_taken_for_a_placeholder():
    items = [at % 37 if at % 4 else 5 for at in range(600)]
    table = {
        "user": np.arange(600) % 23,
        "item": [f"i{item}" for item in items],
        "brand": [item % 3 for item in items],
    }
    features = [{"name": name, "kind": "categorical"} for name in table]
    features[-1]["attribute_of"] = "item"
    assert id_warnings(table, features) == []


def test_an_unpaired_surrogate_is_rejected_with_its_column():
    with pytest.raises(trilith.RecordsError, match="user has a string with an unpaired surrogate"):
        trilith.Model("recommender").fit([{"user": "a\ud83d", "item": "b"}])


def test_a_column_name_with_an_unpaired_surrogate_is_rejected():
    records = [{"tag\ud83d": index % 5, "click": index % 2} for index in range(20)]
    with pytest.raises(trilith.RecordsError, match=r"column name 'tag\\ud83d' has an unpaired"):
        trilith.Model(label="click").fit(records)
