"""Which field of a request is blamed where its bytes are no message: one that protobuf refuses, and never one it takes."""

from __future__ import annotations

import random

import pytest
from google.protobuf.message import DecodeError

from tests.faults.mutations import mutate_bytes
from tests.seeds import seed_of
from trilith.base.rpc.undecodable import find_invalid_field
from trilith.serving import predict_pb2 as pb
from trilith.serving.requests import packed_request

KIND = pb.PredictRequest.DESCRIPTOR
REQUEST = packed_request({"user": 1, "country": "SE"}, {"item": [1, 2], "price": [0.5, 1.0]})


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (b"\x0a\x01\xff", "model: invalid UTF-8"),
        (b"\x0a\x05ab", "model: the field declares 5 bytes, but only 2 are left"),
        (
            b"\x3a\x04\x0a\x02\x0a\x09",
            "packed.context[0].name: the field declares 9 bytes, but only 0 are left",
        ),
        (
            b"\x3a\x05\x12\x03\x32\x01\x80",
            "packed.candidates[0].lengths[0]: the field contains an unterminated varint",
        ),
        (b"\xff", "its first field: the request ends in the middle of this field"),
        (b"\x00", "field 0: invalid field number"),
        (b"\x0f", "model: invalid wire type 7"),
    ],
)
def test_first_invalid_field_is_reported(data: bytes, said: str) -> None:
    with pytest.raises(DecodeError):
        pb.PredictRequest.FromString(data)
    assert (find_invalid_field(data, KIND) or "").startswith(said)


def test_decodable_message_has_no_invalid_field() -> None:
    seed = seed_of()
    print(f"seed {seed}")
    rng = random.Random(seed)  # noqa: S311
    whole = REQUEST.SerializeToString()
    named = rejected = 0
    for _ in range(2_000):
        data = mutate_bytes(whole, rng)
        where = find_invalid_field(data, KIND)
        try:
            pb.PredictRequest.FromString(data)
        except DecodeError:
            rejected += 1
            named += where is not None
        else:
            assert where is None or "groups are not supported" in where, data
    assert named > 0.98 * rejected


def test_long_request_is_scanned_only_up_to_a_limit() -> None:
    assert find_invalid_field(b"\x0a\x00" * 500 + b"\xff", KIND) is None
    assert find_invalid_field(b"\x0a\x00" * 499 + b"\xff", KIND) is not None
