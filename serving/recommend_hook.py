"""Connect a server to trilith.recommend, which finds the items of a Recommend request."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol, cast

from trilith.base.hooks import Hook
from trilith.serving.config import RecommendSettings
from trilith.serving.errors import BadRequestError
from trilith.serving.predict.context import read_context

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.serving import predict_pb2 as pb
    from trilith.serving.predict.context import Context
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.predict.query import QueryRules
    from trilith.serving.recommend_messages import TopItems


class Recommends(Protocol):
    """The thread-safe handler of one model's Recommend and GetItems requests."""

    @property
    def calls(self) -> tuple[str, ...]:
        """The prediction RPCs that the model supports."""
        ...

    @property
    def logs_features(self) -> bool:
        """Whether impressions include the model's stateful features."""
        ...

    @property
    def is_loaded(self) -> bool:
        """Whether the catalog has loaded, so that no request will wait for it."""
        ...

    def add_availability_rule(self, settings: RecommendSettings) -> None:
        """Also apply a challenger's own serve.recommend.available. Call this before serving. Raises SpecError."""
        ...

    def warm_up_model(self) -> None: ...

    def start(self) -> None:
        """Start to maintain the catalog in the background, until close()."""
        ...

    def wait_loaded(self, timeout_s: float) -> None:
        """Wait for the catalog, if every request needs it. Raises NotReadyError on timeout."""
        ...

    def wait_current(self, timeout_s: float) -> bool:
        """Wait until the catalog reflects the model version that the replica has now. Return False on timeout."""
        ...

    def recommend(self, request: pb.RecommendRequest, context: Context) -> TopItems: ...

    def get_items(self, request: pb.GetItemsRequest) -> pb.GetItemsResponse: ...

    def close(self) -> None: ...


def build_recommender(
    predictor: Predictor,
    settings: RecommendSettings | None,
    clock: Clock,
    most: int,
    random_share: float | None = None,
) -> Recommends | None:
    """Return the handler of a model's Recommend requests, or None if its job does not recommend."""
    if (item := predictor.spec.recommended) is None:
        return None
    settings = settings or RecommendSettings(item)
    return cast("Recommends", Hook.SERVER.load()(predictor, settings, clock, most, random_share))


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
