"""A response names each field and event type that the job will ignore."""

import json

import pytest

from tests.e2e.closed_loop.test_accepted_records import CLICK, LOOP, NOW_US, plan_of, screen_stream
from tests.e2e.closed_loop.test_closed_loop import running_loop
from trilith import EventsClient
from trilith.ingest.events_service.arrival import fill_missing_times
from trilith.ingest.events_service.ignored_fields import ignored_field_warning
from trilith.ingest.events_service.payload import dicts_to_batch

MODEL = {"kind": "recommender", "user": "user", "item": "sku"}
FEED = {
    "model": MODEL,
    "features": [
        {"name": "user", "kind": "categorical"},
        {"name": "sku", "kind": "categorical"},
        {"name": "price", "kind": "numeric", "attribute_of": "sku"},
    ],
    "label": {"column": "click"},
    "join": {"labels": {"click": {"window": "1m"}}},
    "serve": {"impressions": {}},
    "events": LOOP["events"] | {"other_fields": ["referrer"], "other_actions": ["share"]},
    **dict.fromkeys(["train", "tables", "dense"]),
}
TYPED = FEED | {"model": MODEL | {"event": "type", "weights": {"view": 1, "purchase": 5}}}
PLAIN = TYPED | dict.fromkeys(["label", "join", "serve"])
PLAIN |= {"source": {"format": "log", "path": "events/actions"}, "events": LOOP["events"]}
EVENT = {"user": "ada", "sku": "a"}


@pytest.mark.parametrize(
    ("sections", "objects", "expected"),
    [
        (FEED, [{"user_id": "ada", "sku": "a"}], "'user_id' (did you mean 'user'?)"),
        (FEED, [EVENT | {"event": "dislike"}], "Every event counts as positive"),
        (FEED, [{"sku": "a", "in_stock": False}], "ignores 'in_stock';"),
        (FEED, [CLICK | {"valeu": 2}], "did you mean 'value'"),
        (FEED, [{"sku": "a", "price": None}], "'price' leaves the stored value unchanged"),
        (FEED, [{"sku": "a", "price": None}, {"sku": "b", "price": 1}], "POST /v1/items"),
        (FEED, [{"sku": "a"}, {"sku": "b", "price": 1}], ""),
        (FEED, [CLICK, EVENT | {"price": None, "referrer": "x"}, {"action": "share", "to": 1}], ""),
        (PLAIN, [EVENT | {"type": "purchased"}], "'purchased' (did you mean 'purchase'?)"),
        (PLAIN, [{"sku": "a", "type": "view"}], "with 'type' but no 'user'"),
        (TYPED, [{"sku": "a", "type": "view"}], "with 'type' but no 'user'"),
        (TYPED, [CLICK, EVENT | {"type": "view"}, {"sku": "b"}], ""),
        (PLAIN, [EVENT | {"type": "view"}, {"sku": "b"}], ""),
    ],
)
def test_warning_names_what_is_ignored(tmp_path, sections, objects, expected):
    rules = plan_of(tmp_path, serves=False, **sections).events.rules
    records = fill_missing_times(dicts_to_batch(objects), NOW_US)
    warning = ignored_field_warning("actions", records, rules, json.dumps(objects).encode())
    assert expected in warning if expected else not warning


@pytest.mark.parametrize(
    ("sections", "record", "expected"),
    [
        (FEED, EVENT | {"action": "purchase"}, "set model.event: action"),
        (TYPED, EVENT | {"action": "purchase"}, "name it 'type'"),
        (TYPED, EVENT | {"type": "View"}, "did you mean 'view'"),
        (FEED, {"user": "ada", "item": "a"}, "needs 'sku'"),
        (FEED, {"item": "a", "action": "click"}, "request_id is missing"),
    ],
)
def test_rejection_of_an_event_names_its_cause(tmp_path, sections, record, expected):
    assert expected in screen_stream(tmp_path, sections, "actions", record)[1][0].reason


@pytest.mark.system
def test_python_client_logs_a_warning_once(tmp_path, caplog):
    with running_loop(tmp_path) as (run, _), EventsClient(run.events_address) as client:
        for _ in range(2):
            client.append("actions", CLICK | {"valeu": 2})
            client.flush()
    assert caplog.text.count("stream actions: the job ignores 'valeu'") == 1
