"""Predict over HTTP and JSON says what it says over gRPC, to the same callers, within the same limits."""

from __future__ import annotations

import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from openapi_spec_validator import validate

from tests.certificates import Authority
from tests.conditions import until
from tests.serving.world import (
    CONTEXT,
    DEADLINE_S,
    NOW_US,
    SPEC,
    TWO,
    block,
    make_model,
    make_world,
)
from tests.web import Web, number_formats
from trilith.base.clock import SystemClock
from trilith.base.rpc.http_server import HttpServer
from trilith.base.rpc.tls import Tls
from trilith.base.rpc.tokens import TokenSource
from trilith.serving.client import PredictClient
from trilith.serving.config import ServingConfig
from trilith.serving.errors import BusyError, ConfigError, RequestRefusedError, ServerStartError
from trilith.serving.exploration.policies import EpsilonGreedy, Explore
from trilith.serving.predict.predictor import Predictor
from trilith.serving.starting import http_url

pytestmark = pytest.mark.system

WITH_HTTP = ServingConfig(http_port=0)
USUAL = {"context": CONTEXT, "candidates": TWO}


@contextmanager
def served(world=None, **settings):
    with (world or make_world()).server(replace(WITH_HTTP, **settings)) as server:
        yield server, Web(http_url(server))


@contextmanager
def blocked_predictions(world, monkeypatch):
    """Predictions begin, and go on once the block has ended; gives what tells that one has begun."""
    begun, go, predict = threading.Event(), threading.Event(), world.predictor.predict_from_features

    def wait_then_predict(*given):
        begun.set()
        go.wait(DEADLINE_S)
        return predict(*given)

    monkeypatch.setattr(world.predictor, "predict_from_features", wait_then_predict)
    try:
        yield begun
    finally:
        go.set()


@pytest.fixture(scope="module")
def both():
    with served() as (server, web), PredictClient(server.target, timeout_s=DEADLINE_S) as client:
        yield web, client


_IDS = st.one_of(
    st.integers(0, 60),
    st.integers(-(1 << 70), 1 << 70),
    st.sampled_from(["3", "3.0", "ä", "", 3.0, 2.5, True, None]),
)
_CANDIDATES = st.fixed_dictionaries(
    {"item_id": _IDS},
    optional={"tags": st.lists(_IDS, max_size=3), "price": st.sampled_from([1, 2.5, "4", None])},
)
_ALIKE = st.fixed_dictionaries({"item_id": st.integers(0, 60), "price": st.sampled_from([1, 2.5])})


@settings(max_examples=300)
@given(_IDS, st.lists(_CANDIDATES, min_size=1, max_size=4) | st.lists(_ALIKE, min_size=1))
def test_http_and_grpc_return_the_same_probabilities(both, user, candidates) -> None:
    web, client = both
    context = {"user_id": user, "position": 1}
    wanted = client.predict(context, candidates, event_ts_us=NOW_US)
    requested = {"context": context, "candidates": candidates, "event_ts_us": NOW_US}
    response = web.ask("/v1/predict", {**requested, "request_id": 7}).body
    assert response["probabilities"] == wanted.probabilities.tolist()
    assert (response["request_id"], response["unknown_fids"]) == ("7", wanted.unknown_fids)
    assert response["version"]["shards"][0]["epoch"] == 1


@pytest.mark.parametrize(
    ("context", "candidates"),
    [
        ({"colour": "red", **CONTEXT}, TWO),
        (CONTEXT, [{"item_id": 1}, {"item_id": 2, "colour": "red"}]),
        ({"item_id": 1, **CONTEXT}, TWO),
        ({"user_id": 3}, TWO),
        (CONTEXT, [{"item_id": 1, "age": 3}, {"item_id": 2, "age": "old"}]),
        (CONTEXT, []),
    ],
)
def test_invalid_request_gets_the_same_error_as_over_grpc(both, context, candidates) -> None:
    web, client = both
    with pytest.raises(RequestRefusedError) as rejected:
        client.predict(context, candidates)
    status, code, message = web.ask(
        "/v1/predict", {"context": context, "candidates": candidates}
    ).error
    assert (status, code) == (400, "INVALID_ARGUMENT")
    assert str(rejected.value).endswith(f"{code}: {message}")


@pytest.mark.parametrize(
    ("body", "reported"),
    [
        (b"", "the request body is empty"),
        (b"user=7", "JSON is malformed"),
        (b'{"candidates": [{"item_id": "\xff"}]}', "cannot be decoded"),
        (b'{"candidates": [{"item_id": "\\ud800"}]}', "cannot be decoded"),
        (b'{"candidates": [{"item_id": %b}]}' % (b"[" * 100_000), "cannot be decoded"),
        (b'{"candidates": [{"item_id": %b}]}' % (b"9" * 5_000), "cannot be decoded"),
        ({"context": CONTEXT}, "missing required field `candidates`"),
        ({**USUAL, "candidate": []}, "unknown field `candidate`"),
        ({**USUAL, "candidates": {"item_id": 1}}, "Expected `array`, got `object`"),
        ({**USUAL, "candidates": [{"item_id": {"int": 7}}]}, "feature 'item_id', candidate 0"),
        ({**USUAL, "event_ts_us": -1}, "event_ts_us is -1"),
        ({**USUAL, "event_ts_us": 1_800_000_000}, "looks like seconds"),
        ({**USUAL, "event_ts_us": 1_800_000_000_000}, "looks like milliseconds"),
        ({**USUAL, "event_ts_us": 1_800_000_000 * 10**9}, "looks like nanoseconds"),
        ({**USUAL, "explore": {}}, "no uncertainty estimates"),
        ({**USUAL, "places": 2, "explore": {"places": 1}}, "explore.places is 1"),
        ({**USUAL, "places": -1}, "places"),
        ({**USUAL, "explore": {"thompson": {}, "ucb": {}}}, "several policies"),
        ({**USUAL, "candidates": [{}] * 10_001}, "accepts at most 10000"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_malformed_request_is_rejected_with_a_reason(both, body, reported) -> None:
    status, code, message = both[0].ask("/v1/predict", body).error
    assert (status, code) == (400, "INVALID_ARGUMENT")
    assert reported in message


def test_json_with_a_bom_and_an_empty_array_as_context_is_accepted(both) -> None:
    body = b'\xef\xbb\xbf{"context": [], "candidates": [{"position": 1, "item_id": 1}]}'
    assert both[0].ask("/v1/predict", body).status == 200


def test_exploration_returns_the_same_slate_as_over_grpc(both) -> None:
    web, client = both
    candidates = [{"item_id": item} for item in range(9)]
    explore = Explore(EpsilonGreedy(0.5), 3)
    wanted = client.predict(CONTEXT, candidates, request_id="r", explore=explore).slate
    requested = {**USUAL, "candidates": candidates, "request_id": "r"}
    requested["explore"] = {"epsilon_greedy": {"epsilon": 0.5}, "places": 3}
    choices = web.ask("/v1/predict", requested).body["choices"]
    assert [choice["candidate"] for choice in choices] == wanted.candidates.tolist()


def test_model_endpoint_lists_the_features(both) -> None:
    web, _ = both
    features = {feature["name"]: feature for feature in web.ask("/v1/model").body["features"]}
    assert features["position"]["required"]
    assert features["tags"]["multi_valued"]
    assert web.ask("/v1/model?model=other").error[:2] == (404, "NOT_FOUND")
    assert "no parameter 'name'" in web.ask("/v1/model?name=other").error[2]


def test_unknown_path_or_method_error_lists_the_valid_ones(both) -> None:
    web, _ = both
    assert "POST /v1/predict" in web.send_unchecked("/predict").error[2]
    response = web.send_unchecked("/v1/predict")
    assert (response.status, response.headers["Allow"]) == (405, "POST")


def test_api_document_is_valid_openapi(both) -> None:
    validate(both[0].document)


def test_all_numbers_in_the_openapi_document_are_64_bit(both) -> None:
    assert set(number_formats(both[0].document["components"])) == {"int64", "double"}


def test_cross_origin_calls_require_a_service_with_tokens(both) -> None:
    page = {"Origin": "https://shop.test"}
    preflight = {**page, "Access_Control_Request_Method": "POST"}
    denied = both[0].send_unchecked("/v1/predict", verb="OPTIONS", **preflight)
    assert (denied.status, "serve.tokens" in denied.error[2]) == (403, True)
    for response in (denied, both[0].ask("/v1/predict", USUAL, **page)):
        assert "Access-Control-Allow-Origin" not in response.headers
    with served(tokens=(TokenSource("a-shop-token"),)) as (_, web):
        allowed = web.send_unchecked("/v1/predict", verb="OPTIONS", **preflight)
        assert "Authorization" in allowed.headers["Access-Control-Allow-Headers"]
        with_token = web.ask("/v1/predict", USUAL, Authorization="Bearer a-shop-token", **page)
        answers = allowed, with_token, web.ask("/v1/predict", USUAL, **page)
    assert [response.status for response in answers] == [200, 200, 401]
    assert {response.headers["Access-Control-Allow-Origin"] for response in answers} == {"*"}


def test_without_tokens_only_listed_origins_and_the_own_origin_are_served() -> None:
    with served(origins=("https://shop.test",)) as (_, web):
        for status, origin, more_headers in [
            (403, "https://other.test", {"Content_Type": "text/plain"}),
            (403, "https://shop.test.other.test", {}),
            (403, "null", {}),
            (403, "http://127.0.0.1:1", {"Sec_Fetch_Site": "same-site"}),
            (403, "http://rebound.test:80", {"Host": "rebound.test:80"}),
            (200, "https://proxy.test", {"Sec_Fetch_Site": "same-origin"}),
            (200, f"http://{web.address}", {}),
        ]:
            response = web.ask("/v1/predict", USUAL, Origin=origin, **more_headers)
            assert response.status == status, origin
            assert "Access-Control-Allow-Origin" not in response.headers
        page = {"Origin": "https://shop.test", "Access_Control_Request_Method": "POST"}
        for reply in (
            web.send_unchecked("/v1/predict", verb="OPTIONS", **page),
            web.ask("/v1/predict", USUAL, **page),
        ):
            assert (reply.status, reply.headers["Access-Control-Allow-Origin"]) == (
                200,
                page["Origin"],
            )


def test_an_idle_connection_is_closed_after_the_configured_timeout() -> None:
    with served(http_idle_timeout_s=0.05) as (_, web), closing(web.connect()) as connection:
        assert web.send(connection, "/healthz").status == 200
        assert connection.sock.recv(1) == b""


def test_the_declared_charset_of_a_body_is_used(both) -> None:
    body = '{"requestId": "Zoë", "candidates": [{"position": 1, "item_id": 1}]}'.encode("latin-1")
    response = both[0].ask("/v1/predict", body, Content_Type="text/plain; charset=ISO-8859-1")
    assert response.body["request_id"] == "Zoë"


def test_a_server_has_no_port_until_it_listens() -> None:
    """A replica that waits to take over must not advertise port 0."""
    assert HttpServer((), SystemClock()).port is None


def test_server_is_live_before_ready_and_still_responds_while_draining() -> None:
    world = make_world(ready=False)
    with served(world) as (server, web):
        assert (web.ask("/healthz").status, web.ask("/readyz").status) == (200, 503)
        assert web.ask("/v1/predict", USUAL).error[:2] == (503, "UNAVAILABLE")
        world.replica.apply(block(1))
        assert web.ask("/readyz").status == 200
        server.mark_not_ready()
        assert (web.ask("/healthz").status, web.ask("/readyz").status) == (200, 503)
        response = web.ask("/v1/predict", USUAL)
        assert (response.status, response.headers["Connection"]) == (200, "close")
    assert web.status("/healthz") is None


def test_stop_finishes_in_flight_calls_without_waiting_for_idle_clients(world, monkeypatch) -> None:
    with (
        served(world, grace_s=10 * DEADLINE_S) as (server, web),
        closing(web.connect()) as idle,
        ThreadPoolExecutor() as threads,
    ):
        web.send(idle, "/healthz")
        with blocked_predictions(world, monkeypatch) as begun:
            response = threads.submit(web.send_unchecked, "/v1/predict", USUAL)
            assert begun.wait(DEADLINE_S)
            stopped = threads.submit(server.stop)
            until(lambda: web.status("/healthz") is None)
        assert response.result().status == 200
        assert stopped.result(DEADLINE_S)


def test_calls_beyond_the_limit_are_rejected_but_health_checks_succeed(world, monkeypatch) -> None:
    with served(world, max_concurrent_requests=1) as (server, web), ThreadPoolExecutor() as threads:
        with blocked_predictions(world, monkeypatch) as begun:
            first = threads.submit(web.send_unchecked, "/v1/predict", USUAL)
            assert begun.wait(DEADLINE_S)
            second = web.ask("/v1/predict", USUAL)
            assert web.ask("/readyz").status == 200
        assert (second.status, second.headers["Retry-After"]) == (429, "1")
        assert first.result().status == 200
        labels = {"method": "Predict", "code": "RESOURCE_EXHAUSTED"}
        counted = server.metrics.registry.get_sample_value("trilith_serving_requests_total", labels)
        assert counted == 1


def test_nothing_is_computed_after_the_deadline(both) -> None:
    web, _ = both
    assert web.ask("/v1/predict", USUAL, Timeout_Ms="0").error[:2] == (504, "DEADLINE_EXCEEDED")
    assert web.ask("/v1/predict", USUAL, Timeout_Ms="60000").status == 200
    assert (
        "an integer number of milliseconds"
        in web.ask("/v1/predict", USUAL, Timeout_Ms="1s").error[2]
    )


def test_internal_error_is_logged_as_an_incident(world, monkeypatch, caplog) -> None:
    with served(world) as (server, web):
        monkeypatch.setattr(server.router, "decode", lambda _: 1 / 0)
        status, _, message = web.ask("/v1/predict", USUAL).error
    assert status == 500
    assert message.split()[-1] in caplog.text


def test_token_is_required_and_shares_its_rate_limit_with_grpc() -> None:
    with served(tokens=(TokenSource("a-shop-token", calls_per_s=0.001),)) as (server, web):
        assert web.ask("/readyz").status == 200
        assert web.ask("/v1/model").error == (
            401,
            "UNAUTHENTICATED",
            "a token is required, but none was sent",
        )
        assert web.ask("/v1/predict", USUAL, Authorization="Bearer ÿ").status == 401
        web = Web(http_url(server), token="a-shop-token")  # noqa: S106
        assert web.ask("/v1/predict", USUAL).status == 200
        assert int(web.ask("/v1/predict", USUAL).headers["Retry-After"]) > 900
        with PredictClient(server.target, token="a-shop-token") as client, pytest.raises(BusyError):  # noqa: S106
            client.predict(CONTEXT, TWO)


def test_tls_requires_a_client_certificate_and_reloads_the_server_certificate(tmp_path) -> None:
    authority = Authority(tmp_path)
    tls = Tls(*authority.sign("server", host="first.test"), authority.cert)
    context = ssl.create_default_context(cafile=authority.cert)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT

    def shown() -> str:
        with closing(web.connect()) as connection:
            assert web.send(connection, "/v1/predict", USUAL).status == 200
            return connection.sock.getpeercert()["subjectAltName"][0][1]

    with served(tls=tls) as (server, plain):
        web = Web(http_url(server), context)
        assert (plain.status("/healthz"), web.status("/healthz")) == (None, None)
        context.load_cert_chain(*authority.sign("shop"))
        assert shown() == "first.test"
        authority.sign("server", host="second.test")
        assert shown() == "second.test"


def test_non_loopback_port_requires_tokens() -> None:
    with pytest.raises(ConfigError, match="without authentication"):
        ServingConfig(http_host="0.0.0.0", http_port=8080)  # noqa: S104  # nothing listens


def test_port_in_use_is_reported(world) -> None:
    with served() as (first, _):
        second = world.server(replace(WITH_HTTP, http_port=first.http_port))
        with pytest.raises(ServerStartError, match=r"HTTP address .* in use"):
            second.start()
        second.stop(0)


def test_slate_has_no_duplicate_items() -> None:
    world = make_world()
    predictor = Predictor(replace(SPEC, item="item"), make_model, world.replica, world.clock)
    candidates = [{"item_id": item} for item in (1, "1", 2, 1)]
    with (
        served(replace(world, predictor=predictor)) as (server, web),
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        slate = client.predict(CONTEXT, candidates, explore=Explore(EpsilonGreedy(1.0), 3)).slate
        body = web.ask("/v1/predict", {"context": CONTEXT, "candidates": candidates, "places": 3})
        shared = client.predict(CONTEXT | {"item_id": 1}, [{"price": 1}, {"price": 2}], places=2)
    assert (sorted(slate.candidates), slate.propensities.tolist()) == ([0, 2], [0.5, 1.0])
    assert sorted(choice["candidate"] for choice in body.body["choices"]) == [0, 2]
    assert sorted(shared.slate.candidates) == [0, 1]
