"""The client of the Predict service."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.rpc.tokens import OwnToken
from trilith.serving import predict_pb2 as pb
from trilith.serving.client.service_client import RetrySettings, ServiceClient
from trilith.serving.client.upstream import Upstream
from trilith.serving.exploration.messages import explore_message
from trilith.serving.prediction import explained_of, prediction_of
from trilith.serving.recommend.messages import recommend_request, recommendation_of
from trilith.serving.requests import named_request, packed_request

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from trilith.base.clock import Clock
    from trilith.base.rpc.tls import Tls
    from trilith.serving.exploration.policies import Explore
    from trilith.serving.prediction import ExplainedPrediction, Prediction
    from trilith.serving.recommend.messages import Recommendation, Where
    from trilith.serving.requests import FeatureColumn, FeatureValue

__all__ = ["PredictClient", "RetrySettings"]


class PredictClient(ServiceClient):
    """Asks Predict servers; see ServiceClient."""

    def __init__(
        self,
        targets: str | Sequence[str] | Callable[[], Sequence[str]],
        *,
        timeout_s: float = 2.0,
        retry: RetrySettings | None = None,
        hedge_after_s: float | None = None,
        refresh_s: float = 2.0,
        token: str | Path | None = None,
        tls: Tls | None = None,
        clock: Clock | None = None,
        rng: random.Random | None = None,
        receipts: bool = True,
    ) -> None:
        """targets: host:port, one or more, in a string with commas between them; or a function that returns the present ones
        (cluster.admin.client.from_admin), which is called every refresh_s, and at once if
        every server has failed. timeout_s: for a call with all its retries.

        hedge_after_s: if a server has not answered after this, another one is asked as well, and
        the first answer counts; None: never. token: itself, or a file with it. tls: None: plain
        text. rng: draws the waits. Raises ConfigError without targets, SpecError for a file that cannot be used.

        receipts: tell servers which responses were used, so that the others yield no impressions. Turn it off
        behind a proxy that spreads the calls of one connection over several servers.
        """
        said = OwnToken(token)
        super().__init__(
            targets,
            lambda target, clock: Upstream(target, said, tls, clock, receipts=receipts),
            timeout_s=timeout_s,
            retry=retry,
            hedge_after_s=hedge_after_s,
            refresh_s=refresh_s,
            clock=clock,
            rng=rng,
        )

    def predict(
        self,
        context: Mapping[str, FeatureValue],
        candidates: Sequence[Mapping[str, FeatureValue]],
        *,
        model: str = "",
        event_ts_us: int | None = None,
        request_id: str = "",
        ignore_unknown_features: bool = False,
        explore: Explore | None = None,
        timeout_s: float | None = None,
    ) -> Prediction:
        """The probability of each candidate. Features are given by name; None leaves one out.

        explore: has the server choose what is shown (the answer's `slate`); None: it only predicts.
        Raises FeatureValueError for a value that no request can carry; RequestRefusedError,
        TooLargeError, NoReplicaError, BusyError, PredictTimeoutError, ServerFaultError; PredictError for
        any other failure.
        """
        request = named_request(context, candidates)
        request.ignore_unknown_features = ignore_unknown_features
        if explore is not None:
            request.explore.CopyFrom(explore_message(explore))
        return self._predict(request, model, event_ts_us, request_id, timeout_s)

    def predict_packed(
        self,
        context: Mapping[str, FeatureValue],
        candidates: Mapping[str, FeatureColumn],
        *,
        model: str = "",
        event_ts_us: int | None = None,
        request_id: str = "",
        ignore_unknown_features: bool = False,
        explore: Explore | None = None,
        timeout_s: float | None = None,
    ) -> Prediction:
        """As predict, from columns: candidates maps each feature to its n values."""
        request = packed_request(context, candidates)
        request.ignore_unknown_features = ignore_unknown_features
        if explore is not None:
            request.explore.CopyFrom(explore_message(explore))
        return self._predict(request, model, event_ts_us, request_id, timeout_s)

    def recommend(
        self,
        context: Mapping[str, FeatureValue],
        k: int = 10,
        *,
        where: Where | None = None,
        exclude: FeatureValue = None,
        include_had: bool = False,
        model: str = "",
        ignore_unknown_features: bool = False,
        event_ts_us: int | None = None,
        request_id: str = "",
        timeout_s: float | None = None,
    ) -> Recommendation:
        """The k best of all items that the servers know. Raises as predict does.

        where: by attribute, a value, a list of them, Not(values) or Between(at_least, at_most). exclude: items to leave out.
        include_had: also those in a history of the context.
        """
        request = recommend_request(context, k, where or {}, exclude)
        request.model, request.request_id, request.include_had = model, request_id, include_had
        request.ignore_unknown_features = ignore_unknown_features
        if event_ts_us is not None:
            request.event_ts_us = event_ts_us
        return recommendation_of(self._call("Recommend", request, timeout_s))

    def send(
        self, request: pb.PredictRequest, *, timeout_s: float | None = None
    ) -> pb.PredictResponse:
        """The answer to a request that was made before (serving.requests). Raises as predict does."""
        answer: pb.PredictResponse = self._call("Predict", request, timeout_s)
        return answer

    def explain(
        self,
        context: Mapping[str, FeatureValue],
        candidate: Mapping[str, FeatureValue],
        *,
        beside: Sequence[Mapping[str, FeatureValue]] = (),
        label: str = "",
        event_ts_us: int | None = None,
        timeout_s: float | None = None,
    ) -> ExplainedPrediction:
        """What each feature adds to the logit of one candidate. Raises as predict does.

        beside: the other candidates of its slate, for a model whose statistics compare them. label: which one, of a model
        of several; "": the first.
        """
        request = named_request(context, [candidate, *beside])
        request.label = label
        if event_ts_us is not None:
            request.event_ts_us = event_ts_us
        return explained_of(self._call("Explain", request, timeout_s))

    def get_model(self, model: str = "", *, timeout_s: float | None = None) -> pb.GetModelResponse:
        """What one of the servers serves. Raises as predict does, except FeatureValueError."""
        answer: pb.GetModelResponse = self._call(
            "GetModel", pb.GetModelRequest(model=model), timeout_s
        )
        return answer

    def _predict(
        self,
        request: pb.PredictRequest,
        model: str,
        event_ts_us: int | None,
        request_id: str,
        timeout_s: float | None,
    ) -> Prediction:
        request.model = model
        request.request_id = request_id
        if event_ts_us is not None:
            request.event_ts_us = event_ts_us
        return prediction_of(self._call("Predict", request, timeout_s))
