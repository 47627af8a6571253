"""Queries: requests of both forms are read, and wrong ones are refused by name."""

from __future__ import annotations

from datetime import date
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from google.protobuf import json_format

from tests.serving.world import NOW_US, SPEC
from trilith.model.fids import make_fid
from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import BadRequestError, FeatureValueError
from trilith.serving.predict.inputs import input_fields
from trilith.serving.predict.query import Query, QueryRules, read_query
from trilith.serving.requests import packed_request, row_wise_request

if TYPE_CHECKING:
    from collections.abc import Mapping

RULES = QueryRules(input_fields(SPEC), 3)


def _read(request: pb.PredictRequest) -> Query:
    return read_query(request, RULES, NOW_US)


def _json(text: str) -> pb.PredictRequest:
    return json_format.Parse(text, pb.PredictRequest())


def _column(query: Query, name: str) -> list[object]:
    batch = query.candidates if name in query.candidates.schema.names else query.context
    values: list[object] = batch.column(name).to_pylist()
    return values


def test_request_with_named_features_is_parsed() -> None:
    query = _json_query()
    assert query.size == 2
    assert query.event_ts_us == 5
    assert _column(query, "user_id") == [42]
    assert _column(query, "item_id") == ["x", None]
    assert _column(query, "tags") == [["a", "b"], []]
    assert _column(query, "title") == ["red shoes", None]
    assert _column(query, "country") == [None]


def _json_query() -> Query:
    return _read(
        _json("""{
            "eventTsUs": 5,
            "context": {"user_id": {"int": 42}, "position": {"number": 1}},
            "candidates": [
                {"features": {"item_id": {"string": "x"}, "title": {"string": "red shoes"},
                              "tags": {"strings": {"values": ["a", "b"]}}}},
                {}
            ]
        }""")
    )


def _fids(request: pb.PredictRequest, feature: str) -> list[list[int]]:
    """What a feature makes of the candidates."""
    query = _read(request)
    extracted = SPEC.extract(
        query.candidates, np.full(query.size, query.event_ts_us), query.context
    )
    assert not extracted.rejections
    column = extracted.columns[feature]
    if column.offsets is None:
        return [[fid] for fid in column.fids.tolist()]
    ends = column.offsets.tolist()
    return [column.fids[b:e].tolist() for b, e in pairwise(ends)]


def test_packed_request_is_equivalent_to_a_named_request() -> None:
    context = {"user_id": 42, "position": 1.0}
    named = row_wise_request(
        context, [{"item_id": "x", "tags": ["a", "b"], "title": "red shoes"}, {"item_id": None}]
    )
    packed = packed_request(
        context,
        {"item_id": ["x", None], "tags": [["a", "b"], None], "title": ["red shoes", None]},
    )
    for feature in ("user", "country", "item", "tags", "words", "price_bucket", "user_item"):
        assert _fids(packed, feature) == _fids(named, feature)


def test_strings_in_a_list_are_split_like_a_single_string() -> None:
    expected = [
        [make_fid(5, "red"), make_fid(5, "shoes")],
        [make_fid(5, "blue"), make_fid(5, "hat")],
        [],
    ]
    titles = [["red", "shoes"], "blue hat", None]
    for request in (
        packed_request(_OK, {"title": titles}),
        row_wise_request(_OK, [{"title": ["red", "shoes"]}, {"title": ["blue hat"]}, {}]),
    ):
        assert _fids(request, "words") == expected


def test_a_single_value_of_a_multi_valued_feature_is_a_list_of_one() -> None:
    request = row_wise_request({"position": 1}, [{"tags": "a"}, {}, {"tags": "b"}])
    assert _fids(request, "tags") == [[make_fid(4, "a")], [], [make_fid(4, "b")]]
    packed = packed_request({"position": 1}, {"tags": np.array([3, 4])})
    assert _fids(packed, "tags") == [[make_fid(4, 3)], [make_fid(4, 4)]]


def test_feature_accepts_values_of_mixed_types() -> None:
    mixed: list[Any] = [1, "x", 12.0, True, None, 2**64, ["7"], date(2024, 1, 3)]
    expected = [[make_fid(3, v)] for v in (1, "x", 12, "true", None, str(2**64), 7, "2024-01-03")]
    assert _fids(packed_request(_OK, {"item_id": mixed[:3]}), "item") == expected[:3]
    rules = QueryRules(RULES.fields, 10)
    for request in (
        packed_request(_OK, {"item_id": mixed}),
        row_wise_request(_OK, [{"item_id": value} for value in mixed]),
    ):
        query = read_query(request, rules, NOW_US)
        times = np.full(query.size, query.event_ts_us)
        found = SPEC.extract(query.candidates, times, query.context).columns["item"]
        assert [[value] for value in found.fids.tolist()] == expected


def test_feature_missing_from_all_candidates_may_be_an_empty_column() -> None:
    packed = packed_request({"position": 1}, {"item_id": [1, 2], "price": [None, None]})
    assert _fids(packed, "price_bucket") == [[make_fid(6, None)]] * 2


_OK = {"position": 1}


@pytest.mark.parametrize(
    ("context", "candidate", "message"),
    [
        (
            _OK,
            {"itme": 1},
            r"feature 'itme', candidate 1: is not an input of this model, which accepts age, count",
        ),
        ({"usr": 1}, {}, r"feature 'usr': is not an input of"),
        (
            _OK,
            {"price_bucket": 1},
            r"'price_bucket', .*; it is computed from price, so send that instead",
        ),
        (
            {"position": 1, "price": 2},
            {"price": 1},
            r"'price': this feature appears in both the context and the candidates",
        ),
    ],
)
def test_invalid_feature_is_reported_with_its_candidate(
    context: Mapping[str, int], candidate: Mapping[str, int], message: str
) -> None:
    with pytest.raises(FeatureValueError, match=message):
        _read(row_wise_request(context, [{}, candidate]))


def _packed(**columns: pb.Column) -> pb.PredictRequest:
    named = [pb.Column(name=name) for name in columns]
    for column, content in zip(named, columns.values(), strict=True):
        column.MergeFrom(content)
    position = pb.Column(name="position", ints=pb.Ints(values=[1]))
    return pb.PredictRequest(packed=pb.PackedFeatures(context=[position], candidates=named))


@pytest.mark.parametrize(
    ("request_", "message"),
    [
        (
            _packed(tags=pb.Column(ints=pb.Ints(values=[1, 2]), lengths=[2, 1])),
            "'tags': lengths add up to 3, but there are 2 values",
        ),
        (
            _packed(
                item_id=pb.Column(ints=pb.Ints(values=[1, 2])),
                price=pb.Column(ints=pb.Ints(values=[1])),
            ),
            "'price': has 1 candidates, while 'item_id' has 2",
        ),
        (_packed(item_id=pb.Column()), "'item_id': the column has no values"),
        (_packed(itme=pb.Column(ints=pb.Ints(values=[1]))), "'itme': is not an input of"),
        (_packed(position=pb.Column(ints=pb.Ints(values=[1]))), "in both the context and"),
    ],
)
def test_invalid_column_is_reported_by_name(request_: pb.PredictRequest, message: str) -> None:
    with pytest.raises(FeatureValueError, match=message):
        _read(request_)


def test_packed_context_must_have_one_row() -> None:
    column = pb.Column(name="user_id", ints=pb.Ints(values=[1, 2]))
    other = pb.Column(name="item_id", ints=pb.Ints(values=[1, 2]))
    packed = pb.PackedFeatures(context=[column], candidates=[other])
    with pytest.raises(
        FeatureValueError,
        match="'user_id': has 2 examples, but a context column must have exactly one",
    ):
        _read(pb.PredictRequest(packed=packed))
    twice = pb.PackedFeatures(context=[], candidates=[other, other])
    with pytest.raises(FeatureValueError, match="'item_id': the feature appears in two columns"):
        _read(pb.PredictRequest(packed=twice))


def test_unset_value_is_rejected() -> None:
    with pytest.raises(
        FeatureValueError, match="'item_id', candidate 0: the feature was sent without a value"
    ):
        _read(_json('{"candidates": [{"features": {"item_id": {}}}]}'))


def test_unknown_features_are_ignored_on_request() -> None:
    request = row_wise_request({"position": 1, "usr": 3}, [{"item_id": 1, "itme": 2.5}])
    request.ignore_unknown_features = True
    query = _read(request)
    assert "usr" not in query.context.schema.names
    assert "itme" not in query.candidates.schema.names


@pytest.mark.parametrize(
    ("request_", "message"),
    [
        (pb.PredictRequest(), "the request has no candidates"),
        (pb.PredictRequest(packed=pb.PackedFeatures()), "the request has no candidates"),
        (
            pb.PredictRequest(packed=pb.PackedFeatures(context=[pb.Column()] * 10_001)),
            "has 10,001 features, but the limit is 10,000; send only",
        ),
        (row_wise_request(_OK, [{}] * 4), "has 4 candidates, but this server accepts at most 3"),
        (
            pb.PredictRequest(candidates=[pb.Candidate()], packed=pb.PackedFeatures()),
            "send either context and candidates, or packed, not both",
        ),
        (
            pb.PredictRequest(
                context={"position": pb.Value(int=1)}, candidates=[pb.Candidate()], event_ts_us=-1
            ),
            "event_ts_us is -1",
        ),
    ],
)
def test_a_request_of_the_wrong_shape_is_rejected(
    request_: pb.PredictRequest, message: str
) -> None:
    with pytest.raises(BadRequestError, match=message):
        _read(request_)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (object(), "cannot convert a value of type object to a canonical string"),
        ([1, object()], "cannot convert a value of type object to a canonical string"),
        ("half an emoji \ud83d", "surrogates not allowed"),
        (b"\xff", "can't decode byte 0xff"),
    ],
)
def test_the_client_rejects_values_that_no_request_can_carry(value: object, message: str) -> None:
    with pytest.raises(FeatureValueError, match=f"'item_id', candidate 0: .*{message}"):
        row_wise_request({}, [{"item_id": value}])  # type: ignore[dict-item]
    with pytest.raises(FeatureValueError, match=f"'item_id': .*{message}"):
        packed_request({}, {"item_id": [value]})  # type: ignore[list-item]
