"""The kernels extract the same features from a request as the features' own code, and so does its impression."""

import random
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest
from google.protobuf.message import DecodeError

from trilith.model.columns.missing import MissingStrings
from trilith.model.errors import FeatureError
from trilith.model.features import Bucketised, Categorical, Cross, FeatureSpec, MultiValued, Numeric
from trilith.model.features.categorical import IdSequence
from trilith.model.features.vector import Vector
from trilith.serving import predict_pb2 as pb
from trilith.serving.array_columns import field_header
from trilith.serving.predict.cell_features import general_path_reasons
from trilith.serving.predict.cells import WireRequest, cells_to_columns
from trilith.serving.predict.fast_path import FastPathReader
from trilith.serving.predict.inputs import InputField
from trilith.serving.predict.query import build_query_rules, read_query
from trilith.serving.requests import packed_request, row_wise_request

SPEC = FeatureSpec(
    (
        Categorical("id", "id", 40_000),
        MultiValued("list", "list", 2),
        MultiValued("split", "list", 3, separator="|"),
        MultiValued("words", "text", 4, separator=" "),
        MultiValued("path", "text", 5, separator="::"),
        MultiValued("cut", "text", 6, attribute_of="id", max_values=2, truncate=True),
        MultiValued("few", "few", 7, attribute_of="id", max_values=3),
        Cross("pair", ("id", "split"), 8),
        Bucketised("bucket", "x", 9, buckets="log2"),
        Numeric("learned", "x", normalised=True),
        Numeric("log", "x", transform="log1p", normalised=True, missing=2.0),
        Numeric("root", "x", transform="sqrt", normalised=True, attribute_of="id"),
        Numeric("scaled", "y", transform="signed_log1p", mean=1.0, scale=3.0, missing=5.0),
        Numeric("required", "z", transform="sqrt"),
        Vector("vector", "vector", size=2),
    )
)
WEIGHTED = FeatureSpec(
    (
        Categorical("id", "id", 40_000, table="items"),
        MultiValued("bag", "list", 2, weights="weights", pooling="mean"),
        MultiValued("total", "list", 3, weights="weights", pooling="sum", table="other"),
        IdSequence("latest", "list", 40_000, table="items", weights="weights", last=3, padding=7),
        IdSequence(
            "gaps", "list", 4, weights="weights", last=4, oldest_first=True, keeps_gaps=True
        ),
        IdSequence("split", "text", 5, "|", last=2, oldest_first=True, padding="a"),
        IdSequence("words", "text", 6, " ", last=5, padding=0, keeps_gaps=True),
        IdSequence("aligned", "weights", 7, leader=MultiValued("bag", "list", 7)),
        Bucketised("bucket", "x", 8, buckets="log2"),
    )
)
IDS = [
    [0, 7, -1, 1 << 62, -(1 << 63)],
    ["a", "", "NULL", "7", "-1", "7.0", "True", "a|b", " a | |b c|", "é::ü", "ひら"],
    ["['a', 'b']", "x" * 300, "1e+10", "a\t|b", "\u2003a|b ", "c\u3000| \xa0d", "set()"],
    [7.0, -1.0, -0.0, float("nan"), 1.5, 1e19],
    [True, False],
]
NUMBERS = [[0, 3, -1, 1 << 60], [0.5, -0.9995, -4.0, 1e13, float("nan")], ["1.5", "NA"], [True]]


def random_column(rng, name, size):
    if name == "vector":
        return rng.choices([[1.0, 2.0], [3, 4], None, [1.0]], [20, 20, 20, 1], k=size)
    if name == "z":
        return rng.choices([4.0, 9, None, -1.0, float("inf"), [1, 2]], [60, 60, 1, 1, 1, 1], k=size)
    pools = NUMBERS if name in ("x", "y") else IDS
    pool = rng.choice(pools) + (rng.choice(pools) if rng.random() < 0.2 else [])
    lengths = [0, 1, 2, 3, 3, 200] if name in ("list", "text", "few") else [0, 1]
    forms = [[None, *pool], [rng.choices(pool, k=length) for length in lengths]]
    return rng.choices(rng.choice([pool, *forms, forms[0] + forms[1]]), k=size)


def random_request(rng):
    size = rng.randint(1, 4)
    names = [name for name in SPEC.columns if name == "z" or rng.random() < 0.8]
    rng.shuffle(names)
    shared = rng.randrange(len(names))
    context = {name: random_column(rng, name, 1)[0] for name in names[:shared]}
    own = {name: random_column(rng, name, size) for name in names[shared:]}
    if rng.random() < 0.5:
        return packed_request(context, own)
    return row_wise_request(context, [{name: own[name][i] for name in own} for i in range(size)])


def random_weights(rng, ids):
    """Return weights for a value of a list column. A few are invalid, or of the wrong length."""
    pools = [[0.5, -2.0, 0.0, 1.0], [0, 3, -1], ["1.5", "2"], [True], [1.0, float("nan"), 1e13]]
    [pool] = rng.choices(pools, [20, 10, 1, 1, 2])
    if not isinstance(ids, list):
        return None if ids is None else rng.choice(pool)
    return rng.choices(pool, k=len(ids) + (rng.random() < 0.03))


def random_weighted_request(rng):
    size = rng.randint(1, 4)
    own = {name: random_column(rng, name, size) for name in ("id", "list", "text")}
    if rng.random() < 0.2:  # the candidates differ only in their weights
        own["list"] = own["list"][:1] * size
    own["weights"] = [random_weights(rng, ids) for ids in own["list"]]
    shared = rng.choice([(), ("text",), ("list", "weights"), ("id", "list", "weights")])
    context = {name: own.pop(name)[0] for name in shared}
    if rng.random() < 0.5:
        return packed_request(context, own)
    return row_wise_request(context, [{name: own[name][i] for name in own} for i in range(size)])


def read(reader, request):
    parsed = reader.decode(request.SerializeToString())
    return parsed, reader.extract_features(parsed, 0) if isinstance(parsed, WireRequest) else None


def reference(spec, request, max_ids):
    query = read_query(request, build_query_rules(spec, 9, max_ids), 0)
    times = np.zeros(query.size, np.int64)
    try:
        extracted = spec.extract(query.candidates, times, query.context, max_ids=max_ids)
    except FeatureError:
        return None
    return None if extracted.rejections else extracted


def id_lists(batch):
    return {
        name: (ids.fids.tolist(), ids.lengths.tolist(), np.array(ids.weights).tolist())
        for name, ids in batch.columns.items()
    }


@pytest.mark.parametrize(
    ("seed", "spec", "draw"),
    [
        (1, SPEC, random_request),
        (2, replace(SPEC, missing=MissingStrings(("-1", "0", "a"))), random_request),
        (3, WEIGHTED, random_weighted_request),
        (4, replace(WEIGHTED, missing=MissingStrings(("-1", "0", "a"))), random_weighted_request),
    ],
)
def test_features_equal_the_reference_in_requests_and_impressions(seed, spec, draw):
    rng = random.Random(seed)  # noqa: S311
    reader, served = FastPathReader(spec, 9, 1_500), []
    for _ in range(250):
        request = draw(rng)
        (parsed, features), expected = read(reader, request), reference(spec, request, 1_500)
        assert (features is None) == (expected is None), request
        if features is not None:
            assert id_lists(features.to_batch()) == id_lists(expected), request
            np.testing.assert_array_equal(features.numbers, expected.dense, str(request))
            served.append((parsed, expected))
    assert 100 < len(served) < 230
    for (first, _), (second, expected) in zip(served[::2], served[1::2], strict=False):
        of = np.repeat([0, 1], [1, second.size])
        columns = cells_to_columns([first, second], of, np.append(0, np.arange(second.size)))
        records = pa.record_batch(dict.fromkeys(spec.columns, pa.nulls(len(of))) | columns)
        records.validate(full=True)
        logged = spec.extract(records.slice(1), np.zeros(second.size, np.int64))
        assert id_lists(logged) == id_lists(expected), records
        np.testing.assert_array_equal(logged.dense, expected.dense)


@pytest.mark.parametrize(("spec", "ids"), [(SPEC, 64), (FeatureSpec(SPEC.features[:3]), 42)])
def test_both_paths_have_the_same_limit_on_ids(spec, ids):
    context = {"list": [*range(10)]} | ({"z": 1} if "z" in spec.columns else {})
    request = packed_request(context, {"id": [1, 2]})
    for limit in (ids - 1, ids):
        assert (reference(spec, request, limit) is None) == (limit < ids)
        assert (read(FastPathReader(spec, 9, limit), request)[1] is None) == (limit < ids)


def test_usual_values_need_no_code_of_their_features(monkeypatch):
    reasons = general_path_reasons(SPEC)
    assert [*reasons] == ["path", "pair", "bucket", "vector"]
    spec = SPEC.restricted_to(f for f in SPEC.features if f.name not in reasons)
    reader = FastPathReader(spec, 9, None)
    for kind in (Categorical, MultiValued, Numeric):
        monkeypatch.setattr(kind, "extract", None)
    own = {"id": [True, None], "list": [["a | b", "ひら"], []], "x": [None, 1 << 60]}
    assert read(reader, packed_request({"few": [1.0, 2.0], "z": 4}, own))[1] is not None


def test_weights_and_sequences_need_no_code_of_their_features(monkeypatch):
    assert [*general_path_reasons(WEIGHTED)] == ["aligned", "bucket"]
    reader = FastPathReader(WEIGHTED.restricted_to(WEIGHTED.features[:-2]), 9, None)
    for kind in (MultiValued, IdSequence):
        monkeypatch.setattr(kind, "extract", None)
    context = {"list": [1, 7, None, 2, 3], "weights": [1, 2, 3, 4, 5]}
    ids = read(reader, packed_request(context, {"text": ["a|b c", None]}))[1].ids
    weights = [column.weights.tolist() for column in ids.columns([1, 3, 4]).values()]
    assert weights == [[1, 2, 4, 5], [1, 4], [5, 4, 3, 2]]


@pytest.mark.parametrize(("shared", "own"), [("list", "weights"), ("weights", "list")])
def test_a_list_apart_from_its_weights_takes_the_general_path(shared, own):
    spec = WEIGHTED.restricted_to(WEIGHTED.features[:2])
    request = packed_request({shared: [1, 2]}, {own: [[3, 4], [5, 6]]})
    assert read(FastPathReader(spec, 9, None), request)[1] is None
    assert reference(spec, request, None) is not None


def test_columns_of_other_models_are_parsed_for_the_impressions():
    reader = FastPathReader(SPEC, 9, None)
    extra = {f"{'n' * 235}{number}suffix": [number, 1] for number in range(1_000)}
    reader.accept_columns(InputField(name, "multi_valued", multi_valued=True) for name in extra)
    parsed, _ = read(reader, packed_request(extra, {"z": [1]}))
    columns = cells_to_columns([parsed], *np.zeros((2, 40), np.int64))
    assert pa.record_batch(columns).to_pylist() == [{"z": 1, **extra}] * 40


@pytest.mark.parametrize("length", range(1, 12))
@pytest.mark.parametrize("following", [b"", b"\x05" * 10])
def test_varints_of_any_length_are_read_like_protobuf_or_declined(length, following):
    rng, reader = random.Random(length), FastPathReader(SPEC, 99, None)  # noqa: S311
    # A last byte of 0 makes a varint overlong, and 0x80 truncates it unless more values follow.
    for last in (0, 1, 2, 0x7F, 0x80):
        body = bytes([*(rng.randrange(0x80, 0x100) for _ in range(length - 1)), last]) + following
        for before, field in (b"", 1), (b"\x0a\x02id", 3), (b"", 2), (b"", 7):
            body = before + field_header(field, len(body)) + body
        body += pb.PredictRequest(request_id="not part of the varint").SerializeToString()
        try:
            [column] = pb.PredictRequest.FromString(body).packed.candidates
        except DecodeError:
            with pytest.raises(DecodeError):
                reader.decode(body)
            continue
        parsed = reader.decode(body)
        if (length, last) in {(9, 0x80), (10, 2), (10, 0x7F)}:  # more than 64 bits
            assert not isinstance(parsed, WireRequest)
        else:
            assert parsed.column(0, parsed.size).to_pylist() == column.ints.values
