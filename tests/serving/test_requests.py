"""Every form of a request's features is sent with the same meaning."""

from __future__ import annotations

import json
import random

import numpy as np
import pyarrow as pa
import pytest

from tests.seeds import seed_of
from trilith.model.columns.canonical import as_string
from trilith.serving import array_columns
from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import FeatureValueError
from trilith.serving.requests import (
    compact_request,
    packed_request,
    row_wise_request,
)
from trilith.serving.server.json_requests import PredictDecoder

VALUES = {
    "int64": [
        -(1 << 63),
        -1,
        *((1 << bits) - 1 for bits in range(64)),
        *(1 << bits for bits in range(63)),
    ],
    "int8": [-128, 0, 127],
    "uint64": [0, 5, (1 << 64) - 1],
    "float32": [0.0, -1.5, 2.0**100],
    "float64": [0.1, 3.0, float("inf")],
    "string": ["", "a", "ä\0b", "x" * 127, "y" * 128, "z" * 17_000],
    "bool": [False, True],
}


@pytest.fixture(autouse=True)
def _encode_small_arrays(monkeypatch):
    monkeypatch.setattr(array_columns, "_FEWEST_VALUES", 0)


@pytest.fixture
def rng():
    print("seed", seed := seed_of())
    return random.Random(seed)  # noqa: S311


def random_table(rng):
    """Return a slice of a table with scalars and lists, some of them null or empty."""
    rows, columns, kinds = rng.randint(3, 8), {}, rng.sample(sorted(VALUES), 2)
    for number in range(rng.randint(1, 8)):
        name = rng.choice(kinds)
        kind, pool = pa.type_for_alias(name), VALUES[name] + [None] * (rng.random() < 0.1)
        values = rng.choices(pool, k=rows)
        if sizes := rng.choice([None, None, [0], [2], [3], [0, 1, 3], [1, 130]]):
            values = [rng.choices(pool, k=rng.choice(sizes)) for _ in values]
            kind = (
                pa.list_(kind, sizes[0])
                if sizes[0] > 1
                else rng.choice([pa.list_, pa.large_list])(kind)
            )
        nulls = rng.choice([0, 0, 0, 0.3, 1])
        columns[f"f{number}"] = pa.array(
            [None if rng.random() < nulls else value for value in values], kind
        )
    return pa.record_batch(columns)[1:-1]


def as_list(value):
    return value if isinstance(value, list) else [] if value is None else [value]


def as_numpy(column):
    values, is_list = column.to_pylist(), column.type.num_fields > 0
    flat = column.flatten() if is_list else column
    dtype = object if flat.null_count else flat.to_numpy(zero_copy_only=False).dtype
    if not is_list or (pa.types.is_fixed_size_list(column.type) and not column.null_count):
        return np.array(values, dtype)
    return np.fromiter((None if v is None else np.array(v, dtype) for v in values), object)


def reference_column(name, values):
    flat = [item for value in values for item in as_list(value)]
    if not flat or None in flat or (1 << 64) - 1 in flat:
        field, flat = "strings", [as_string(value) or "" for value in flat]
    else:
        field = {int: "ints", float: "numbers", str: "strings", bool: "bools"}[type(flat[0])]
    has_lengths = any(value is None or isinstance(value, list) for value in values)
    lengths = [len(as_list(value)) for value in values if has_lengths]
    return pb.Column(name=name, lengths=lengths, **{field: {"values": flat}})


def test_arrays_give_the_same_message_as_python_values(rng):
    for _ in range(150):
        batch = random_table(rng)
        plain, context = batch.to_pydict(), batch.to_pylist()[0]
        packed = pb.PackedFeatures(
            context=[reference_column(name, [v]) for name, v in context.items() if v is not None],
            candidates=[reference_column(*column) for column in plain.items()],
        )
        expected = pb.PredictRequest(packed=packed)
        assert packed_request(context, batch) == expected
        assert packed_request(context, pa.Table.from_batches([batch[:1], batch[1:]])) == expected
        for convert in (pa.Array.to_pylist, as_numpy, lambda column: column):
            columns = {name: convert(batch[name]) for name in plain}
            assert packed_request({name: columns[name][0] for name in plain}, columns) == expected


@pytest.mark.parametrize("bits", range(7, 64, 7))
def test_a_few_short_integers_among_long_ones_keep_their_values(rng, bits):
    values = [0, 1, *(rng.getrandbits(bits) for _ in range(500))]
    array = np.array(values, np.uint64)
    [column] = packed_request({}, {"id": array}).packed.candidates
    assert column.ints.values == values == array.tolist()


def test_usual_arrays_are_not_converted_to_python_values():
    columns = [pa.array(values) for values in ([1, 2], [0.5, 1], [[1], None], [[], [0.5]])]
    columns += [*map(as_numpy, columns), np.ones((2, 3), int), pa.array([1, None])]
    columns += [pa.array([["a"], []]), pa.array(["a", None], pa.large_string())]
    columns += [pa.array([name, None]).dictionary_encode() for name in "ab"]
    assert len(array_columns.encode_arrays(dict(enumerate(columns)))) == len(columns)
    batch = pa.record_batch({"a": [1, 2], "b": [0.5, None], "c": [3, 4]})
    assert [*array_columns.encode_batch(batch)[1]] == [0, 2]


def canonical(example):
    return {
        name: [as_string(item) or "" for item in value]
        if isinstance(value, list)
        else as_string(value)
        for name, value in example.items()
        if as_list(value)
    }


def sent_examples(request, size):
    """Return the context and the candidates of a request in either form."""
    examples = [{} for _ in range(size + 1)]
    for at, features in enumerate([request.context, *(c.features for c in request.candidates)]):
        for name, message in features.items():
            value = getattr(message, field := message.WhichOneof("kind"))
            examples[at][name] = value.values[:] if field.endswith("s") else value
    for columns, own in (
        (request.packed.context, examples[:1]),
        (request.packed.candidates, examples[1:]),
    ):
        for column in columns:
            values = iter(getattr(column, column.WhichOneof("values")).values)
            for at, example in enumerate(own):
                example[column.name] = (
                    [next(values) for _ in range(column.lengths[at])]
                    if column.lengths
                    else next(values)
                )
    return [*map(canonical, examples)]


def test_named_features_keep_their_values_and_scalars_stay_scalars(rng):
    decode = PredictDecoder(10)
    for _ in range(100):
        context, candidates = random_table(rng).to_pylist()[0], random_table(rng).to_pylist()
        body = json.dumps({"context": context, "candidates": candidates}).encode()
        requests = [build(context, candidates) for build in (compact_request, row_wise_request)]
        for request in [*requests, *map(decode, [body] * 3)]:
            assert sent_examples(request, len(candidates)) == [
                *map(canonical, [context, *candidates])
            ]


def test_named_lists_become_columns_and_empty_features_are_omitted():
    candidates = [{"tags": tags, "unused": []} for tags in ([1, 2], None, [])]
    expected = packed_request({"seen": ["a"]}, {"tags": [[1, 2], [], []]})
    assert compact_request({"seen": ["a"], "history": []}, candidates) == expected


@pytest.mark.parametrize("value", [[[1]], {"a": 1}, [b"\xff"]])
def test_an_invalid_value_is_reported_with_its_feature(value):
    with pytest.raises(FeatureValueError, match=r"feature 'tags', candidate 1: .*use a UTF-8"):
        compact_request({}, [{"tags": [1]}, {"tags": value}])
    for column in ([value], pa.array([value]), np.array([value])):
        with pytest.raises(FeatureValueError, match=r"feature 'tags': .*use a UTF-8"):
            packed_request({}, {"tags": column})


def test_a_map_of_weights_is_rejected_with_advice_in_every_form_of_request():
    features = {"topics": {"sports": 0.7}}
    for build, context, candidates in (
        (row_wise_request, {}, [features]),
        (packed_request, features, {"item": [1]}),
        (packed_request, {}, {"topics": [[features["topics"]]]}),
    ):
        with pytest.raises(FeatureValueError, match="send a map of weights as a list"):
            build(context, candidates)
