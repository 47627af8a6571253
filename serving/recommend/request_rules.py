"""Validate a Recommend request and parse its context, in the same way for every kind of recommender."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pyarrow as pa

from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import BadRequestError, FeatureValueError
from trilith.serving.predict.query import read_query

if TYPE_CHECKING:
    from trilith.model.features import FeatureSpec
    from trilith.serving.predict.query import Query, QueryRules


def parse_context_query(request: pb.RecommendRequest, rules: QueryRules, now_us: int) -> Query:
    """Check a request's lists, and return its context as a query of one candidate. Raises BadRequestError."""
    for name in ("session", "similar_to"):
        if (size := len(getattr(request, name))) > rules.max_candidates:
            raise BadRequestError(
                f"{name} has {size} items, but this server's limit is {rules.max_candidates} "
                "(serve.max_candidates); send fewer"
            )
    if request.similar_to and (request.session or request.guest):
        raise BadRequestError(
            "similar items do not depend on a user; send similar_to without session and guest"
        )
    if request.similar_to and request.HasField("explore"):
        raise BadRequestError("similar items are not explored; send similar_to without explore")
    requested = pb.PredictRequest(
        context=request.context,
        candidates=[pb.Candidate()],
        event_ts_us=request.event_ts_us if request.HasField("event_ts_us") else None,
        ignore_unknown_features=request.ignore_unknown_features,
    )
    return read_query(requested, rules, now_us)


def check_context(request: pb.RecommendRequest, spec: FeatureSpec) -> None:
    """Raise FeatureValueError if the context describes an item. Its impressions would store that as a fact."""
    for feature in spec.features:
        if spec.recommended in (feature.name, feature.attribute_of):
            for column in (column for column in feature.columns if column in request.context):
                raise FeatureValueError(
                    column,
                    "this feature describes the item to recommend; remove it from the request's context",
                )


def query_for_items(context: Query, column: str, names: list[str]) -> Query:
    """Return the query that scores some items, whose IDs belong in `column`, in a request's context."""
    candidates = pa.RecordBatch.from_pydict({column: pa.array(names, pa.string())})
    return replace(context, candidates=candidates, context=context.context.drop_columns([column]))
