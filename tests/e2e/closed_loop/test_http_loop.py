"""Clients in curl, Node and PHP use a job over HTTP for predictions, feedback, events and recommendations."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import grpc
import pytest
from typer.testing import CliRunner

from tests.conditions import until
from tests.e2e.closed_loop.test_closed_loop import LOOP, running_loop
from tests.e2e.serving import serving
from tests.e2e.shop import shop_job
from tests.web import DEADLINE_S, Web
from trilith import Between, Client, Not
from trilith.base.rpc.metadata import bearer_metadata
from trilith.base.rpc.tls import Tls
from trilith.base.rpc.tokens import TokenSource
from trilith.cli.app import app
from trilith.ingest import events_pb2 as pb
from trilith.ingest.events_pb2_grpc import EventsStub
from trilith.ingest.events_service.client import EventsClient
from trilith.ingest.events_service.http_endpoints import _insecure_port_reason
from trilith.ingest.events_service.settings import EventsServiceSection
from trilith.ingest.sources.log_source import LogSource
from trilith.job import load_job
from trilith.job.planner import resolve_plan

pytestmark = pytest.mark.system

PAGE = (Path(__file__).parents[3] / "docs" / "reference" / "http-api.md").read_text()
FEATURES = [{"name": name, "kind": "categorical"} for name in ("user", "item")]
SERVE = {**LOOP["serve"], "http": "127.0.0.1:0", "impressions": {"item": "item"}}
# By the language of a block of the page: what runs it, and what it needs.
PROGRAMS = {
    "sh": (["bash", "-euo", "pipefail", "-c"], "curl"),
    "js": (["node", "--input-type=module", "-e"], "node"),
    "php": (["php", "-r"], "php"),
}


def web_of(run, token: str | None = None) -> Web:
    return Web(run.fleet.replica_processes[0].http_url, token=token)


def records_of(stream: Path) -> list[dict]:
    if not stream.exists():
        return []
    source = LogSource(stream, follow=False)
    chunks = (chunk for name in source.partitions() for chunk in source.read(name, 0))
    return [record for chunk in chunks for record in chunk.columns.to_pylist()]


@pytest.fixture(scope="module")
def loop(tmp_path_factory):
    folder = tmp_path_factory.mktemp("loop")
    join = {"labels": {"click": {"window": "10m"}}, "policy": "fake_negatives"}
    with running_loop(folder, features=FEATURES, serve=SERVE, join=join) as (run, _):
        yield web_of(run), folder / "events"


@pytest.mark.parametrize("language", PROGRAMS)
def test_documented_programs_get_predictions_and_send_feedback(loop, language: str) -> None:
    web, events = loop
    command, needed = PROGRAMS[language]
    if shutil.which(needed) is None:
        pytest.skip(f"{needed} is not installed")
    program = re.search(rf"```{language}\n(?:<\?php\n)?(.*?)```", PAGE, re.DOTALL)
    before = len(records_of(events / "actions"))
    done = subprocess.run(
        [*command, program[1].replace("127.0.0.1:8080", web.address)],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        env={**os.environ, "no_proxy": "127.0.0.1"},
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"0\.\d", done.stdout)
    [action] = records_of(events / "actions")[before:]
    assert (action["item"], action["action"]) == ("lamp", "click")

    def shown() -> set[str]:
        found = records_of(events / "impressions")
        return {record["item"] for record in found if record["request_id"] == action["request_id"]}

    until(lambda: shown() == {"lamp", "chair"})


@pytest.mark.parametrize(
    "body",
    [
        b'[{"n": 1},\n {"n":\n 2}]',
        b'{"n": 1}\n{"n": 2}\n',
        b'\xef\xbb\xbf{"n": 1}\r\n{"n": 2}',
    ],
)
def test_records_are_accepted_as_a_json_array_or_json_lines(loop, body: bytes) -> None:
    web, events = loop
    stream = f"of-{len(body)}"
    response = web.ask(f"/v1/events/{stream}", body).body
    assert f"does not train on stream '{stream}'" in response.pop("warning")
    assert response == {"records": 2, "is_repeated": False}
    assert web.ask(f"/v1/events/{stream}", b'{\n"n": 3\n}').body["records"] == 1
    found = records_of(events / stream)
    assert [record["n"] for record in found] == [1, 2, 3]
    assert all(record["event_ts_us"] > 0 for record in found)


def test_resent_records_are_stored_once(loop) -> None:
    web, events = loop
    path = "/v1/events/orders?producer=shop&sequence="
    answers = [web.ask(f"{path}{n}", {"n": n}).body["is_repeated"] for n in (1, 1, 2)]
    assert answers == [False, True, False]
    assert [record["n"] for record in records_of(events / "orders")] == [1, 2]


@pytest.mark.parametrize(
    ("path", "body", "reported"),
    [
        ("/v1/events/a", b'{"n": 1}\n{"n": ', "line 2"),
        ("/v1/events/a", b"", "the request body is empty"),
        ("/v1/events/a", [1], "got `int` - at `$[0]`"),
        ("/v1/events/.service", {"n": 1}, "stream"),
        ("/v1/events/", {"n": 1}, "stream"),
        ("/v1/events/a?producer=shop", {"n": 1}, "and sequence (an integer from 1) together"),
        ("/v1/events/a?producer=shop&sequence=0", {"n": 1}, "sequence"),
        ("/v1/shown", {"request_id": "r"}, "missing required field `items`"),
        ("/v1/shown", {"request_id": "", "items": [1]}, "request_id is missing"),
        ("/v1/events/examples", {"item": 1, "click": 1}, "only the joiner writes"),
        ("/v1/feedback", {"item": "lamp"}, "missing required field `request_id`"),
        ("/v1/feedback", {"request_id": "r"}, "missing required field `item`"),
        ("/v1/feedback", {"request_id": "r", "item": 1, "label": 1}, "unknown field `label`"),
    ],
)
def test_invalid_events_are_rejected_with_a_reason(loop, path: str, body, reported: str) -> None:
    status, _, message = loop[0].ask(path, body).error
    assert status == 400
    assert reported in message


def test_a_response_that_is_reported_as_unused_yields_no_example(tmp_path: Path) -> None:
    join = {"labels": {"click": {"window": "10m"}}}
    with running_loop(tmp_path, features=FEATURES, serve=SERVE, join=join) as (run, _):
        web = web_of(run)
        for request_id in ("used", "timed out"):
            web.ask("/v1/predict", {"request_id": request_id, "candidates": [{"item": "lamp"}]})
        assert (
            web.ask("/v1/feedback", {"request_id": "timed out", "action": "unused"}).body["records"]
            == 1
        )
    result = CliRunner().invoke(app, ["join", str(tmp_path / "job.yaml"), "--to-end"])
    assert "2 impressions, 1 examples, 0 waiting, 1 from unused responses" in result.output
    assert [record["request_id"] for record in records_of(tmp_path / "events" / "examples")] == [
        "used"
    ]


def test_load_tests_and_dry_runs_log_no_impressions(tmp_path: Path) -> None:
    request = {"context": {"user": "u"}, "candidates": [{"item": "lamp"}, {"item": "desk"}]}
    (tmp_path / "log.json").write_text(json.dumps(request))
    with running_loop(tmp_path, features=FEATURES, serve=SERVE) as (run, _):
        load = ["load", run.addresses[0], "--duration", "50ms", "--deadline", "60s"]
        for more in ([], ["--requests", str(tmp_path / "log.json")]):
            assert CliRunner().invoke(app, [*load, *more]).exit_code == 0
        web, request = web_of(run), request | {"request_id": "real", "places": 1}
        dry = web.ask("/v1/predict", request | {"dry_run": True}).body
        assert dry["choices"] == web.ask("/v1/predict", request).body["choices"]
    logged = records_of(tmp_path / "events" / "impressions")
    assert [record["request_id"] for record in logged] == ["real"]


def test_only_items_reported_as_shown_become_examples(tmp_path: Path, caplog) -> None:
    join = {"labels": {"click": {"window": "10m"}}, "policy": "fake_negatives"}
    items = [{"item": name} for name in ("lamp", "chair", "desk")]
    with (
        running_loop(tmp_path, features=FEATURES, serve=SERVE, join=join) as (run, wait_learned),
        Client(run.addresses, run.events_address, timeout_s=DEADLINE_S) as client,
    ):
        web = web_of(run)
        response = client.predict({}, items, request_id="grpc", places=1, will_report=True)
        first, other = (items[response.slate.candidates[0] - n]["item"] for n in (0, 1))
        for name in ("http", "silent"):
            web.ask("/v1/predict", {"request_id": name, "candidates": items, "will_report": True})
        client.shown(response, [first, other])
        web.ask("/v1/shown", {"request_id": "http", "items": ["ad", None, None, "desk"]})
        wait_learned(3)
    result = CliRunner().invoke(app, ["join", str(tmp_path / "job.yaml"), "--to-end"])
    assert "1 reports missing, 1 reports unmatched" in result.output.replace("\n", ", ")
    assert "1 requests set will_report, but no report" in caplog.text + result.output
    assert sorted(
        (record["request_id"], record["position"], record["item"], record["propensity"])
        for record in records_of(tmp_path / "events" / "examples")
    ) == [("grpc", 0, first, 1.0), ("grpc", 1, other, None), ("http", 3, "desk", None)]


def test_web_pages_cannot_send_training_data_to_a_job_without_tokens(loop) -> None:
    paths = [path for path, verbs in loop[0].document["paths"].items() if "post" in verbs]
    assert len(paths) >= 6
    for path in paths:
        response = loop[0].ask(path.format(stream="a"), {"n": 1}, Origin="https://other.test")
        assert response.error[:2] == (403, "PERMISSION_DENIED"), path


def test_feedback_token_allows_only_feedback(tmp_path: Path) -> None:
    for name in ("page", "job"):
        (tmp_path / name).write_text(f"token-of-{name}")
    tokens = [{"file": "page", "feedback_only": True}, {"file": "job"}]
    events = {**LOOP["events"], "tokens": tokens}
    click = {"request_id": "r", "item": "lamp", "action": "click"}
    with running_loop(tmp_path, features=FEATURES, serve=SERVE, events=events) as (run, _):
        page, backend = web_of(run, "token-of-page"), web_of(run, "token-of-job")
        for web, path, body, status in [
            (page, "/v1/feedback?producer=shop&sequence=99", click, 200),
            (page, "/v1/feedback?producer=shop&sequence=99", click, 200),
            (backend, "/v1/feedback?producer=shop&sequence=1", click, 200),
            (page, "/v1/shown", {"request_id": "r", "items": ["lamp"]}, 200),
            (page, "/v1/events/impressions", click, 403),
            (page, "/v1/events/orders", click, 403),
            (page, "/v1/events/actions", {"item": "lamp", "price": 1}, 403),
            (backend, "/v1/events/impressions", click, 200),
        ]:
            assert web.ask(path, body, Origin="https://shop.test").status == status, path
        with EventsClient(run.events_address, token="token-of-page") as client:  # noqa: S106
            client.append("actions", click)
        unchecked = pb.AppendRequest(
            stream="actions", json_lines=json.dumps(click).encode(), on_unusable="APPEND"
        )
        with grpc.insecure_channel(run.events_address) as channel:
            stub = EventsStub(channel)
            for method, request in [
                (stub.Append, unchecked),
                (stub.Describe, pb.DescribeRequest(stream="actions")),
                (stub.Read, pb.ReadRequest(stream="impressions")),
                (stub.Keep, pb.KeepRequest(stream="actions", consumer="page")),
            ]:
                with pytest.raises(grpc.RpcError) as denied:
                    list(method(request, DEADLINE_S, bearer_metadata("token-of-page")))
                assert denied.value.code() == grpc.StatusCode.PERMISSION_DENIED
    assert len(records_of(tmp_path / "events" / "actions")) == 4
    assert len(records_of(tmp_path / "events" / "impressions")) == 1


def test_http_port_enforces_the_access_rules_of_the_events_service() -> None:
    guarded = EventsServiceSection(tokens=(TokenSource("events-token"),))
    plain, mutual = Tls(b"cert", b"key"), Tls(b"cert", b"key", b"clients")
    assert "events.tokens" in _insecure_port_reason(EventsServiceSection(), "0.0.0.0", None)  # noqa: S104
    assert _insecure_port_reason(guarded, "0.0.0.0", None) is None  # noqa: S104
    barred = [
        _insecure_port_reason(EventsServiceSection(tls=theirs), "127.0.0.1", ours) is not None
        for theirs, ours in [(plain, None), (mutual, plain), (plain, plain), (mutual, mutual)]
    ]
    assert barred == [True, True, False, False]


def test_each_service_has_its_own_tokens_also_with_several_processes(tmp_path: Path) -> None:
    for name in ("serve", "events"):
        (tmp_path / name).with_suffix(".token").write_text(f"token-of-{name}")
    sections = {
        "serve": {**SERVE, "processes": 2, "tokens": [{"file": "serve.token"}]},
        "events": {**LOOP["events"], "tokens": [{"file": "events.token", "calls_per_s": 0.001}]},
    }
    requested, click = {"candidates": [{"item": "lamp"}]}, {"request_id": "r", "item": "lamp"}
    with running_loop(tmp_path, features=FEATURES, **sections) as (run, _):
        requesting, telling = web_of(run, "token-of-serve"), web_of(run, "token-of-events")
        until(lambda: requesting.status("/readyz") == 200)
        assert [web.ask("/v1/predict", requested).status for web in (requesting, telling)] == [
            200,
            401,
        ]
        reported = [web.ask("/v1/feedback", click).status for web in (requesting, telling, telling)]
        assert reported == [401, 200, 429]


def test_http_recommendations_match_grpc(tmp_path: Path) -> None:
    serve = {"listen": "127.0.0.1:0", "http": "127.0.0.1:0", "recommend": {"item": "item"}}
    plan = resolve_plan(load_job(shop_job(tmp_path, serve=serve)))
    with serving(plan) as run, Client(run.addresses, timeout_s=DEADLINE_S) as client:
        web = web_of(run)
        assert (
            "does not accept events"
            in web.ask("/v1/feedback", {"request_id": "r", "item": 1}).error[2]
        )
        where = {"brand": {"none_of": ["b1"]}, "price": {"at_most": 50}}
        requested = {"context": {"user": "u1"}, "k": 3, "where": where, "exclude": ["i2"]}

        def are_same() -> bool:
            """Not while it learns."""
            wanted = client.recommend(
                {"user": "u1"},
                3,
                where={"brand": Not("b1"), "price": Between(None, 50)},
                exclude="i2",
            )
            response = web.ask("/v1/recommend", requested).body
            found = response.get("items"), response.get("probabilities")
            return len(wanted.items) == 3 and found == (
                list(wanted.items),
                wanted.probabilities.tolist(),
            )

        until(are_same)
        wrong = web.ask("/v1/recommend", {**requested, "where": {"colour": "red"}})
        assert (wrong.status, "colour" in json.dumps(wrong.body)) == (400, True)
