"""Caps and page tokens pass through the messages of Recommend."""

import json

import msgspec
import numpy as np
import pytest
from typer.testing import CliRunner

from trilith.base.rpc.http_calls import decode_json_body
from trilith.cli.app import app
from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import BadRequestError
from trilith.serving.recommend_messages import build_recommend_request, decode_recommendation
from trilith.serving.server import json_messages as plain
from trilith.serving.server.http_api import _to_recommend_proto


def test_max_per_and_page_token_are_sent_and_received():
    request = build_recommend_request(
        None, 3, None, None, max_per={"author": np.int64(2)}, page="abc"
    )
    assert request == pb.RecommendRequest(k=3, max_per={"author": 2}, page="abc")
    assert decode_recommendation(pb.RecommendResponse(next_page="def")).next_page == "def"


@pytest.mark.parametrize(
    ("kind", "own"), [(plain.RecommendRequest, {}), (plain.SimilarRequest, {"similar_to": 1})]
)
def test_both_http_routes_accept_max_per_and_page_token(kind, own):
    body = json.dumps({"maxPer": {"Author": "2"}, "page": "abc", **own}).encode()
    request = _to_recommend_proto(decode_json_body(msgspec.json.Decoder(kind), body))
    assert (dict(request.max_per), request.page) == ({"Author": 2}, "abc")


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"max_per": {"author": 0}}, r"max_per\['author'\] is 0; it must be an integer of at"),
        ({"max_per": {"author": 1.5}}, "is 1.5; it must be an integer"),
        ({"max_per": {"author": 1 << 32}}, "fit in 32 bits"),
        ({"max_per": {1: 2}}, "use the name of an attribute"),
        ({"max_per": ["author"]}, "max_per must be a mapping"),
        ({"page": 2}, "page is 2; send the next_page"),
        ({"page": "\ud800"}, "send the next_page"),
    ],
)
def test_invalid_max_per_or_page_token_is_rejected(given, message):
    with pytest.raises(BadRequestError, match=message):
        build_recommend_request(None, 3, None, None, **given)


@pytest.mark.parametrize(
    ("caps", "message"),
    [(["author"], "invalid cap"), (["author=0"], "invalid cap"), (["a=1", "a=2"], "capped twice")],
)
def test_cli_rejects_invalid_max_per_before_connecting(caps, message):
    flags = [f"--max-per={cap}" for cap in caps]
    result = CliRunner().invoke(app, ["recommend", "-t", "127.0.0.1:1", *flags])
    assert (result.exit_code, message in result.output) == (2, True)
