"""Servers accept, ignore and count the features that a job has removed, and report why they reject other requests."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace

import numpy as np
import pytest

from tests.serving.world import CONTEXT, DEADLINE_S, SPEC, TWO, make_model, make_world
from tests.web import Web
from trilith.serving.client import PredictClient
from trilith.serving.config import ImpressionSettings, ServingConfig
from trilith.serving.errors import BadRequestError, RequestRefusedError, UnknownFeatureError
from trilith.serving.predict.cells import WireRequest
from trilith.serving.predict.fast_path import FastPathReader
from trilith.serving.predict.predictor import Predictor
from trilith.serving.requests import packed_request, row_wise_request
from trilith.serving.server.impressions import ImpressionSink
from trilith.serving.server.rejections import CauseNames, RecentRejections, RejectionWindow
from trilith.serving.server.request_counts import RequestCounts
from trilith.serving.server.server import PredictServer
from trilith.serving.server.traffic_split import TrafficSplit

pytestmark = pytest.mark.system

REDUCED = replace(SPEC, removed_inputs=("colors", "device"))
OLD_CONTEXT = {**CONTEXT, "device": "phone"}
OLD_CANDIDATES = [{**TWO[0], "colors": ["red", "blue"]}, TWO[1]]


@contextmanager
def serving(written: list | None = None):
    world = make_world()
    predictor = Predictor(REDUCED, make_model, world.replica, world.clock)
    sink = None if written is None else ImpressionSink(ImpressionSettings(), written.append)
    with (
        PredictServer(predictor, world.clock, ServingConfig(http_port=0), sink) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        yield server, client, Web(f"http://127.0.0.1:{server.http_port}")


@pytest.mark.parametrize("has_fast_path", [True, False])
def test_removed_features_are_counted_and_change_nothing(has_fast_path, monkeypatch):
    monkeypatch.setattr(FastPathReader, "can_read", lambda _: has_fast_path)
    written = []
    with serving(written) as (server, client, web):
        expected = client.predict(CONTEXT, TWO).probabilities
        assert server.request_counts().removed_features == {}

        by_grpc = client.predict(OLD_CONTEXT, OLD_CANDIDATES).probabilities
        by_http = web.ask("/v1/predict", {"context": OLD_CONTEXT, "candidates": TWO}).body
        np.testing.assert_array_equal(by_grpc, expected)
        np.testing.assert_allclose(by_http["probabilities"], expected, rtol=1e-6)

        with pytest.raises(RequestRefusedError, match="'devcie': is not an input"):
            client.predict({**OLD_CONTEXT, "devcie": "phone"}, TWO)
        counts = server.request_counts()

    assert counts.removed_features == {"device": 2, "colors": 1}
    assert counts.rejected == {"the unknown feature 'devcie'": 1}
    logged = {name for batch in written for name in batch.schema.names}
    assert logged & {"user_id", "device", "colors"} == {"user_id"}


def test_removed_features_stay_on_the_fast_path():
    reader = FastPathReader(REDUCED, 100, None)
    packed = packed_request(OLD_CONTEXT, {"item_id": [1, 2], "colors": [["red", "blue"], []]})
    for message in (packed, row_wise_request(OLD_CONTEXT, OLD_CANDIDATES)):
        request = reader.decode(message.SerializeToString())
        assert isinstance(request, WireRequest)
        assert request.removed == ["colors", "device"]


def test_a_removed_feature_that_a_challenger_reads_is_not_ignored():
    world = make_world()
    features = [replace(f, column="device") if f.name == "country" else f for f in SPEC.features]
    spec = replace(SPEC, features=features)
    challenger = Predictor(spec, make_model, world.replica, world.clock, name="challenger")
    written = []
    with serving(written) as (server, client, _):
        server.serve([server.prepare(challenger)], TrafficSplit(server.router.describe().name))
        client.predict(OLD_CONTEXT, OLD_CANDIDATES)
        assert server.request_counts().removed_features == {"colors": 1}
    assert written[0]["device"].to_pylist() == ["phone", "phone"]


def test_every_rejected_request_gets_a_cause():
    window = RejectionWindow()
    with serving() as (server, client, web):
        window.update(server.request_counts(), 0.0)
        client.predict(CONTEXT, TWO)
        for body in (
            b"{",
            {"context": {**CONTEXT, "age": "old"}, "candidates": TWO},
            {"context": CONTEXT, "candidates": TWO, "model": "gone"},
        ):
            assert web.send_unchecked("/v1/predict", body).status in (400, 404)
        recent = window.update(server.request_counts(), 1.0)

    causes = [
        "a malformed request",
        "a missing or invalid value of the feature 'age'",
        "the unknown model 'gone'",
    ]
    assert recent == RecentRejections(calls=4, by_cause=dict.fromkeys(causes, 1))


def test_rejections_leave_the_window_after_half_a_minute():
    window = RejectionWindow()
    window.update(RequestCounts(), 0.0)
    totals = RequestCounts({"UNAUTHENTICATED": 5})
    recent = [window.update(totals, half_seconds / 2) for half_seconds in range(1, 63)]
    assert recent[56] == RecentRejections(5, {"a missing or wrong token": 5})
    assert recent[-1] == RecentRejections()


def test_causes_are_limited_and_hold_no_values():
    names = CauseNames()
    error = BadRequestError("the page 'of u7' has 1,200 items; send fewer")
    assert names.of(error) == "an invalid request (the page … has … items)"

    causes = [names.of(UnknownFeatureError(f"{n}" * 500, "unknown")) for n in range(500)]
    assert len(set(causes)) <= 64
    assert max(map(len, causes)) <= 120
    assert causes[-1] == "an unknown feature"
