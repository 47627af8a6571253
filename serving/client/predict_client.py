"""The client of the Predict service."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from trilith.base.rpc.tokens import ClientToken, Token
from trilith.serving import predict_pb2 as pb
from trilith.serving.client.service_client import RetrySettings, ServiceClient
from trilith.serving.client.upstream import Upstream
from trilith.serving.embeddings import parse_embeddings, serialize_lookup
from trilith.serving.exploration.messages import set_slate_options
from trilith.serving.prediction import decode_explanation, decode_prediction
from trilith.serving.recommend_messages import (
    build_recommend_request,
    decode_items,
    decode_recommendation,
    encode_similar_to,
    values_to_strings,
)
from trilith.serving.requests import compact_request, row_wise_request, serialize_packed

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.base.rpc.tls import Tls
    from trilith.serving.embeddings import Embeddings
    from trilith.serving.exploration.policies import Explore
    from trilith.serving.prediction import ExplainedPrediction, Prediction
    from trilith.serving.recommend_messages import Item, Recommendation, Where
    from trilith.serving.requests import CandidateColumns, FeatureValue

__all__ = ["PredictClient", "RetrySettings"]


class PredictClient(ServiceClient):
    """A gRPC client for Predict servers, with failover, retries and optional hedging (see ServiceClient)."""

    def __init__(
        self,
        targets: str | Sequence[str] | Callable[[], Sequence[str]],
        *,
        timeout_s: float = 2.0,
        retry: RetrySettings | None = None,
        hedge_after_s: float | None = None,
        refresh_s: float = 2.0,
        token: Token | None = None,
        tls: Tls | None = None,
        clock: Clock | None = None,
        rng: random.Random | None = None,
        receipts: bool = True,
    ) -> None:
        """Create a client. Raises ConfigError without targets, or SpecError for a bad token or TLS file.

        Args:
            targets: One or more host:port addresses (a list or comma-separated), or a function that returns them
                (trilith.replicas_from_admin). The function is called every refresh_s, and if all servers fail.
            timeout_s: The deadline for a request, including retries.
            rng: The source of backoff jitter.
            hedge_after_s: Also send the request to a second server after this delay; the first response wins.
            token: A token, or a file that contains it.
            tls: TLS settings, or None for plaintext.
            receipts: Tell servers which responses were used, so that unused ones are not logged as impressions. Disable
                this behind a proxy that spreads one connection over several servers.
        """
        bearer = ClientToken(token)
        super().__init__(
            targets,
            lambda target, clock: Upstream(target, bearer, tls, clock, receipts=receipts),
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
        will_report: bool = False,
        ignore_unknown_features: bool = False,
        places: int | None = None,
        explore: Explore | None = None,
        timeout_s: float | None = None,
    ) -> Prediction:
        """Score each candidate. Features are given by name, and a value of None omits the feature.

        Raises FeatureValueError for a value that cannot be sent, or a PredictError: RequestRefusedError,
        TooLargeError, NoReplicaError, BusyError, PredictTimeoutError or ServerFaultError.

        Args:
            will_report: Train only on the items that you report afterward, as with trilith.Client.shown().
            places: The number of items that you will show. The server chooses them (the response's `slate`) and logs
                only them. It explores if the model has uncertainty estimates.
            explore: The policy by which the server chooses the slate, instead of the model's default.
        """
        request = compact_request(context, candidates)
        request.ignore_unknown_features = ignore_unknown_features
        set_slate_options(request, places, explore)
        request.will_report = will_report
        response = self._call_method("Predict", request, model, event_ts_us, request_id, timeout_s)
        return decode_prediction(response)

    def predict_packed(
        self,
        context: Mapping[str, FeatureValue],
        candidates: CandidateColumns,
        *,
        model: str = "",
        event_ts_us: int | None = None,
        request_id: str = "",
        will_report: bool = False,
        ignore_unknown_features: bool = False,
        places: int | None = None,
        explore: Explore | None = None,
        timeout_s: float | None = None,
    ) -> Prediction:
        """Score candidates like predict(), but in columnar form: `candidates` maps each feature to n values.

        Arrays are the cheapest to send: an Arrow table or record batch, or a mapping to Arrow or NumPy arrays.
        In NumPy, a list feature is a 2-D array or an array of arrays.
        """
        request = pb.PredictRequest(model=model, request_id=request_id, event_ts_us=event_ts_us)
        request.ignore_unknown_features = ignore_unknown_features
        set_slate_options(request, places, explore)
        request.will_report = will_report
        body = serialize_packed(context, candidates, request.SerializeToString())
        return decode_prediction(self._call_with_failover("Predict", body, timeout_s))

    def recommend(
        self,
        context: Mapping[str, FeatureValue] | None = None,
        k: int = 10,
        *,
        session: FeatureValue = None,
        guest: FeatureValue = None,
        where: Where | None = None,
        exclude: FeatureValue = None,
        max_per: Mapping[str, int] | None = None,
        page: str = "",
        include_had: bool = False,
        explore: Explore | None = None,
        model: str = "",
        ignore_unknown_features: bool = False,
        event_ts_us: int | None = None,
        request_id: str = "",
        will_report: bool = False,
        timeout_s: float | None = None,
    ) -> Recommendation:
        """Return the top-k items among all that the model knows. Raises the same errors as predict().

        Args:
            context: The user's features. Omit it for a visitor who has no ID.
            session: The items of the current visit, oldest first. They count as the user's latest items.
            guest: The ID under which the user's events were logged before login. Its history is merged in.
            where: Filters by attribute: a value, a list of values, Not(values) or Between(at_least, at_most).
            exclude: Items to omit.
            include_had: Also return items from the user's history.
            max_per: The most items per value of an item attribute, such as {"author": 2}.
            page: The `next_page` of the previous response. The items of all earlier pages are left out.
            explore: The policy that chooses the k items from the shortlist. `slate` then has their propensities.
        """
        request = build_recommend_request(
            context,
            k,
            where,
            exclude,
            session=session,
            guest=guest,
            explore=explore,
            max_per=max_per,
            page=page,
        )
        request.include_had = include_had
        request.ignore_unknown_features = ignore_unknown_features
        request.will_report = will_report
        response = self._call_method(
            "Recommend", request, model, event_ts_us, request_id, timeout_s
        )
        return decode_recommendation(response)

    def similar(
        self,
        items: FeatureValue,
        k: int = 10,
        *,
        context: Mapping[str, FeatureValue] | None = None,
        where: Where | None = None,
        exclude: FeatureValue = None,
        max_per: Mapping[str, int] | None = None,
        page: str = "",
        model: str = "",
        event_ts_us: int | None = None,
        request_id: str = "",
        will_report: bool = False,
        timeout_s: float | None = None,
    ) -> Recommendation:
        """Return the k items most similar to one item or several. Other arguments are as in recommend().

        Args:
            context: The features to log with the impressions. They do not change the items or their order.
        """
        request = build_recommend_request(context, k, where, exclude, max_per=max_per, page=page)
        request.similar_to.extend(encode_similar_to(items))
        request.will_report = will_report
        response = self._call_method(
            "Recommend", request, model, event_ts_us, request_id, timeout_s
        )
        return decode_recommendation(response)

    def _call_method(
        self,
        method: str,
        request: pb.PredictRequest | pb.RecommendRequest,
        model: str,
        event_ts_us: int | None,
        request_id: str,
        timeout_s: float | None,
    ) -> Any:
        """Set the fields that Predict and Recommend requests share, send the request, and return the response."""
        request.model = model
        request.request_id = request_id
        if event_ts_us is not None:
            request.event_ts_us = event_ts_us
        return self._call_with_failover(method, request, timeout_s)

    def send(
        self, request: pb.PredictRequest, *, timeout_s: float | None = None
    ) -> pb.PredictResponse:
        """Send a prebuilt request (serving.requests) and return the raw response. Raises like predict()."""
        response: pb.PredictResponse = self._call_with_failover("Predict", request, timeout_s)
        return response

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
        """Return each feature's contribution to one candidate's logit. Raises the same errors as predict().

        Args:
            beside: The other candidates of the slate, if the model's statistics compare them.
            label: The label to explain in a multi-task model. The default is the first.
        """
        request = row_wise_request(context, [candidate, *beside])
        request.label = label
        if event_ts_us is not None:
            request.event_ts_us = event_ts_us
        return decode_explanation(self._call_with_failover("Explain", request, timeout_s))

    def get_items(self, items: FeatureValue, *, timeout_s: float | None = None) -> list[Item]:
        """Return the state and the attributes of one item or several. Raises the same errors as predict()."""
        request = pb.GetItemsRequest(items=values_to_strings("items", items))
        return decode_items(self._call_with_failover("GetItems", request, timeout_s).items)

    def list_items(self, *, timeout_s: float | None = None) -> Iterator[str]:
        """Yield the IDs of all items that are not withdrawn. `timeout_s` applies to each page."""
        request = pb.GetItemsRequest()
        while True:
            response = self._call_with_failover("GetItems", request, timeout_s)
            yield from response.ids
            if not response.next_page:
                return
            request.page = response.next_page

    def lookup(
        self, feature: str, ids: FeatureValue, *, model: str = "", timeout_s: float | None = None
    ) -> Embeddings:
        """Return the embeddings of a feature's IDs, and which were found. Raises the same errors as predict().

        Args:
            feature: The name of a feature that the job lists in serve.lookup.
            ids: One ID, a list, or a one-dimensional array, with at most serve.max_candidates IDs. They are the
                raw values, as in the job's data. An array of integers is the cheapest to send.
            model: The model to read. The default is the live model, also during an A/B test.
        """
        request = serialize_lookup(feature, ids, model)
        return parse_embeddings(self._call_with_failover("Lookup", request, timeout_s))

    def get_model(self, model: str = "", *, timeout_s: float | None = None) -> pb.GetModelResponse:
        """Return a description of the model that one of the servers serves. Raises PredictError."""
        response: pb.GetModelResponse = self._call_with_failover(
            "GetModel", pb.GetModelRequest(model=model), timeout_s
        )
        return response
