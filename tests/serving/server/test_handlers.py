"""An answer is the same whoever carries it: by gRPC or without, bit for bit, refusals and counts included."""

from __future__ import annotations

import uuid
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import grpc
import pytest

from tests.serving.server.test_models import CANDIDATE, make_other_predictor
from tests.serving.world import CONTEXT, DEADLINE_S, DIM, MODEL, SPEC, TWO, World, make_world
from trilith.base.rpc.metadata import truncate_error
from trilith.model.models.registry import build_model
from trilith.serving import predict_pb2 as pb
from trilith.serving.config import ImpressionSettings, ServingConfig
from trilith.serving.errors import ServingError, TooLateError
from trilith.serving.exploration.messages import encode_exploration
from trilith.serving.exploration.policies import EpsilonGreedy, Explore
from trilith.serving.predict.fast_path import FastPathReader
from trilith.serving.predict.predictor import Predictor
from trilith.serving.requests import packed_request, row_wise_request
from trilith.serving.server.impressions import ImpressionSink
from trilith.serving.server.server import PredictServer
from trilith.serving.server.traffic_split import TrafficSplit

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    import pyarrow as pa

    from trilith.model.features import FeatureSpec
    from trilith.serving.predict.cell_features import RequestFeatures
    from trilith.serving.predict.query import Query
    from trilith.serving.prediction import Prediction

pytestmark = pytest.mark.system

MANY = {"item_id": list(range(40, 60)), "price": [2.5] * 20}
# Requests for these go the direct way.


@dataclass
class Caller:
    """Somebody who is no gRPC context."""

    left_s: float | None = None
    waits: bool = True

    def is_active(self) -> bool:
        return self.waits

    def time_remaining(self) -> float | None:
        return self.left_s


class Failing(Predictor):
    """Fails for three candidates."""

    def predict(self, query: Query, wanted=None) -> Prediction:
        assert query.size != 3, "secret of the server"
        return super().predict(query, wanted)

    def predict_from_features(self, features: RequestFeatures, wanted=None) -> Prediction:
        assert features.ids.size != 3, "secret of the server"
        return super().predict_from_features(features, wanted)


@dataclass
class Both:
    """One server, asked by gRPC and without."""

    server: PredictServer
    channel: grpc.Channel

    def by_grpc(self, method: str, request: Any) -> tuple[str, bytes | str]:
        """The code, and the answer's bytes or what is said instead."""
        call = self.channel.unary_unary(f"/trilith.serving.v1.Predict/{method}")
        try:
            return "OK", call(request.SerializeToString(), timeout=DEADLINE_S)
        except grpc.RpcError as error:
            rejected: Any = error
            return rejected.code().name, rejected.details()

    def without(self, method: str, request: Any) -> tuple[str, bytes | str]:
        """The same."""
        router, caller = self.server.router, Caller(DEADLINE_S)
        try:
            if method == "Predict":
                model, decoded = router.decode(request.SerializeToString())
                return "OK", model.predict(decoded, caller)
            if method == "Explain":
                return "OK", router.explain(request, caller).SerializeToString()
            return "OK", router.describe(request.model).SerializeToString()
        except ServingError as error:
            return error.code, truncate_error(str(error))

    def counts(self) -> Counter[tuple[str, tuple[tuple[str, str], ...]]]:
        """All metrics that only rise."""
        return Counter(
            {
                (sample.name, tuple(sorted(sample.labels.items()))): sample.value
                for family in self.server.metrics.registry.collect()
                for sample in family.samples
                if family.type in ("counter", "histogram") and not sample.name.endswith("_created")
            }
        )


@contextmanager
def both_ways(
    world: World, spec: FeatureSpec = SPEC, sink: ImpressionSink | None = None
) -> Iterator[Both]:
    """To a server of two models, which share its requests."""
    replicas = {MODEL: world.replica, CANDIDATE: make_other_predictor(world).replica}
    make_model = partial(build_model, "fm", spec.layout, {"dim": DIM})
    own, other = (
        Failing(spec, make_model, replica, world.clock, name=name)
        for name, replica in replicas.items()
    )
    with (
        PredictServer(own, world.clock, ServingConfig(max_candidates=20), sink) as server,
        grpc.insecure_channel(server.target) as channel,
    ):
        server.serve([server.prepare(other)], TrafficSplit(MODEL, {CANDIDATE: 0.5}))
        yield Both(server, channel)


def with_fields(request: pb.PredictRequest, **fields: Any) -> pb.PredictRequest:
    request.MergeFrom(pb.PredictRequest(**fields))
    return request


REQUESTS: dict[str, tuple[str, Callable[[], Any]]] = {
    "by name": ("Predict", lambda: row_wise_request(CONTEXT, TWO)),
    "packed": ("Predict", lambda: packed_request(CONTEXT, MANY)),
    "of one user": ("Predict", lambda: with_fields(row_wise_request(CONTEXT, TWO), request_id="a")),
    "of another": ("Predict", lambda: with_fields(row_wise_request(CONTEXT, TWO), request_id="b")),
    "of a third": ("Predict", lambda: with_fields(row_wise_request(CONTEXT, TWO), request_id="c")),
    "to a model": ("Predict", lambda: with_fields(row_wise_request(CONTEXT, TWO), model=CANDIDATE)),
    "exploring": (
        "Predict",
        lambda: with_fields(
            row_wise_request(CONTEXT, TWO),
            explore=encode_exploration(Explore(EpsilonGreedy(0.5), 2)),
        ),
    ),
    "explained": ("Explain", lambda: row_wise_request(CONTEXT, TWO[:1])),
    "described": ("GetModel", pb.GetModelRequest),
    "wrong model": ("Predict", lambda: with_fields(row_wise_request(CONTEXT, TWO), model="x")),
    "wrong feature": ("Predict", lambda: row_wise_request(CONTEXT, [{"itme": 1}])),
    "long feature": ("Predict", lambda: row_wise_request(CONTEXT, [{"ä" * 9_000: 1}])),
    "too many": ("Predict", lambda: row_wise_request(CONTEXT, [{}] * 21)),
    "fault": ("Predict", lambda: with_fields(row_wise_request(CONTEXT, [{}] * 3), model=MODEL)),
    "two explained": ("Explain", lambda: row_wise_request(CONTEXT, TWO)),
    "wrong model described": ("GetModel", lambda: pb.GetModelRequest(model="x")),
}


@pytest.mark.parametrize("is_fast", [False, True], ids=["general path", "fast path"])
def test_responses_rejections_and_counts_match_with_and_without_grpc(
    is_fast: bool, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FastPathReader, "can_read", lambda _: is_fast)
    monkeypatch.setattr(
        uuid, "uuid4", lambda: uuid.UUID(int=7)
    )  # of faults, and of requests without an id
    seen = set[str]()
    with both_ways(world) as both:
        for name, (method, make) in REQUESTS.items():
            found, counted = [], []
            for request in (both.by_grpc, both.without):
                before = both.counts()
                found.append(request(method, make()))
                counted.append(both.counts() - before)
            assert found[0] == found[1], name
            assert counted[0] == counted[1], name
            assert counted[0], name
            seen.add(found[0][0])
    assert seen == {"OK", "NOT_FOUND", "INVALID_ARGUMENT", "INTERNAL"}


def test_impressions_are_logged_for_every_transport(world: World) -> None:
    written: list[pa.RecordBatch] = []
    with both_ways(world, sink=ImpressionSink(ImpressionSettings(), written.append)) as both:
        for ask in (both.by_grpc, both.without):
            for number in range(20):
                request = with_fields(row_wise_request(CONTEXT, TWO), request_id=str(number))
                assert ask("Predict", request)[0] == "OK"
    rows = [row for batch in written for row in batch.to_pylist()]
    assert len(rows) == 80
    assert rows[:40] == rows[40:]
    assert {row["model_name"] for row in rows} == {MODEL, CANDIDATE}


def test_unloaded_model_is_unavailable_on_every_transport() -> None:
    world = make_world(ready=False)
    with world.server() as server, grpc.insecure_channel(server.target) as channel:
        both, request = Both(server, channel), row_wise_request(CONTEXT, TWO)
        found = both.by_grpc("Predict", request)
        assert found == both.without("Predict", request)
        assert found[0] == "UNAVAILABLE"


def test_canceled_or_expired_calls_are_not_computed(world: World) -> None:
    server = world.server()
    model, request = server.router.decode(row_wise_request(CONTEXT, TWO).SerializeToString())
    with pytest.raises(TooLateError, match="before the response was ready"):
        model.predict(request, Caller(waits=False))
    with model.compute_lock, pytest.raises(TooLateError):
        model.predict(request, Caller(left_s=0.0))
    labels = {"method": "Predict", "code": "DEADLINE_EXCEEDED"}
    counted = server.metrics.registry.get_sample_value("trilith_serving_requests_total", labels)
    assert counted == 2
