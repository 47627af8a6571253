"""Validate a Recommend request and parse its context, in the same way for every kind of recommender."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.serving.errors import BadRequestError
from trilith.serving.predict.context import read_context

if TYPE_CHECKING:
    from trilith.serving import predict_pb2 as pb
    from trilith.serving.predict.context import Context
    from trilith.serving.predict.query import QueryRules


def parse_context_query(request: pb.RecommendRequest, rules: QueryRules, now_us: int) -> Context:
    """Check a request's lists, and return its context. Raises BadRequestError."""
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
    return read_context(request, rules, now_us)
