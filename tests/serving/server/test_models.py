"""Several models on one server: each request is answered by one of them, whatever is switched meanwhile."""

from __future__ import annotations

import threading
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import grpc
import numpy as np
import pytest

from tests.serving.world import (
    CONTEXT,
    DEADLINE_S,
    DIM,
    MODEL,
    SEED,
    SPEC,
    TABLE,
    TABLE_SPEC,
    TWO,
    World,
    block,
    make_model,
)
from trilith.model.columns.packed import unpack_columns
from trilith.model.features import Categorical, FeatureSpec
from trilith.model.features.statistic import CounterKey, Statistic
from trilith.model.features.statistics import Statistics
from trilith.model.models.registry import build_model
from trilith.ps.block.block import DenseDelta
from trilith.serving import predict_pb2 as pb
from trilith.serving.client import PredictClient
from trilith.serving.config import ImpressionSettings
from trilith.serving.errors import PredictError
from trilith.serving.predict.fast_path import FastPathReader
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.row_store import TableStore
from trilith.serving.requests import row_wise_request
from trilith.serving.server.impressions import ImpressionSink
from trilith.serving.server.server import PredictServer
from trilith.serving.server.traffic_split import TrafficSplit

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    import pyarrow as pa

    from trilith.serving.server.handlers import ModelHandlers

pytestmark = pytest.mark.system

CANDIDATE = "candidate-2"


def make_other_predictor(
    world: World, name: str = CANDIDATE, *, epoch: int = 2, spec: FeatureSpec = SPEC
) -> Predictor:
    """A model of the same kind that has learned something else."""
    replica = Replica(
        f"{name}@1",
        {TABLE: lambda: TableStore(TABLE_SPEC, seed=SEED)},
        world.clock,
        dense=make_model().dense_shapes(),
    )
    replica.apply(replace(block(epoch, base=True), model=f"{name}@1"))
    return Predictor(spec, make_model, replica, world.clock, name=name)


@dataclass(frozen=True)
class Both:
    """A server whose own model is MODEL, and a candidate that is prepared."""

    server: PredictServer
    client: PredictClient
    candidate: ModelHandlers
    expected: dict[str, np.ndarray[Any, Any]]


@pytest.fixture
def both(world: World) -> Iterator[Both]:
    candidate = make_other_predictor(world)
    with (
        PredictServer(world.predictor, world.clock) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        other = server.prepare(candidate)
        server.serve([other], TrafficSplit(MODEL))
        expected = {
            name: client.predict(CONTEXT, TWO, model=name).probabilities
            for name in (MODEL, CANDIDATE)
        }
        assert not np.array_equal(expected[MODEL], expected[CANDIDATE])
        yield Both(server, client, other, expected)


def test_request_is_routed_to_the_named_model(both: Both) -> None:
    client = both.client
    for requested, name in (
        ("", MODEL),
        ("live", MODEL),
        ("candidate", CANDIDATE),
        (f"{CANDIDATE}@1", CANDIDATE),
    ):
        response = client.predict(CONTEXT, TWO, model=requested)
        assert response.model == name
        np.testing.assert_array_equal(response.probabilities, both.expected[name])
    with pytest.raises(PredictError, match=f"it serves '{MODEL}', '{CANDIDATE}'"):
        client.predict(CONTEXT, TWO, model="x")
    described = client.get_model("candidate")
    assert described.name == CANDIDATE
    assert [(model.name, model.label, model.share) for model in described.models] == [
        (MODEL, "live", 1.0),
        (CANDIDATE, "candidate", 0.0),
    ]


def test_gauges_describe_the_serving_model(both: Both) -> None:
    def newest_event_s() -> float | None:
        name = "trilith_replica_newest_event_timestamp_seconds"
        return both.server.metrics.registry.get_sample_value(name)

    own_s = newest_event_s()
    later = block(3, base=True)
    later = replace(later, model=f"{CANDIDATE}@1", event_ts_us=later.event_ts_us + 60_000_000)
    both.candidate.replica.apply(later)
    both.server.serve([both.candidate], TrafficSplit(CANDIDATE))
    assert newest_event_s() == both.candidate.replica.version().newest_event_ts_us / 1e6 != own_s
    both.server.serve([both.candidate], TrafficSplit(MODEL))
    assert newest_event_s() == own_s


def test_model_name_takes_precedence_over_a_model_alias(world: World) -> None:
    """A model that was called so when it was one may be the live one by now."""
    with (
        PredictServer(world.predictor, world.clock) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        server.serve(
            [server.prepare(make_other_predictor(world, "candidate"))], TrafficSplit("candidate")
        )
        assert client.predict(CONTEXT, TWO, model="candidate").model == "candidate"


def test_traffic_is_split_and_impressions_record_the_serving_model(world: World) -> None:
    written: list[pa.RecordBatch] = []
    sink = ImpressionSink(ImpressionSettings(), written.append)
    split = TrafficSplit(MODEL, {CANDIDATE: 0.3})
    with (
        PredictServer(world.predictor, world.clock, impressions=sink) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        server.serve([server.prepare(make_other_predictor(world))], split)
        answers = {
            str(n): client.predict(CONTEXT, TWO[:1], request_id=str(n)).model for n in range(60)
        }
    assert answers == {request_id: split.choose(request_id, b"") for request_id in answers}
    assert set(answers.values()) == {MODEL, CANDIDATE}
    rows = [row for batch in written for row in batch.to_pylist()]
    assert {row["request_id"]: row["model_name"] for row in rows} == answers
    assert sum(server.metrics.predictions_by_model().values()) == 60


def test_impressions_include_the_features_of_every_model(world: World) -> None:
    """Whoever learns from them does so for all models, whichever answered."""
    region = Categorical("user", "region", 1)
    spec = FeatureSpec((region, *SPEC.features[1:]))
    written: list[pa.RecordBatch] = []
    sink = ImpressionSink(ImpressionSettings(), written.append)
    with (
        PredictServer(world.predictor, world.clock, impressions=sink) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        server.serve([server.prepare(make_other_predictor(world, spec=spec))], TrafficSplit(MODEL))
        for name in (MODEL, CANDIDATE):
            client.predict({**CONTEXT, "region": "north"}, TWO, model=name)
    rows = [row for batch in written for row in batch.to_pylist()]
    assert [(row["user_id"], row["region"]) for row in rows] == [(3, "north")] * 4


def make_counting_predictor(world: World, name: str, key: str | None) -> Predictor:
    """Return a model of users and items, with a view count of `key`, which no ID has had yet."""
    features = (Categorical("user", "user_id", 1), Categorical("item", "item_id", 3))
    spec = FeatureSpec((*features, Categorical(name, f"only_{name}", 4)))
    if key is not None:
        count = Statistic(CounterKey((key,)), "count", "view", 60)
        statistics = Statistics((CounterKey((key,)),), (count,), ("click",), (60,))
        spec = FeatureSpec((*spec.features, count), enrichers=(statistics,))
    make = partial(build_model, "fm", spec.layout, {"dim": DIM})
    shapes, none = make().dense_shapes(), np.zeros(0, np.float32)
    stores = {TABLE: lambda: TableStore(TABLE_SPEC, seed=SEED)}
    replica = Replica(name, stores, world.clock, dense=shapes)
    dense = {
        own: DenseDelta(np.zeros(spec.shape, np.float32), none) for own, spec in shapes.items()
    }
    replica.apply(replace(block(1, base=True), model=name, dense=dense))
    read = replica.read

    def read_with_statistics(fids):
        if TABLE in fids:
            return read(fids)
        rows = {t: np.zeros((len(own), statistics.width), np.float32) for t, own in fids.items()}
        return read({})._replace(rows=rows)

    replica.read = read_with_statistics
    return Predictor(spec, make, replica, world.clock, name=name)


@pytest.mark.parametrize("key", [None, "user"])
@pytest.mark.parametrize(
    ("more", "is_fast"),
    [({}, True), ({f"only_{MODEL}": "x"}, True), ({f"only_{MODEL}": "x"}, False)],
)
def test_impressions_have_the_statistics_of_every_model(
    world: World, key, more, is_fast, monkeypatch
) -> None:
    monkeypatch.setattr(FastPathReader, "can_read", lambda _: is_fast)
    live, challenger = (
        make_counting_predictor(world, MODEL, "item"),
        make_counting_predictor(world, CANDIDATE, key),
    )
    written: list[pa.RecordBatch] = []
    sink = ImpressionSink(ImpressionSettings(top=1), written.append)
    with (
        PredictServer(live, world.clock, impressions=sink) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        server.serve([server.prepare(challenger)], TrafficSplit(MODEL))
        for name in (MODEL, CANDIDATE):
            client.predict({"user_id": 3, **more}, TWO, model=name)
    rows = [row for batch in written for row in unpack_columns(batch).to_pylist()]
    names = [*live.spec.counted_feature_names, *challenger.spec.counted_feature_names]
    no_views = 127.0  # a count is logged as log2(1 + count) + 127
    assert [[row.get(name) for name in names] for row in rows] == [[no_views] * len(names)] * 2


def test_a_fault_in_another_models_statistics_fails_no_request(world: World, caplog) -> None:
    live, challenger = (
        make_counting_predictor(world, MODEL, "item"),
        make_counting_predictor(world, CANDIDATE, "user"),
    )
    written: list[pa.RecordBatch] = []
    sink = ImpressionSink(ImpressionSettings(top=1), written.append)
    with (
        PredictServer(live, world.clock, impressions=sink) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        server.serve([server.prepare(challenger)], TrafficSplit(MODEL))
        challenger.pull = lambda _: {}
        assert [client.predict({"user_id": 3}, TWO).model for _ in range(2)] == [MODEL] * 2
    assert sum(map(len, written)) == 2
    assert sum(f"features of model {CANDIDATE}" in message for message in caplog.messages) == 1


def request_until_done(
    ask: Callable[[int], Any], done: threading.Event, errors: list[Exception]
) -> None:
    number = 0
    while not done.is_set():
        number += 1
        try:
            ask(number)
        except Exception as error:  # noqa: BLE001  # the test looks at them
            errors.append(error)
            return


def test_models_are_added_promoted_and_removed_between_two_requests(
    world: World, both: Both
) -> None:
    """Each answer is that of one model, and none fails: by the client, and by gRPC alone."""
    server, done, errors = both.server, threading.Event(), list[Exception]()
    seen: set[str] = set()
    others = {
        CANDIDATE: both.candidate,
        "third": server.prepare(make_other_predictor(world, "third", epoch=3)),
    }
    expected = dict(both.expected)
    server.serve(others.values(), TrafficSplit(MODEL))
    expected["third"] = both.client.predict(CONTEXT, TWO, model="third").probabilities

    def check(name: str, found: Any) -> None:
        np.testing.assert_array_equal(np.asarray(found, np.float32), expected[name])
        seen.add(name)

    def ask_client(number: int) -> None:
        response = both.client.predict(CONTEXT, TWO, request_id=str(number))
        check(response.model, response.probabilities)

    with grpc.insecure_channel(server.target) as channel:
        call = channel.unary_unary(
            "/trilith.serving.v1.Predict/Predict",
            pb.PredictRequest.SerializeToString,
            pb.PredictResponse.FromString,
        )

        def ask_plainly(number: int) -> None:
            request = row_wise_request(CONTEXT, TWO)
            request.request_id = f"plain {number}"
            response = call(request, timeout=DEADLINE_S)
            check(response.model, response.probabilities)

        threads = [
            threading.Thread(target=request_until_done, args=(ask, done, errors))
            for ask in (ask_client, ask_plainly)
        ]
        for thread in threads:
            thread.start()

        def answers(name: str) -> int:
            return server.metrics.predictions_by_model().get(name, 0)

        def promote(live: str, shares: dict[str, float]) -> None:
            """Without the models that are not named. Wait until it has answered somebody."""
            present = [model for name, model in others.items() if name == live or name in shares]
            server.serve(present, TrafficSplit(live, shares))
            before = answers(live)
            while answers(live) == before and not errors:
                done.wait(0.001)

        try:
            for _ in range(10):
                promote(CANDIDATE, {MODEL: 0.5})
                promote(MODEL, {CANDIDATE: 0.5})
                promote("third", {MODEL: 0.0, CANDIDATE: 0.0})
        finally:
            done.set()
            for thread in threads:
                thread.join(DEADLINE_S)
    assert not errors
    assert seen == {MODEL, CANDIDATE, "third"}
