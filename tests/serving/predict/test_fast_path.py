"""The direct way of a request gives what the ordinary way does, and leaves to it what it does not know."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pytest
from google.protobuf.message import DecodeError
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.called_kernels import called_kernels
from tests.model.pipelines import pipeline_of
from tests.model.ratio import Ratio
from tests.serving.world import MODEL, NOW_US, SEED
from trilith.base.clock import ManualClock
from trilith.model.batch import Batch
from trilith.model.features import (
    Bucketised,
    Categorical,
    Cross,
    FeatureSpec,
    HourOfDay,
    MultiValued,
    Numeric,
)
from trilith.model.features.lookup import LookupBuilder
from trilith.model.models import build_model
from trilith.ps.block.block import Block, DenseDelta, TableDelta
from trilith.ps.optimizers import Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.table import TableSpec
from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import BadRequestError
from trilith.serving.predict.cells import WireRequest
from trilith.serving.predict.fast_path import FastPathReader
from trilith.serving.predict.predictor import Predictor
from trilith.serving.predict.query import QueryRules, read_query
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.row_store import TableStore
from trilith.serving.requests import packed_request, row_wise_request

if TYPE_CHECKING:
    from trilith.model.model import Model
    from trilith.serving.prediction import Prediction

SPEC = FeatureSpec(
    (
        Categorical("user", "user_id", 1),
        Numeric("age", "age", missing=30.0, normalised=True),
        Categorical("item", "item_id", 2),
        Bucketised("price_bucket", "price", 3, buckets="log2"),
        Numeric("price", "price", missing=0.0, transform="log1p"),
        HourOfDay("hour", 4),
        Cross("user_item", ("user", "item"), 5),
        Cross("user_hour", ("user", "hour"), 6),
        Categorical("country", "country", 7),
        Categorical("item again", "item_id", 8),
        MultiValued("tags", "tags", 2, separator="|", pooling="mean"),
        MultiValued("seen", "seen", 2, pooling="sqrtn"),
        Ratio("price of a year", "price", "age"),
    )
)
MODELS: dict[str, dict[str, object]] = {
    "logistic": {},
    "fm": {"dim": 5},
    "deepfm": {"dim": 16, "hidden": [8, 4]},
    "dcn": {"dim": 4, "hidden": [8]},
}


@dataclass(frozen=True)
class Ways:
    """The two ways to a prediction over the same replica."""

    reader: FastPathReader
    predictor: Predictor

    def predict_fast_path(self, body: bytes) -> Prediction | None:
        request = self.reader.decode(body)
        if not isinstance(request, WireRequest):
            return None
        event_ts_us = NOW_US if request.event_ts_us is None else request.event_ts_us
        features = self.reader.extract_features(request, event_ts_us)
        return None if features is None else self.predictor.predict_from_features(features)

    def predict_standard_path(self, body: bytes) -> Prediction:
        rules = QueryRules(self.predictor.fields, 100)
        return self.predictor.predict(read_query(pb.PredictRequest.FromString(body), rules, NOW_US))


def _make_paths(kind: str) -> Ways:
    def make_model() -> Model:
        return pipeline_of(build_model(kind, SPEC.layout, MODELS[kind]), SPEC.layout, None)

    model, rng = make_model(), np.random.default_rng(1)
    start = Initializer("normal", 0.1, model.leading_zeros)
    table = TableSpec("embedding", model.row_width, Sgd(learning_rate=0.1), start)
    clock = ManualClock(NOW_US)
    replica = Replica(MODEL, {table.name: lambda: TableStore(table, seed=SEED)}, clock)
    nothing = np.empty(0, np.float32)
    dense = {
        name: DenseDelta(np.abs(rng.normal(size=shape.shape)).astype(np.float32), nothing)
        for name, shape in model.dense_shapes().items()
    }
    fids = (np.uint64(2 << 48) + np.arange(9, dtype=np.uint64)).astype(np.uint64)
    weights = rng.normal(size=(9, model.row_width)).astype(np.float32)
    delta = TableDelta(
        fids, np.zeros(9, np.uint32), weights, np.empty((9, 0), np.float32), fids[:0]
    )
    replica.apply(
        Block(MODEL, 0, 0, 1, True, NOW_US, NOW_US, False, {}, {table.name: delta}, dense, {})
    )
    return Ways(FastPathReader(SPEC, 100, 100_000), Predictor(SPEC, make_model, replica, clock))


WAYS = {kind: _make_paths(kind) for kind in MODELS}

_INTS = st.integers(-(1 << 63), (1 << 63) - 1) | st.integers(0, 20)
_TEXTS = st.text(max_size=20) | st.sampled_from(["12", "-7", "012", "12.0", "true", "NaN", "é" * 9])
_IDS = st.one_of(st.lists(_INTS, min_size=3, max_size=3), st.lists(_TEXTS, min_size=3, max_size=3))
_PRICES = st.lists(st.floats(0, 1e9) | st.integers(0, 1 << 40), min_size=3, max_size=3)
_LISTS = st.lists(_INTS, max_size=4) | st.lists(st.sampled_from(["1|2", "", "a"]), max_size=4)
_CONTEXTS = st.fixed_dictionaries(
    {},
    optional={
        "user_id": _INTS | _TEXTS,
        "age": st.integers(0, 99),
        "country": _TEXTS,
        "seen": _LISTS,
    },
)
_CANDIDATES = st.fixed_dictionaries(
    {"item_id": _IDS}, optional={"price": _PRICES, "tags": st.lists(_LISTS, min_size=3, max_size=3)}
)


@settings(max_examples=80, deadline=None)
@given(_CONTEXTS, _CANDIDATES, st.sampled_from([*MODELS]), st.booleans())
def test_fast_and_general_paths_give_the_same_predictions(
    context: dict[str, Any], columns: dict[str, list[Any]], kind: str, packed: bool
) -> None:
    if packed:
        request = packed_request(context, columns)
    else:
        candidates = [{name: column[i] for name, column in columns.items()} for i in range(3)]
        request = row_wise_request(context, candidates)
    body = request.SerializeToString()
    found, expected = WAYS[kind].predict_fast_path(body), WAYS[kind].predict_standard_path(body)
    assert found is not None
    np.testing.assert_allclose(found.probabilities, expected.probabilities, rtol=2e-4, atol=1e-6)
    assert found.unknown_fids == expected.unknown_fids


_BODIES = [
    request.SerializeToString()
    for request in (
        packed_request({"user_id": 3, "country": "SE"}, {"item_id": [1, 2], "price": [0.5, 2.0]}),
        row_wise_request({"user_id": 3}, [{"item_id": 1, "price": 1.5}, {"country": "Åland"}]),
        packed_request({"seen": [1, 300]}, {"tags": [["a|b", "c"], []], "price": [None, 2.0]}),
        row_wise_request(
            {"seen": [1.0, 2.0]}, [{"tags": ["a", "b"]}, {"tags": [True], "age": [3]}]
        ),
    )
]
_SLATE = pb.PredictRequest(
    places=300, dry_run=True, explore={"ucb": {"deviations": 2}}
).SerializeToString()
_BODIES += [_BODIES[0] + _SLATE, _SLATE + _BODIES[1]]


@settings(max_examples=400, deadline=None)
@given(st.data())
def test_fast_path_agrees_with_protobuf_on_corrupted_bytes(data: st.DataObject) -> None:
    body = bytearray(data.draw(st.sampled_from(_BODIES)))
    for _ in range(data.draw(st.integers(1, 3))):
        at = data.draw(st.integers(0, len(body) - 1))
        match data.draw(st.integers(0, 2)):
            case 0:
                body[at] = data.draw(st.integers(0, 255))
            case 1:
                del body[at:]
            case 2:
                body[at:at] = data.draw(st.binary(min_size=1, max_size=3))
        if not body:
            return
    ways = WAYS["logistic"]
    try:
        found = ways.predict_fast_path(bytes(body))
    except DecodeError:
        return
    if found is not None:
        parsed = ways.reader.decode(bytes(body))
        assert isinstance(parsed, WireRequest)
        message = parsed.to_protobuf()
        assert parsed.places == message.places
        assert parsed.explore == (message.explore if message.HasField("explore") else None)
        expected = ways.predict_standard_path(bytes(body))
        np.testing.assert_allclose(found.probabilities, expected.probabilities, rtol=2e-4)
        assert found.unknown_fids == expected.unknown_fids


@pytest.mark.parametrize(
    "request_",
    [
        packed_request({"user_id": [1, 2]}, {"item_id": [1]}),
        packed_request({}, {"item_id": [1, 2], "price": [1]}),
        packed_request({}, {"itme": [1]}),
        packed_request({"price": float("inf")}, {"item_id": [1]}),
        packed_request({}, {"item_id": [1], "price": ["cheap"]}),
        row_wise_request({"item_id": 1}, [{"item_id": 1}]),
        row_wise_request({}, []),
        *(
            pb.PredictRequest(
                packed={
                    "candidates": [{"name": "tags", "ints": {"values": [1, 2]}, "lengths": lengths}]
                }
            )
            for lengths in ([1], [3], [0, 0], [2, 1], [(1 << 32) - 1, 3])
        ),
    ],
)
def test_invalid_request_falls_back_to_the_general_path_for_its_error(
    request_: pb.PredictRequest,
) -> None:
    body = request_.SerializeToString()
    assert WAYS["fm"].predict_fast_path(body) is None
    with pytest.raises(BadRequestError):
        WAYS["fm"].predict_standard_path(body)


@pytest.mark.parametrize("body", _BODIES, ids=range(len(_BODIES)))
def test_uncorrupted_requests_take_the_fast_path(body: bytes) -> None:
    assert WAYS["logistic"].predict_fast_path(body) is not None


@pytest.mark.parametrize("kind", MODELS)
def test_serving_predicts_what_training_does_for_the_same_records(kind: str) -> None:
    context = {"user_id": 3, "age": None, "country": "SE", "seen": [*range(300)]}
    own = {"item_id": [1, None, 3], "price": [1.5, 2.0, None], "tags": [["1|2", "2"], None, []]}
    records = pa.record_batch({name: [value] * 3 for name, value in context.items()} | own)
    times, predictor = np.full(3, NOW_US), WAYS[kind].predictor
    extracted = SPEC.extract(records, times)
    batch = Batch(3, extracted.columns, extracted.dense, times)
    inputs, _ = predictor.inputs(batch, LookupBuilder(SPEC.tables))
    # Saturated probabilities would hide a difference, so compare the logits.
    with patch.object(predictor, "_build_prediction", lambda _, logits, *__: logits):
        served = WAYS[kind].predict_fast_path(packed_request(context, own).SerializeToString())
    np.testing.assert_allclose(served, predictor.make_model().uncorrected_logits(inputs), rtol=1e-4)


def test_warm_up_requests_reach_the_kernels_for_small_and_large_inputs() -> None:
    ways = Ways(FastPathReader(SPEC, 10_000, None), WAYS["logistic"].predictor)

    def warm_up():
        assert all(map(ways.predict_fast_path, ways.reader.warm_up_requests()))

    called = called_kernels(warm_up)
    assert {"read_cells", "cells_to_fids", "cells_to_inputs", "pool_entries"} <= called
    for name in ("unique_fids", "add_weights", "normal_scores"):
        assert {name, f"{name}_small"} <= called
