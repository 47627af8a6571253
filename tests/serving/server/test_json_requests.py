"""A JSON request becomes the same message, whichever requests came before it."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilith.base.rpc.http_calls import HttpError
from trilith.serving.errors import BadRequestError, ServingError
from trilith.serving.server import json_requests
from trilith.serving.server.json_requests import PredictDecoder

VALUES = st.sampled_from(
    [0, 7, -1, (1 << 53) + 1, 1 << 63, 2.5, 3.0, float("nan"), "a", "ä", "", True, None, [1], {}]
)
NAMES = st.sampled_from(["item", "price", 'a"b', "", "f0"])


def body_of(candidates, **more):
    return json.dumps({"candidates": candidates, **more}).encode()


def outcome(decode, body):
    try:
        return decode(body).SerializeToString(deterministic=True)
    except (HttpError, ServingError) as error:
        return type(error), str(error)


@given(st.dictionaries(NAMES, VALUES, min_size=1, max_size=3), st.data())
def test_decoding_does_not_depend_on_earlier_requests(usual, data) -> None:
    decode = PredictDecoder(3)
    for _ in range(2):
        outcome(decode, body_of([usual]))
    changed = st.dictionaries(NAMES, VALUES, max_size=1).map(lambda change: usual | change)
    alike = changed | st.just(dict(reversed(usual.items()))) | st.just({})
    context = data.draw(st.dictionaries(st.just("user"), VALUES))
    body = body_of(data.draw(st.lists(alike, max_size=4)), context=context, request_id=5)
    assert outcome(decode, body) == outcome(PredictDecoder(3), body)


def test_repeated_json_structure_uses_the_fast_decoder(monkeypatch) -> None:
    decode, body = PredictDecoder(3), body_of([{"item": 1, "price": 2.5}, {"price": 1, "item": 2}])
    wanted = [decode(body) for _ in range(2)][-1]
    monkeypatch.setattr(
        json_requests, "decode_json_body", lambda *_: pytest.fail("decoded in general")
    )
    assert decode(body) == wanted
    item, price = wanted.packed.candidates
    assert (item.ints.values, price.numbers.values) == ([1, 2], [2.5, 1.0])


def test_an_oversized_request_is_decoded_only_once(monkeypatch) -> None:
    decode = PredictDecoder(3)
    for _ in range(2):
        decode(body_of([{"item": 1}]))
    monkeypatch.setattr(json_requests, "decode_json_body", lambda *_: pytest.fail("decoded again"))
    with pytest.raises(BadRequestError, match="candidates"):
        decode(body_of([{"item": 1}] * 4))
