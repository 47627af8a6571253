"""The Predict service over HTTP, which converts JSON to protobuf messages and reuses the gRPC handlers."""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import grpc
import msgspec

from trilith.base.rpc.http_calls import Endpoint, HttpError, HttpService, decode_json_body
from trilith.model.loss import LOGISTIC
from trilith.serving import predict_pb2 as pb
from trilith.serving.embeddings import serialize_lookup
from trilith.serving.errors import ServingError
from trilith.serving.predict.query import check_column_count
from trilith.serving.prediction import encode_version
from trilith.serving.recommend_messages import (
    build_recommend_request,
    decode_items,
    encode_similar_to,
    set_filter_bounds,
    values_to_strings,
)
from trilith.serving.server import json_messages as plain
from trilith.serving.server.json_requests import PredictDecoder, as_mapping, copy_common_fields
from trilith.serving.server.lookups import check_lookup_size

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.rpc.http_calls import HttpCall
    from trilith.base.rpc.intake import Rejected
    from trilith.base.rpc.tokens import TokenChecker
    from trilith.serving.config import ServingConfig
    from trilith.serving.embeddings import Embeddings
    from trilith.serving.server.router import ModelRouter

_RECOMMEND = msgspec.json.Decoder(plain.RecommendRequest)
_GET_ITEMS = msgspec.json.Decoder(plain.GetItemsRequest)
_LOOKUP = msgspec.json.Decoder(plain.LookupRequest)
_SIMILAR = msgspec.json.Decoder(plain.SimilarRequest)


def build_http_service(
    router: ModelRouter, config: ServingConfig, tokens: TokenChecker | None, rejected: Rejected
) -> HttpService:
    """Build the HTTP service. Pass the gRPC server's `tokens`, so that both count toward the same limits."""
    json_to_proto = PredictDecoder(config.max_candidates)

    def predict(call: HttpCall) -> plain.PredictResponse:
        # The fast path parses protobuf bytes. They are deterministic, because the traffic split may hash them.
        with _counting_rejections("Predict", rejected):
            body = json_to_proto(call.body).SerializeToString(deterministic=True)
        model, request = router.decode(body)
        response = pb.PredictResponse.FromString(model.predict(request, call))
        return plain.PredictResponse(**_prediction_json(response))

    def recommend(decoder: msgspec.json.Decoder[Any], call: HttpCall) -> plain.RecommendResponse:
        with _counting_rejections("Recommend", rejected):
            request = _to_recommend_proto(decode_json_body(decoder, call.body))
        response = router.recommend(request, call)
        return plain.RecommendResponse(
            **_prediction_json(response.prediction),
            items=response.items[:],
            among=response.among,
            reasons=response.reasons[:],
            next_page=response.next_page,
        )

    def get_items(call: HttpCall) -> plain.GetItemsResponse:
        requested = decode_json_body(_GET_ITEMS, call.body)
        items = values_to_strings("items", requested.items)
        response = router.get_items(pb.GetItemsRequest(items=items, page=requested.page))
        return plain.GetItemsResponse(
            decode_items(response.items), response.ids[:], response.next_page
        )

    def lookup(call: HttpCall) -> plain.LookupResponse:
        with _counting_rejections("Lookup", rejected):
            requested = decode_json_body(_LOOKUP, call.body)
            # Check the size first, because converting a very long list could take seconds.
            check_lookup_size(len(requested.ids), config.max_candidates)
            body = serialize_lookup(requested.feature, requested.ids, requested.model)
        result = router.lookup(pb.LookupRequest.FromString(body), call)
        return _embeddings_json(result, as_base64=requested.base64)

    def describe(call: HttpCall) -> plain.ModelResponse:
        return _model_json(router.describe(call.parameters.get("model", "")))

    endpoints = (
        Endpoint(
            verb="POST",
            path="/v1/predict",
            method="Predict",
            summary="Score candidates for one context.",
            work=_with_http_errors(predict),
            response=plain.PredictResponse,
            request=plain.PredictRequest,
            never_waits=lambda: router.never_waits,
        ),
        Endpoint(
            verb="POST",
            path="/v1/recommend",
            method="Recommend",
            summary="Return the top-k items for one context. Requires the model kind recommender, or serve.recommend.",
            work=_with_http_errors(partial(recommend, _RECOMMEND)),
            response=plain.RecommendResponse,
            request=plain.RecommendRequest,
        ),
        Endpoint(
            verb="POST",
            path="/v1/similar",
            method="Similar",
            summary="Return the items most similar to one item or several. Has the requirements of /v1/recommend.",
            work=_with_http_errors(partial(recommend, _SIMILAR)),
            response=plain.RecommendResponse,
            request=plain.SimilarRequest,
        ),
        Endpoint(
            verb="POST",
            path="/v1/items/get",
            method="GetItems",
            summary="Describe items as they are served, or list all items.",
            work=_with_http_errors(get_items),
            response=plain.GetItemsResponse,
            request=plain.GetItemsRequest,
        ),
        Endpoint(
            verb="POST",
            path="/v1/lookup",
            method="Lookup",
            summary="Return the embeddings of one feature's IDs. Requires serve.lookup.",
            work=_with_http_errors(lookup),
            response=plain.LookupResponse,
            request=plain.LookupRequest,
            never_waits=lambda: router.never_waits,
        ),
        Endpoint(
            verb="GET",
            path="/v1/model",
            method="GetModel",
            summary="Describe the features that a request may carry, and the freshness of the model.",
            work=_with_http_errors(describe),
            response=plain.ModelResponse,
            query={
                "model": "Name of the model, or the alias live or candidate. The default is the live model."
            },
        ),
    )
    return HttpService(
        "predict",
        endpoints,
        config.threads,
        config.max_concurrent_requests,
        config.max_message_bytes,
        tokens,
        rejected,
        idle_s=config.http_idle_timeout_s,
        origins=config.origins,
    )


@contextmanager
def _counting_rejections(method: str, rejected: Rejected) -> Iterator[None]:
    """Count a request whose JSON is invalid, which never reaches the handlers that count all others."""
    try:
        yield
    except (HttpError, ServingError) as error:
        rejected(method, grpc.StatusCode[error.code])
        raise


def _with_http_errors(work: Callable[[HttpCall], object]) -> Callable[[HttpCall], object]:
    def respond(call: HttpCall) -> object:
        try:
            return work(call)
        except ServingError as error:
            raise HttpError(error.code, str(error)) from error

    return respond


def _to_recommend_proto(
    requested: plain.RecommendRequest | plain.SimilarRequest,
) -> pb.RecommendRequest:
    """Convert a JSON recommend request to protobuf. Raises BadRequestError."""
    context = as_mapping(requested.context)
    where = as_mapping(requested.where)
    max_per = as_mapping(requested.max_per)
    check_column_count(len(context) + len(where) + len(max_per))

    build = partial(
        build_recommend_request,
        context,
        requested.k,
        where=None,  # the JSON filters are added below
        exclude=requested.exclude,
        max_per=max_per,
        page=requested.page,
    )
    if isinstance(requested, plain.SimilarRequest):
        request = build()
        request.similar_to.extend(encode_similar_to(requested.similar_to))
    else:
        request = build(session=requested.session, guest=requested.guest)
        request.include_had = requested.include_had

    for name, wanted in where.items():
        condition = wanted if isinstance(wanted, plain.Filter) else plain.Filter(any_of=wanted)
        message = request.where.add(
            feature=name,
            any_of=values_to_strings(name, condition.any_of),
            none_of=values_to_strings(name, condition.none_of),
        )
        set_filter_bounds(message, condition.at_least, condition.at_most)

    copy_common_fields(request, requested)
    return request


def _prediction_json(response: pb.PredictResponse) -> dict[str, Any]:
    """Return the fields of a JSON PredictResponse."""
    return {
        "probabilities": response.probabilities[:],
        "request_id": response.request_id,
        "model": response.model,
        "loss": response.loss or LOGISTIC.name,
        "staleness_s": response.staleness_s,
        "newest_event_ts_us": response.newest_event_ts_us,
        "version": _version_json(response.version),
        "unknown_fids": dict(response.unknown_fids),
        "heads": {head.name: head.scores[:] for head in response.heads},
        "choices": [plain.Choice(c.candidate, c.score, c.propensity) for c in response.choices],
        "deviations": response.deviations[:],
        "values": response.values[:],
    }


def _embeddings_json(result: Embeddings, *, as_base64: bool) -> plain.LookupResponse:
    return plain.LookupResponse(
        found=result.found.tolist(),
        dim=result.embeddings.shape[1],
        embeddings=[] if as_base64 else result.embeddings.tolist(),
        embeddings_base64=result.embeddings.tobytes() if as_base64 else b"",
        weights=result.weights.tolist() if result.weights.size else [],
        model=result.model,
        staleness_s=result.staleness_s,
        newest_event_ts_us=result.version.newest_event_ts_us,
        version=_version_json(encode_version(result.version)),
    )


def _version_json(version: pb.ModelVersion) -> plain.ModelVersion:
    shards = [
        plain.ShardVersion(shard.shard, shard.generation, shard.epoch, shard.event_ts_us)
        for shard in version.shards
    ]
    return plain.ModelVersion(version.model, shards)


def _model_json(response: pb.GetModelResponse) -> plain.ModelResponse:
    return plain.ModelResponse(
        name=response.name,
        ready=response.ready,
        rows=response.rows,
        staleness_s=response.staleness_s,
        newest_event_ts_us=response.newest_event_ts_us,
        version=_version_json(response.version),
        max_candidates=response.max_candidates,
        features=[
            plain.Feature(
                feature.name, feature.kind, feature.multi_valued, feature.required, feature.size
            )
            for feature in response.features
        ],
        models=[plain.Arm(model.name, model.label, model.share) for model in response.models],
        lookup=[
            plain.LookupFeature(
                feature.name, feature.table, feature.dim, feature.linear_weights, feature.max_ids
            )
            for feature in response.lookup
        ],
    )
