"""The Predict service over real gRPC: answers, refusals, and faults that keep the server's secrets."""

from __future__ import annotations

import threading
import time
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

from tests.serving.world import (
    CONTEXT,
    DEADLINE_S,
    MODEL,
    NOW_US,
    SPEC,
    TWO,
    World,
    block,
    make_model,
)
from trilith.serving.client import PredictClient
from trilith.serving.client.predict_client import RetrySettings
from trilith.serving.config import ServingConfig
from trilith.serving.errors import BusyError, PredictError, RequestRefusedError, ServerFaultError
from trilith.serving.predict.predictor import Predictor
from trilith.serving.server import handlers
from trilith.serving.server.server import PredictServer

if TYPE_CHECKING:
    from trilith.serving.predict.query import Query
    from trilith.serving.prediction import Prediction
    from trilith.serving.requests import FeatureValue

pytestmark = pytest.mark.system


def test_named_and_packed_requests_match_for_many_candidates(
    client: PredictClient,
) -> None:
    n = 3_000
    items: list[dict[str, FeatureValue]] = [
        {"item_id": i % 60, "tags": ["a", "b"][: i % 3], "price": 0.5 * i} for i in range(n)
    ]
    named = client.predict(CONTEXT, items, request_id="r1", timeout_s=DEADLINE_S)
    packed = client.predict_packed(
        CONTEXT,
        {
            "item_id": np.arange(n) % 60,
            "tags": [["a", "b"][: i % 3] for i in range(n)],
            "price": 0.5 * np.arange(n),
        },
        timeout_s=DEADLINE_S,
    )
    assert named.probabilities.shape == (n,)
    assert named.probabilities.dtype == np.float32
    np.testing.assert_array_equal(named.probabilities, packed.probabilities)
    assert ((named.probabilities >= 0) & (named.probabilities <= 1)).all()
    assert named.version.model == MODEL
    assert [s.epoch for s in named.version.shards] == [1]
    assert named.staleness_s == pytest.approx(1.0)
    assert named.version.newest_event_ts_us == NOW_US
    assert named.unknown_fids["embedding"] > 0


def test_an_explanation_adds_up_to_the_prediction(client: PredictClient) -> None:
    candidate: dict[str, FeatureValue] = {"item_id": 70, "tags": ["a", "b"], "price": 3.5}
    predicted = client.predict(CONTEXT, [candidate], event_ts_us=0)
    found = client.explain(CONTEXT, candidate, event_ts_us=0)
    explanation = found.explanation
    assert found.probability == pytest.approx(float(predicted.probabilities[0]), abs=1e-6)
    logit = explanation.baseline + sum(
        contribution.total for contribution in explanation.contributions
    )
    assert logit == pytest.approx(explanation.logit, abs=1e-5)
    assert {contribution.feature for contribution in explanation.contributions} == {
        feature.name for feature in SPEC.features
    }
    assert (found.unknown_fids["user"], found.unknown_fids["item"]) == (0, 1)
    assert found.version == predicted.version


def test_a_prediction_does_not_wait_for_an_explanation(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Which takes as long as dozens of them; nor for those that wait for it, of which there is a most."""
    monkeypatch.setattr(handlers, "MOST_EXPLANATIONS", 1)
    is_up, entered, resume = threading.Event(), threading.Event(), threading.Event()

    class Thorough(Predictor):
        def explain(self, query: Query, label: str = "") -> Any:
            if is_up.is_set():  # before, the server rehearses
                entered.set()
                assert resume.wait(DEADLINE_S)
            return super().explain(query, label)

    predictor = Thorough(SPEC, make_model, world.replica, world.clock)
    with (
        PredictServer(predictor, world.clock, ServingConfig(threads=1)) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S, retry=RetrySettings(rounds=1)) as client,
    ):
        client.predict(CONTEXT, TWO, timeout_s=DEADLINE_S)
        is_up.set()
        explaining = threading.Thread(
            target=lambda: client.explain(CONTEXT, {"item_id": 1}, timeout_s=DEADLINE_S)
        )
        explaining.start()
        try:
            assert entered.wait(DEADLINE_S)
            assert client.predict(CONTEXT, TWO, timeout_s=DEADLINE_S / 2).probabilities.shape == (
                2,
            )
            with pytest.raises(BusyError, match="too many Explain requests"):
                client.explain(CONTEXT, {"item_id": 1})
        finally:
            resume.set()
            explaining.join(DEADLINE_S)


def test_a_single_candidate_is_explained(client: PredictClient) -> None:
    with pytest.raises(RequestRefusedError, match="user_id"):
        client.explain(CONTEXT, {"user_id": 1})


def test_service_returns_the_model_description(client: PredictClient) -> None:
    model = client.get_model()
    assert model.ready
    assert model.rows == 100
    features = {feature.name: feature for feature in model.features}
    assert list(features["tags"].types) == ["string", "int", "number", "bool"]
    assert features["tags"].multi_valued
    assert [name for name, feature in features.items() if feature.required] == ["position"]


@pytest.mark.parametrize(
    ("context", "candidates", "message"),
    [
        (CONTEXT, [{"itme": 1}], "feature 'itme': is not an input"),
        (CONTEXT, [{"item_id": 1}, {"itme": 1}], "feature 'itme', candidate 1"),
        (CONTEXT, [{"item_id": 1}, {"item_id": [1, 2]}], "feature 'item_id', candidate 1"),
        (CONTEXT, [{"price": "cheap"}], "is not a number; cheap was sent"),
        (CONTEXT, [{"price": float("inf")}], "inf was sent"),
        (CONTEXT, [], "the request has no candidates"),
    ],
)
def test_invalid_request_is_rejected_with_a_specific_message(
    client: PredictClient, context: Any, candidates: Any, message: str
) -> None:
    with pytest.raises(RequestRefusedError, match=f"INVALID_ARGUMENT: .*{message}"):
        client.predict(context, candidates)


def test_unknown_model_returns_not_found(client: PredictClient) -> None:
    with pytest.raises(
        RequestRefusedError, match=r"NOT_FOUND: this server has no model 'x'; it serves 'clicks'"
    ):
        client.predict(CONTEXT, [{"item_id": 1}], model="x")
    assert client.predict(CONTEXT, [{"item_id": 1}], model=MODEL).probabilities.shape == (1,)


def test_long_error_message_reaches_the_client(client: PredictClient) -> None:
    with pytest.raises(RequestRefusedError, match=r"xxx\.\.\.$"):
        client.predict(CONTEXT, [{"x" * 100_000: 1}])


def test_more_candidates_than_allowed_are_rejected(world: World) -> None:
    with (
        world.server(ServingConfig(max_candidates=2)) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
        pytest.raises(RequestRefusedError, match="accepts at most 2"),
    ):
        client.predict(CONTEXT, [{}] * 3)


class FailingPredictor(Predictor):
    """Fails for more than one candidate."""

    def predict_from_features(self, features, wanted=None) -> Prediction:
        if features.ids.size > 1 and wanted is None:  # the warm-up wants a slate
            raise RuntimeError("secret of the server")
        return super().predict_from_features(features, wanted)


def test_internal_error_is_logged_with_an_id_and_leaks_no_details(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    predictor = FailingPredictor(SPEC, make_model, world.replica, world.clock)
    with (
        PredictServer(predictor, world.clock) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        with pytest.raises(ServerFaultError, match=r"INTERNAL: .* incident [0-9a-f]{32}") as fault:
            client.predict(CONTEXT, TWO)
        assert "secret" not in str(fault.value)
        incident = str(fault.value)[-32:]
        assert any(incident in record.getMessage() for record in caplog.records)
        assert "secret of the server" in caplog.text
        assert client.predict(CONTEXT, TWO[:1]).probabilities.shape == (1,)


def test_concurrent_clients_get_consistent_responses_while_blocks_are_applied(
    world: World,
) -> None:
    errors: list[Exception] = []
    done = threading.Event()
    responded = [0] * 3

    def ask(number: int, target: str) -> None:
        try:
            with PredictClient(target, timeout_s=DEADLINE_S) as client:
                while not done.is_set():
                    items = [{"item_id": 7}, {"item_id": 7}]
                    found = client.predict(CONTEXT, items).probabilities
                    assert np.isfinite(found).all()
                    assert found[0] == found[1]
                    responded[number] += 1
        except (PredictError, AssertionError) as error:
            errors.append(error)

    with world.server() as server:
        threads = [
            threading.Thread(target=ask, args=(i, server.target)) for i in range(len(responded))
        ]
        for thread in threads:
            thread.start()
        deadline = time.monotonic() + DEADLINE_S
        epoch = 2
        while epoch < 60 or (min(responded) < 3 and not errors and time.monotonic() < deadline):
            world.replica.apply(block(epoch, base=epoch % 20 == 0))
            epoch += 1
        done.set()
        for thread in threads:
            thread.join(DEADLINE_S)
    assert not errors
    assert min(responded) >= 3
