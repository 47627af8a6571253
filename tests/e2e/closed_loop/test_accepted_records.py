"""A job rejects the impressions, feedback and events that it can never train on, at its start or in the call."""

from __future__ import annotations

import json
import math
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from tests.e2e.closed_loop.test_closed_loop import LOOP, running_loop
from tests.e2e.closed_loop.test_http_loop import records_of, web_of
from tests.e2e.jobs import job_text, write_job
from tests.web import DEADLINE_S, number_formats
from trilith import Client
from trilith.base.clock import SystemClock
from trilith.base.rpc.tokens import pick_internal_token
from trilith.cli.app import app
from trilith.ingest.errors import AppendError, RecordsError
from trilith.ingest.events_service.arrival import fill_missing_times
from trilith.ingest.events_service.payload import dicts_to_batch
from trilith.ingest.events_service.screening import find_unusable_records, unread_stream_warning
from trilith.job import parse_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_job_config
from trilith.serving.errors import RequestRefusedError

if TYPE_CHECKING:
    from pathlib import Path

NOW_US = 1_800_000_000_000_000
KAFKA_JOIN = {**LOOP["join"], "kafka": {"servers": "127.0.0.1:1"}}
DIRECT = {"source": {"format": "log", "path": "events/clicks"}, "join": None, "serve": None}
CLICK = {"request_id": "r", "item": "lamp", "action": "click"}
EVENT = {"user_id": 7, "item_id": 1, "click": 0}


def plan_of(folder: Path, *, serves: bool = True, **sections: Any):
    job = parse_job(job_text(**{**LOOP, **sections}), file="job.yaml", folder=folder)
    return resolve_job_config(job, follow=serves)


def with_events_keys(**keys: list[str]) -> dict[str, Any]:
    return {"events": {**LOOP["events"], **keys}}


def screen_stream(folder: Path, sections: dict[str, Any], stream: str, *objects: dict[str, Any]):
    """Return the warning about a stream, and the unusable records."""
    events = plan_of(folder, serves=False, **sections).events
    records = fill_missing_times(dicts_to_batch(objects), NOW_US)
    warning = unread_stream_warning(stream, records, events.rules, events.folder)
    return warning, find_unusable_records(stream, records, events.rules, NOW_US)


@pytest.mark.parametrize(
    ("sections", "message", "declared"),
    [
        ({"serve": {"impressions": {"stream": "shown"}}}, "the joiner reads impressions", "shown"),
        (
            {
                "join": {**LOOP["join"], "path": "a"},
                "source": {"format": "log", "path": "a/examples"},
            },
            "join.path: join.path differs from events.path",
            "impressions",
        ),
        (
            {"source": DIRECT["source"]},
            "source: the source does not read.*events/examples",
            "examples",
        ),
        ({"join": KAFKA_JOIN}, "source: the source does not read.*topic: examples", "examples"),
        (
            {"label": {"column": "clicked"}},
            "label: found clicked.*only the labels click",
            "examples",
        ),
    ],
)
def test_job_does_not_serve_if_its_feedback_never_reaches_training(
    tmp_path: Path, sections: dict[str, Any], message: str, declared: str
) -> None:
    with pytest.raises(JobFileError, match=message):
        plan_of(tmp_path, **sections)
    plan_of(tmp_path, serves=False, **sections)
    plan_of(tmp_path, **sections, **with_events_keys(other_streams=[declared]))


def test_feedback_without_a_join_fails_until_another_job_has_joined(tmp_path: Path) -> None:
    write_job(tmp_path, **{**LOOP, "join": None})
    result = CliRunner().invoke(app, ["job", "validate", str(tmp_path / "job.yaml")])
    assert (result.exit_code, "feedback is rejected" in result.output) == (0, True)
    with pytest.raises(RecordsError, match="but no join"):
        screen_stream(tmp_path, {"join": None}, "actions", CLICK)
    assert screen_stream(tmp_path, {"join": None}, "impressions", CLICK | EVENT) == ("", [])
    declared = {"join": None, **with_events_keys(other_streams=["impressions"])}
    assert screen_stream(tmp_path, declared, "actions", CLICK) == ("", [])
    (tmp_path / "events" / ".joined" / "examples").mkdir(parents=True)
    assert screen_stream(tmp_path, {"join": None}, "actions", CLICK) == ("", [])


@pytest.mark.parametrize(
    ("sections", "stream", "good", "changes", "message"),
    [
        ({}, "actions", CLICK, {"event_ts_us": NOW_US // 1_000}, "looks like milliseconds"),
        ({}, "actions", CLICK, {"event_ts_us": NOW_US / 1e6 + 0.5}, "looks like seconds"),
        ({}, "actions", CLICK, {"event_ts_us": str(NOW_US * 1_000)}, "looks like nanoseconds"),
        ({}, "actions", CLICK, {"event_ts_us": 10**16}, "not between"),
        ({}, "actions", CLICK, {"event_ts_us": NOW_US + 3_600_000_000}, "join.max_ahead"),
        ({}, "actions", CLICK, {"event_ts_us": "2027-01-15T08:00:00Z"}, "is not a number"),
        ({}, "actions", CLICK, {"event_ts_us": 0}, "is not a time"),
        (
            {},
            "actions",
            CLICK,
            {"action": "Click"},
            "counts the action 'Click'; send one of: click",
        ),
        ({}, "actions", CLICK, {"action": None}, "action is missing"),
        ({}, "actions", CLICK, {"request_id": ""}, "request_id is missing"),
        ({}, "actions", CLICK, {"request_id": None, "RequestId": "r"}, "name it 'request_id'"),
        ({}, "actions", CLICK, {"item": None}, "item is missing"),
        ({}, "actions", CLICK, {"action": "shown_items"}, "needs items, a list"),
        ({}, "actions", CLICK, {"action": "shown_items", "items": "a,b"}, "needs items, a list"),
        ({}, "actions", CLICK, {"value": "high"}, "not a finite number"),
        (
            {"serve": {"impressions": {}}},
            "actions",
            {**CLICK, "item": 0},
            {"item": "lamp"},
            "not a position",
        ),
        ({}, "impressions", CLICK, {"request_id": None}, "request_id is missing"),
        ({}, "orders", {"n": 1}, {"event_ts_us": NOW_US // 1_000}, "looks like milliseconds"),
        (DIRECT, "clicks", EVENT, {"event_ts_us": NOW_US // 10**6}, "looks like seconds"),
        (DIRECT, "clicks", EVENT, {"eventTsUs": NOW_US}, "name it 'event_ts_us'"),
        (DIRECT, "clicks", EVENT, {"user_id": None, "userId": 7}, "name it 'user_id'"),
        (DIRECT, "clicks", EVENT, {"click": None}, "no value in 'click'"),
        (
            {**DIRECT, "event_time": {"column": "at", "unit": "ms"}},
            "clicks",
            {**EVENT, "at": NOW_US // 1_000},
            {"at": NOW_US // 10**6},
            "in 1970 with event_time.unit ms",
        ),
    ],
)
def test_only_the_unusable_record_is_flagged(
    tmp_path: Path, sections, stream, good, changes, message
) -> None:
    _, found = screen_stream(tmp_path, sections, stream, good, good | changes, good)
    assert message in found[0].reason
    assert {tuple(problem.rows) for problem in found} == {(False, True, False)}


@pytest.mark.parametrize(
    ("sections", "stream", "record"),
    [
        ({}, "actions", {"request_id": "r", "action": "unused"}),
        ({}, "actions", {"request_id": "r", "action": "shown_items", "items": []}),
        ({}, "actions", {**CLICK, "event_ts_us": 5_000_000}),
        ({"serve": None}, "actions", {"request_id": "r", "action": "click"}),
        (with_events_keys(other_actions=["share"]), "actions", {"action": "share"}),
        ({**DIRECT, **with_events_keys(other_streams=["clicks2"])}, "clicks2", EVENT),
        (DIRECT, "clicks", {"click": 1}),
        (
            {**DIRECT, "event_time": {"column": "event_ts_us", "unit": "ms"}},
            "clicks",
            {**EVENT, "event_ts_us": NOW_US // 1_000},
        ),
        (
            {
                **DIRECT,
                "label": None,
                "explode": {"columns": {"item_id": "shown"}, "positive_in": "clicked"},
            },
            "clicks",
            {"shown": [1, 2], "clicked": None},
        ),
    ],
)
def test_a_usable_record_is_accepted(tmp_path: Path, sections, stream, record) -> None:
    assert screen_stream(tmp_path, sections, stream, record) == ("", [])


@pytest.mark.parametrize(
    ("sections", "stream", "record", "message"),
    [
        (DIRECT, "Click", {"n": 1}, "send these records to 'clicks'"),
        (DIRECT, "views", EVENT, "send these records to 'clicks'"),
        ({}, "feedback", CLICK, "send these records to 'actions'"),
        ({"join": KAFKA_JOIN}, "actions", CLICK, "produce these records to that topic"),
        (
            {**DIRECT, "source": {"format": "log", "path": "event/clicks"}},
            "clicks",
            EVENT,
            "not in events.path",
        ),
    ],
)
def test_records_for_the_wrong_stream_are_rejected(
    tmp_path: Path, sections, stream, record, message
) -> None:
    with pytest.raises(RecordsError, match=message):
        screen_stream(tmp_path, sections, stream, record)


def test_appending_to_a_stream_that_is_not_trained_on_gets_a_warning(tmp_path: Path) -> None:
    (tmp_path / "events" / "views").mkdir(parents=True)
    for stream, record in (("orders", {"n": 1}), ("views", EVENT)):
        assert (
            f"does not train on stream '{stream}'"
            in screen_stream(tmp_path, DIRECT, stream, record)[0]
        )


@pytest.fixture(scope="module")
def loop(tmp_path_factory):
    folder = tmp_path_factory.mktemp("loop")
    serve = {**LOOP["serve"], "http": "127.0.0.1:0", "recommend": {"item": "item"}}
    with running_loop(folder, serve=serve) as (run, _):
        yield run, web_of(run), folder / "events"


@pytest.mark.system
@pytest.mark.parametrize(
    ("unit", "scale"), [("seconds", 1e-6), ("milliseconds", 1e-3), ("nanoseconds", 1e3)]
)
def test_a_time_in_another_unit_is_rejected_in_every_protocol(
    loop, unit: str, scale: float
) -> None:
    run, web, events = loop
    time = {"event_ts_us": int(SystemClock().now_us() * scale)}
    for path, body in (
        ("predict", {"candidates": [{"item_id": 1}]}),
        ("recommend", {}),
        ("feedback", CLICK),
        ("events/actions", CLICK),
    ):
        status, _, message = web.ask(f"/v1/{path}", body | time).error
        assert (status, f"looks like {unit}" in message) == (400, True), message
    with Client(run.addresses, run.events_address, timeout_s=DEADLINE_S) as client:
        with pytest.raises(RequestRefusedError, match=f"looks like {unit}"):
            client.predict({}, [{"item_id": 1}], **time)
        good = {**CLICK, "request_id": unit}
        client.append("actions", [good | {"item": "a"}, good | time, good | {"item": "b"}])
        with pytest.raises(AppendError, match=f"^1 records .* looks like {unit}"):
            client.flush()
    stored = [
        record["item"] for record in records_of(events / "actions") if record["request_id"] == unit
    ]
    assert stored == ["a", "b"]


@pytest.mark.system
def test_feedback_with_go_zero_values_defaults_to_a_click_at_arrival_time(loop) -> None:
    _, web, events = loop
    before_us = SystemClock().now_us()
    body = {"RequestID": "go", "Item": 12.0, "Action": "", "Value": None, "EventTsUs": 0}
    assert web.send_unchecked("/v1/feedback", body).body == {"records": 1, "is_repeated": False}
    [stored] = [record for record in records_of(events / "actions") if record["request_id"] == "go"]
    assert stored.pop("event_ts_us") >= before_us
    assert str(stored.pop("item")) == "12"  # a string if it is read together with others
    assert stored == {"request_id": "go", "action": "click", "value": 1}
    assert "finite" in web.send_unchecked("/v1/feedback", {**CLICK, "value": math.nan}).error[2]
    assert set(number_formats(web.document["components"])) == {"int64", "double"}


@pytest.mark.system
def test_a_forwarded_event_needs_a_token(loop) -> None:
    status, _, message = loop[1].ask("/v1/feedback", CLICK, X_Forwarded_For="192.0.2.1").error
    assert (status, "events.tokens" in message) == (403, True)


@pytest.mark.system
def test_a_call_fails_if_none_of_its_events_is_usable(tmp_path: Path) -> None:
    serve = {"listen": "127.0.0.1:0", "http": "127.0.0.1:0"}
    with running_loop(tmp_path, **{**DIRECT, "serve": serve}) as (run, wait_learned):
        web, path = web_of(run), "/v1/events/clicks"
        for body, message in (
            ({"batch": [EVENT] * 3}, "not an object that wraps them"),
            ({"uid": 7, "click": 1}, "no field is a feature"),
            (b"[" + b"{}," * 1_000_001 + b"{}]", "the limit is 1,000,000"),
        ):
            assert message in web.ask(path, body).error[2]
        with (
            pytest.raises(RequestRefusedError, match="milliseconds"),
            Client(run.addresses, timeout_s=DEADLINE_S) as client,
        ):
            client.predict({"user_id": 7}, [{"item_id": 1}], event_ts_us=NOW_US // 1_000)
        body = json.dumps([{**EVENT, "note": math.nan}, {"user_id": 7}, EVENT]).encode()
        assert "quarantine 1 of 3 records" in web.ask(path, body).body["warning"]
        wait_learned(2)
    assert len(records_of(tmp_path / "events" / "clicks")) == 3


PAGE_TOKEN = {"file": "page.token", "feedback_only": True}


@pytest.mark.parametrize(
    ("sections", "message"),
    [
        (with_events_keys(tokens=[PAGE_TOKEN]), "needs a token without feedback_only"),
        (
            DIRECT | with_events_keys(tokens=[PAGE_TOKEN, {"file": "a"}]),
            "the job takes no feedback",
        ),
        (
            with_events_keys(tokens=[{"file": "a"}]) | {"serve": {"tokens": [PAGE_TOKEN]}},
            "move the token to events.tokens",
        ),
        ({"serve": {"tokens": [{"file": "a"}], "origins": ["https://a.test"]}}, "remove origins"),
        ({"serve": {"origins": ["https://a.test/"]}}, "origins"),
        ({"serve": {"origins": ["null"]}}, "origins"),
    ],
)
def test_invalid_access_settings_are_rejected(tmp_path: Path, sections, message) -> None:
    with pytest.raises(JobFileError, match=message):
        plan_of(tmp_path, **sections)


def test_the_job_never_uses_a_feedback_token_itself(tmp_path: Path) -> None:
    plan = plan_of(
        tmp_path, **with_events_keys(tokens=[PAGE_TOKEN, {"file": "a", "calls_per_s": 9}])
    )
    assert pick_internal_token(plan.events.tokens) == (tmp_path / "a",)


def test_allowed_origins_are_passed_to_the_server(tmp_path: Path) -> None:
    assert plan_of(tmp_path, serve={"origins": ["http://a:1"]}).serve.origins == ("http://a:1",)
