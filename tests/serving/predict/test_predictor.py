"""The predictor: its probabilities equal the trainer's; values it cannot use are errors."""

from __future__ import annotations

import threading
import tracemalloc

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.serving.world import (
    NOW_US,
    SPEC,
    TABLE,
    World,
    block,
    make_model,
    make_world,
    trainers_table,
)
from trilith.model.batch import Batch, Inputs
from trilith.model.features.lookup import LookupBuilder
from trilith.model.loss import sigmoid
from trilith.serving.errors import (
    BadRequestError,
    FeatureValueError,
    NotReadyError,
    ServingError,
)
from trilith.serving.predict.query import QueryRules, read_query
from trilith.serving.requests import packed_request, row_wise_request

WORLD = make_world()
TRAINERS_TABLE = trainers_table()

_user = st.fixed_dictionaries(
    {
        "user_id": st.integers(0, 60),
        "country": st.sampled_from(["SE", "DE", "", None]),
        "age": st.one_of(st.none(), st.floats(0, 100)),
        "position": st.integers(0, 9),
    }
)
_item = st.fixed_dictionaries(
    {
        "item_id": st.one_of(st.none(), st.integers(0, 60)),
        "tags": st.lists(st.sampled_from("abc"), max_size=3),
        "title": st.sampled_from(["red shoes", "blue", "", None]),
        "price": st.one_of(st.none(), st.floats(0.01, 1e6)),
    }
)


def _trainers_probabilities(user: dict[str, object], items: list[dict[str, object]]) -> np.ndarray:
    """Probabilities of plain rows, each with all columns, by the path of training."""
    rows = [user | item for item in items]
    types = {
        "user_id": pa.int64(),
        "country": pa.string(),
        "item_id": pa.int64(),
        "tags": pa.list_(pa.string()),
        "title": pa.string(),
        "price": pa.float64(),
        "age": pa.float64(),
        "position": pa.int64(),
    }
    arrays = [pa.array([row.get(name) for row in rows], kind) for name, kind in types.items()]
    columns = pa.RecordBatch.from_arrays(arrays, names=list(types))
    event_ts_us = np.full(len(rows), NOW_US, dtype=np.int64)
    extracted = SPEC.extract(columns, event_ts_us)
    assert not extracted.rejections
    batch = Batch(extracted.size, extracted.columns, extracted.dense, event_ts_us)
    lookups = LookupBuilder(SPEC.tables).build(batch)
    pulled = {TABLE: TRAINERS_TABLE.pull(lookups[TABLE].fids)}
    dense = {name: delta.weights for name, delta in block(1).dense.items()}
    return sigmoid(make_model().forward(Inputs(batch, lookups, pulled, dense)))


@settings(deadline=None, max_examples=50)
@given(user=_user, items=st.lists(_item, min_size=1, max_size=8))
def test_probabilities_equal_the_trainers_forward_pass(
    user: dict[str, object], items: list[dict[str, object]]
) -> None:
    expected = _trainers_probabilities(user, items)
    columns = {name: [item[name] for item in items] for name in items[0]}
    rules = QueryRules(WORLD.predictor.fields, 100)
    for request in (
        row_wise_request(user, items),  # type: ignore[arg-type]
        packed_request(user, columns),  # type: ignore[arg-type]
    ):
        prediction = WORLD.predictor.predict(read_query(request, rules, NOW_US))
        np.testing.assert_allclose(prediction.probabilities, expected, rtol=0, atol=1e-6)


def _predict(world: World, **item: object) -> np.ndarray:
    request = row_wise_request({"position": 1}, [item])  # type: ignore[list-item]
    query = read_query(request, QueryRules(world.predictor.fields, 100), NOW_US)
    return world.predictor.predict(query).probabilities


_OK = {"position": 1}


@pytest.mark.parametrize(
    ("context", "candidate", "message"),
    [
        (_OK, {"price": "cheap"}, "'price', candidate 1: is not a number; cheap was sent"),
        (_OK, {"price": float("inf")}, "'price', candidate 1: is infinite; inf was sent"),
        ({"position": 1e300}, {}, r"'position': is beyond 1e\+12; .*; 1e\+300 was sent"),
        ({"position": "top"}, {}, "'position': is not a number; top was sent"),
        (
            _OK,
            {"item_id": [1, 2]},
            "'item_id', candidate 1: holds several values where one is needed",
        ),
        ({}, {}, "'position': is missing and has no default$"),
        ({}, {"position": 1}, "'position', candidate 0: is missing and has no default"),
    ],
)
def test_invalid_feature_value_is_reported_with_its_candidate(
    context: dict[str, object], candidate: dict[str, object], message: str
) -> None:
    request = row_wise_request(context, [{}, candidate])  # type: ignore[arg-type, list-item]
    query = read_query(request, QueryRules(WORLD.predictor.fields, 100), NOW_US)
    with pytest.raises(FeatureValueError, match=message):
        WORLD.predictor.predict(query)


def test_feature_values_of_any_type_are_accepted() -> None:
    expected = _predict(WORLD, item_id=12, price=3, age=float("nan"))
    for item, price in (("12", "3"), (12.0, 3.0), ("12.0", "3.0"), (b"12", True + 2)):
        assert _predict(WORLD, item_id=item, price=price) == expected


def test_nothing_is_predicted_before_the_replica_is_ready() -> None:
    with pytest.raises(NotReadyError):
        _predict(make_world(ready=False), item_id=1)


def test_non_finite_prediction_raises_an_error() -> None:
    world = make_world()
    world.replica.apply(block(2, scale=float("inf")))
    with pytest.raises(ServingError, match="NaN or infinite"), np.errstate(all="ignore"):
        _predict(world, item_id=1)


@pytest.mark.system
def test_concurrent_threads_get_the_same_predictions() -> None:
    expected = [_predict(WORLD, item_id=i) for i in range(20)]
    wrong: list[int] = []

    def predict_all() -> None:
        found = [_predict(WORLD, item_id=i) for i in range(20)]
        wrong.extend(i for i in range(20) if not np.array_equal(found[i], expected[i]))

    threads = [threading.Thread(target=predict_all) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert not wrong


@pytest.mark.parametrize(
    ("context", "candidate", "named"),
    [
        ({**_OK, "tags": ["t"] * 20_000}, {}, "tags"),
        ({**_OK, "title": "w " * 20_000}, {}, "words"),
        (_OK, {"tags": ["t"] * 40}, "tags"),
    ],
)
def test_small_request_that_expands_to_too_many_ids_is_rejected_early(
    context: dict[str, object], candidate: dict[str, object], named: str
) -> None:
    candidates: list[dict[str, object]] = [candidate] * 5_000
    request = row_wise_request(context, candidates)  # type: ignore[arg-type]
    rules = QueryRules(WORLD.predictor.fields, 10_000, max_ids=100_000)
    query = read_query(request, rules, NOW_US)
    tracemalloc.start()
    try:
        with pytest.raises(
            BadRequestError, match=f"feature '{named}': this feature has .* the limit is 100,000"
        ):
            WORLD.predictor.predict(query)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 32 << 20  # 100,000,000 ids would take 800 MB for the fids alone


def test_request_is_accepted_up_to_exactly_the_id_limit() -> None:
    request = row_wise_request({"position": 1, "tags": ["a", "b"]}, [{"item_id": 1}] * 3)
    # Six ids a candidate of one value each, and two of the list; a title has none.
    fits = 3 * (6 + 2)
    for max_ids in (fits, fits - 1):
        rules = QueryRules(WORLD.predictor.fields, 100, max_ids)
        query = read_query(request, rules, NOW_US)
        if max_ids == fits:
            assert len(WORLD.predictor.predict(query).probabilities) == 3
        else:
            with pytest.raises(BadRequestError, match="brings the total to 24"):
                WORLD.predictor.predict(query)
