"""The Predict service over HTTP, which converts JSON to protobuf messages and reuses the gRPC handlers."""

from __future__ import annotations

from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import msgspec

from trilith.base.rpc.http_calls import Endpoint, HttpError, HttpService, decoded_json
from trilith.model.loss import LOGISTIC
from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import BadRequestError, ServingError
from trilith.serving.predict.query import check_columns, checked_size
from trilith.serving.recommend.messages import (
    recommend_request,
    set_bounds,
    similar_texts,
    texts_of,
)
from trilith.serving.requests import named_request, scalar_column
from trilith.serving.server import json_messages as plain

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.rpc.http_calls import HttpCall
    from trilith.base.rpc.intake import Rejected
    from trilith.base.rpc.tokens import Tokens
    from trilith.serving.config import ServingConfig
    from trilith.serving.server.router import ModelRouter

_PREDICT = msgspec.json.Decoder(plain.PredictRequest)
_RECOMMEND = msgspec.json.Decoder(plain.RecommendRequest)
_SIMILAR = msgspec.json.Decoder(plain.SimilarRequest)


def predict_over_http(
    router: ModelRouter, config: ServingConfig, tokens: Tokens | None, rejected: Rejected
) -> HttpService:
    """Build the HTTP service. Pass the gRPC server's `tokens`, so that both count toward the same limits."""

    def predict(call: HttpCall) -> plain.PredictResponse:
        request = _predict_message(decoded_json(_PREDICT, call.body), config.max_candidates)
        model, read = router.decode(request.SerializeToString(deterministic=True))
        response = pb.PredictResponse.FromString(model.predict(read, call))
        return plain.PredictResponse(**_prediction(response))

    def recommend(decoder: msgspec.json.Decoder[Any], call: HttpCall) -> plain.RecommendResponse:
        response = router.recommend(_recommend_message(decoded_json(decoder, call.body)), call)
        return plain.RecommendResponse(
            **_prediction(response.prediction),
            items=response.items[:],
            among=response.among,
            reasons=response.reasons[:],
        )

    def describe(call: HttpCall) -> plain.ModelResponse:
        return _model(router.describe(call.parameters.get("model", "")))

    endpoints = (
        Endpoint(
            "POST",
            "/v1/predict",
            "Predict",
            "Score candidates for one context.",
            _with_codes(predict),
            plain.PredictResponse,
            plain.PredictRequest,
        ),
        Endpoint(
            "POST",
            "/v1/recommend",
            "Recommend",
            "Return the top-k items for one context. Requires the model kind recommender, or serve.recommend.",
            _with_codes(partial(recommend, _RECOMMEND)),
            plain.RecommendResponse,
            plain.RecommendRequest,
        ),
        Endpoint(
            "POST",
            "/v1/similar",
            "Similar",
            "Return the items most similar to one item or several. Has the requirements of /v1/recommend.",
            _with_codes(partial(recommend, _SIMILAR)),
            plain.RecommendResponse,
            plain.SimilarRequest,
        ),
        Endpoint(
            "GET",
            "/v1/model",
            "GetModel",
            "Describe the features that a request may carry, and the freshness of the model.",
            _with_codes(describe),
            plain.ModelResponse,
            query={
                "model": "Name of the model, or the alias live or candidate. The default is the live model."
            },
        ),
    )
    limits = config.threads, config.max_concurrent_requests, config.max_message_bytes
    return HttpService(
        "predict", endpoints, *limits, tokens, rejected, idle_s=config.http_idle_timeout_s
    )


def _with_codes(work: Callable[[HttpCall], object]) -> Callable[[HttpCall], object]:
    def respond(call: HttpCall) -> object:
        try:
            return work(call)
        except ServingError as error:
            raise HttpError(error.code, str(error)) from error

    return respond


def _predict_message(requested: plain.PredictRequest, max_candidates: int) -> pb.PredictRequest:
    """Convert a JSON predict request to protobuf. Raises BadRequestError."""
    context, candidates = _mapping(requested.context), requested.candidates
    # Check the size first, because building an oversized message could take seconds.
    checked_size(len(candidates), max_candidates)
    check_columns(len(context) + max(map(len, candidates)))
    request = _packed(context, candidates) or named_request(context, [*map(_mapping, candidates)])
    if requested.explore is not None:
        given = msgspec.to_builtins(requested.explore)
        explore = {name: value for name, value in given.items() if value is not None}
        if len(explore) > 2:
            raise BadRequestError("explore specifies several policies; send only one")
        request.explore.CopyFrom(pb.Explore(**explore))
    _set_shared(request, requested)
    return request


def _mapping(given: dict[str, Any] | list[None]) -> dict[str, Any]:
    return given if isinstance(given, dict) else {}


def _packed(context: dict[str, Any], candidates: Sequence[Any]) -> pb.PredictRequest | None:
    """Build a columnar request if all candidates have the same scalar, uniformly typed features, else None.

    In benchmarks.predict (http_vs_grpc), this takes 0.17 ms, compared with 2.5 ms for a row-wise request.
    """
    first = candidates[0]
    if not first or set(map(len, candidates)) != {len(first)}:
        return None
    request = pb.PredictRequest()
    for name, value in context.items():
        if value is not None and not scalar_column(request.packed.context.add(name=name), [value]):
            return None
    try:
        for name in first:
            values = list(map(itemgetter(name), candidates))
            if not scalar_column(request.packed.candidates.add(name=name), values):
                return None
    except KeyError:
        return None
    return request


def _recommend_message(
    requested: plain.RecommendRequest | plain.SimilarRequest,
) -> pb.RecommendRequest:
    """Convert a JSON recommend request to protobuf. Raises BadRequestError."""
    context, where = _mapping(requested.context), _mapping(requested.where)
    check_columns(len(context) + len(where))
    given = context, requested.k, None, requested.exclude
    if isinstance(requested, plain.SimilarRequest):
        request = recommend_request(*given)
        request.similar_to.extend(similar_texts(requested.similar_to))
    else:
        request = recommend_request(*given, session=requested.session, guest=requested.guest)
        request.include_had = requested.include_had
    for name, wanted in where.items():
        one = wanted if isinstance(wanted, plain.Filter) else plain.Filter(any_of=wanted)
        message = request.where.add(
            feature=name,
            any_of=texts_of(name, one.any_of),
            none_of=texts_of(name, one.none_of),
        )
        set_bounds(message, one.at_least, one.at_most)
    _set_shared(request, requested)
    return request


def _set_shared(
    request: pb.PredictRequest | pb.RecommendRequest,
    requested: plain.PredictRequest | plain.RecommendRequest | plain.SimilarRequest,
) -> None:
    request.model = requested.model
    request.request_id = str(requested.request_id)
    request.ignore_unknown_features = requested.ignore_unknown_features
    if requested.event_ts_us:  # Go, Java and .NET write 0 for a number that is not set
        request.event_ts_us = requested.event_ts_us


def _prediction(response: pb.PredictResponse) -> dict[str, Any]:
    """Return the fields of a JSON PredictResponse."""
    return {
        "probabilities": response.probabilities[:],
        "request_id": response.request_id,
        "model": response.model,
        "loss": response.loss or LOGISTIC.name,
        "staleness_s": response.staleness_s,
        "newest_event_ts_us": response.newest_event_ts_us,
        "version": _version(response.version),
        "unknown_fids": dict(response.unknown_fids),
        "heads": {head.name: head.scores[:] for head in response.heads},
        "choices": [plain.Choice(c.candidate, c.score, c.propensity) for c in response.choices],
        "deviations": response.deviations[:],
    }


def _version(version: pb.ModelVersion) -> plain.ModelVersion:
    shards = [
        plain.ShardVersion(one.shard, one.generation, one.epoch, one.event_ts_us)
        for one in version.shards
    ]
    return plain.ModelVersion(version.model, shards)


def _model(response: pb.GetModelResponse) -> plain.ModelResponse:
    return plain.ModelResponse(
        response.name,
        response.ready,
        response.rows,
        response.staleness_s,
        response.newest_event_ts_us,
        _version(response.version),
        response.max_candidates,
        [
            plain.Feature(one.name, one.kind, one.multi_valued, one.required, one.size)
            for one in response.features
        ],
        [plain.Arm(one.name, one.label, one.share) for one in response.models],
    )
