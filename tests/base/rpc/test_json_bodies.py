"""Request bodies mean the same in the forms that Go, Java, .NET and Python write by default."""

from __future__ import annotations

import json
import math

import msgspec
import pytest

from trilith.base.rpc import json_bodies
from trilith.base.rpc.http_calls import HttpError, decode_json_body
from trilith.serving.server import json_messages as plain

PREDICT = msgspec.json.Decoder(plain.PredictRequest)
RECOMMEND = msgspec.json.Decoder(plain.RecommendRequest)
AT_US = 1_800_000_000_000_001


def recommend(**members) -> plain.RecommendRequest:
    return decode_json_body(RECOMMEND, json.dumps(members).encode())


@pytest.mark.parametrize("name", plain.RecommendRequest.__struct_fields__)
def test_null_member_is_treated_as_omitted(name: str) -> None:
    assert recommend(**{name: None}) == plain.RecommendRequest()


@pytest.mark.parametrize(
    "members",
    [
        {"requestId": 7, "eventTsUs": str(AT_US), "k": "5", "where": {"Price": {"atMost": "9"}}},
        {"RequestID": 7, "EventTsUs": AT_US, "K": 5, "Where": {"Price": {"AtMost": 9}, "b": None}},
        {
            "request_id": 7.0,
            "event_ts_us": AT_US - 0.25,
            "k": 5.0,
            "where": {"Price": {"at_most": 9, "any_of": None}},
        },
    ],
)
def test_member_names_and_numbers_are_read_in_any_spelling(members) -> None:
    context = {"userId": "007", "Age": 3.0, "tags": None}
    assert recommend(Context=context, **members) == plain.RecommendRequest(
        context=context,
        request_id=7,
        event_ts_us=AT_US,
        k=5,
        where={"Price": plain.Filter(at_most=9.0)},
    )


@pytest.mark.parametrize("bound", [math.inf, 1e300, 2.5, (1 << 53) + 1])
def test_numeric_filter_bound_is_parsed_without_precision_loss(bound: float) -> None:
    for written in (bound, str(bound)):
        assert recommend(where={"n": {"atMost": written}}).where["n"].at_most == bound


def test_nan_and_infinity_stay_numbers_and_strings_stay_strings() -> None:
    body = json.dumps({"candidates": [{"a": math.nan, "b": -math.inf, "c": "NaN"}]})
    [found] = decode_json_body(PREDICT, body.encode()).candidates
    assert math.isnan(found["a"])
    assert (found["b"], found["c"]) == (-math.inf, "NaN")


@pytest.mark.parametrize(
    ("members", "message"),
    [
        ({"k": 5.5}, r"Expected `int`.*\$.k"),
        ({"requestId": "a", "request_id": "b"}, "`request_id` is given in two spellings"),
        ({"request_id": 1e17}, "has lost digits; send it as a string"),
        ({"limit": 5}, "unknown field `limit`; the fields are .*exclude"),
        ({"k": math.nan, "model": "\ud800"}, "send UTF-8"),
    ],
)
def test_an_ambiguous_body_is_rejected(members, message: str) -> None:
    with pytest.raises(HttpError, match=message):
        recommend(**members)


@pytest.mark.parametrize(
    ("encoding", "declared"),
    [
        ("utf-8-sig", None),
        ("utf-16", None),
        ("utf-16-le", "utf-16"),
        ("latin-1", "ISO-8859-1"),
        ("utf-8", "ISO-8859-1"),
    ],
)
def test_a_body_in_another_encoding_has_the_same_ids(encoding: str, declared: str | None) -> None:
    text = '{"user": "Zoë"}'
    assert json_bodies.as_utf8(text.encode(encoding), declared) == text.encode()


def test_an_undeclared_encoding_is_not_guessed() -> None:
    with pytest.raises(UnicodeError):
        json_bodies.as_utf8('"Zoë"'.encode("latin-1"), None)


def test_object_count_before_decoding_ignores_braces_in_strings(monkeypatch) -> None:
    monkeypatch.setattr(json_bodies, "MOST_CONTAINERS", 10)
    monkeypatch.setattr(json_bodies, "_COUNTED_AT_ONCE", 7)
    record = {"text": '{{"[[\\', "more": "{" * 20}
    json_bodies.check_container_count(json.dumps([record] * 10).encode())
    with pytest.raises(ValueError, match="13 JSON objects, but the limit is 10"):
        json_bodies.check_container_count(json.dumps({"batch": [record] * 12}).encode()[:-2])
    with pytest.raises(ValueError, match="21 JSON arrays"):
        json_bodies.check_container_count(json.dumps([[]] * 20).encode())
