"""Routes each request of a Predict server to exactly one model, even while models are being switched.

A request that names a model gets that model. Otherwise the traffic split chooses between the *live* model, which gets
the main traffic, and the challengers. The job's *own* model takes over if the chosen one cannot answer the method.

Handlers know only their name and fingerprint, so the router clears a name that it has resolved, which may be an alias.
It passes an unknown name on to the live model, which rejects it.

A request may find that another part of its model lacks that model. The routes have then changed by the time it fails,
so it is routed again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from trilith.base.section import NO_KEYS
from trilith.serving.errors import PartMismatchError
from trilith.serving.predict.cells import WireRequest
from trilith.serving.server.traffic_split import CANDIDATE, LIVE, TrafficSplit, split_key

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from trilith.model.columns.missing import MissingStrings
    from trilith.serving import predict_pb2 as pb
    from trilith.serving.embeddings import Embeddings
    from trilith.serving.server.caller import Caller
    from trilith.serving.server.handlers import ModelHandlers

    Request = WireRequest | pb.PredictRequest
    # A routed request: the model that handles it, and the request as that model decoded it.
    Routed = tuple["ModelHandlers | _AssignedModel", Request]


class _AssignedModel(NamedTuple):
    """The model that `routes` chose for the request `body`, and the columns that log the choice of an A/B test."""

    model: ModelHandlers
    assignment: Mapping[str, Any]
    router: ModelRouter
    routes: _RoutingState
    body: bytes

    def predict(self, request: Request, caller: Caller) -> bytes:
        try:
            return self.model.predict(request, caller, self.assignment)
        except PartMismatchError:
            if not self.router.has_replaced(self.routes):
                raise
        model, request = self.router.decode(self.body)
        return model.predict(request, caller)


class _RoutingState(NamedTuple):
    """The immutable routing state. It is replaced as a whole, so each request sees a consistent version."""

    live: ModelHandlers
    by_name: Mapping[str, ModelHandlers]
    split: TrafficSplit

    def find(self, requested: str) -> ModelHandlers | None:
        """Find a model by name, fingerprint or alias, in that order. Return None unless exactly one matches."""
        models = self.by_name.values()
        matches = [model for model in models if model.name == requested]
        matches = matches or [model for model in models if model.fingerprint == requested]
        if not matches and requested == LIVE:
            matches = [self.live]
        if not matches and requested == CANDIDATE:
            matches = [model for model in models if model is not self.live]
        return matches[0] if len(matches) == 1 else None


class ModelRouter:
    """Selects the model for each request. Thread-safe, except that serve() calls must not overlap.

    never_waits: True if no model calls other servers or user functions, or predicts in parallel.
    """

    def __init__(
        self, own: ModelHandlers, split_by: Sequence[str], missing: MissingStrings
    ) -> None:
        """Route all requests to `own`, the model of the server's own job, until serve() adds others."""
        self._split_by = split_by
        self._missing = missing
        self._own = own
        self._models = _RoutingState(own, {own.name: own}, TrafficSplit(own.name))
        self.never_waits = own.never_waits

    def serve(self, others: Iterable[ModelHandlers], split: TrafficSplit) -> None:
        """Set the other models and the traffic split. Requests in flight keep their current model."""
        by_name = {model.name: model for model in (self._own, *others)}
        for model in by_name.values():
            model.register_models(by_name.values())
        self.never_waits = all(model.never_waits for model in by_name.values())
        self._models = _RoutingState(by_name[split.live], by_name, split)

    def has_replaced(self, routes: _RoutingState) -> bool:
        return self._models is not routes

    def decode(self, body: bytes) -> Routed:
        """Choose the model for a serialized PredictRequest, and return it with the decoded request.

        Raises protobuf's DecodeError.
        """
        models = self._models
        live = models.live
        request = live.decode(body)
        if request.model:
            named_model = models.find(request.model)
            if named_model is None:
                return live, request  # the live model rejects the unknown name
            if named_model is not live:
                request = named_model.decode(body)
            routed = _AssignedModel(named_model, NO_KEYS, self, models, body)
            return routed, _clear_model_name(request)

        chosen = live
        assignment = None
        if models.split.shares:
            key = self._split_key(request, models.split)
            chosen = models.by_name[models.split.choose(key, body)]
            assignment = models.split.logged_assignment(key, body, "predict")
        if "Predict" not in chosen.calls:
            chosen = self._own  # a recommender has a share of the Recommend requests only
            assignment = None

        if chosen is not live:
            request = chosen.decode(body)  # each model parses its own columns
        if assignment is None and chosen is self._own:
            return chosen, request
        return _AssignedModel(chosen, assignment or NO_KEYS, self, models, body), request

    def explain(self, request: pb.PredictRequest, caller: Caller) -> pb.ExplainResponse:
        """Explain a prediction with the model that the request names, or else with the live model."""
        return self._call_named_or_live(request, lambda model: model.explain(request, caller))

    def lookup(self, request: pb.LookupRequest, caller: Caller) -> Embeddings:
        """Read from the model that the request names, or else from the live one.

        The traffic split does not apply, because the embeddings of two models cannot be compared.
        """
        return self._call_named_or_live(request, lambda model: model.lookup(request, caller))

    def _call_named_or_live[Response](
        self,
        request: pb.PredictRequest | pb.LookupRequest,
        handle: Callable[[ModelHandlers], Response],
    ) -> Response:
        """Handle a request with the model that it names, after clearing that name, or else with the live model."""
        name = request.model
        while True:
            models = self._models
            named_model = models.find(name)
            request.model = name if named_model is None else ""
            try:
                return handle(named_model or models.live)
            except PartMismatchError:
                if not self.has_replaced(models):
                    raise

    def recommend(self, request: pb.RecommendRequest, caller: Caller) -> pb.RecommendResponse:
        """Route a Recommend request. If the traffic split picks a model without retrieval, use the job's own."""
        models = self._models
        if len(models.by_name) == 1 and not request.model:
            return self._own.recommend(request, caller)

        if not request.model:
            body = request.SerializeToString(deterministic=True)
            key = self._split_key(request, models.split)
            chosen = models.by_name[models.split.choose(key, body)]
            if chosen.recommender is None:
                return self._own.recommend(request, caller)
            return chosen.recommend(
                request, caller, models.split.logged_assignment(key, body, "recommend")
            )

        named_model = models.find(request.model)
        if named_model is not None:
            request.model = ""
        return (named_model or models.live).recommend(request, caller)

    def _split_key(self, request: Request | pb.RecommendRequest, split: TrafficSplit) -> str:
        """Return the string whose hash chooses the model: the user if the job splits by one, or else the request ID."""
        if not (self._split_by and split.shares):
            return request.request_id
        message = request.to_protobuf() if isinstance(request, WireRequest) else request
        return split.salted(split_key(message, self._split_by, self._missing))

    def get_items(self, request: pb.GetItemsRequest) -> pb.GetItemsResponse:
        """Describe or list the items of the live model, or of the job's own if that has none."""
        live = self._models.live
        return (self._own if live.recommender is None else live).get_items(request)

    def wait_current(self, timeout_s: float) -> bool:
        """Wait until each model's catalog reflects its replica's present version. Return False if one times out."""
        recommenders = (model.recommender for model in self._models.by_name.values())
        return all(each.wait_current(timeout_s) for each in recommenders if each is not None)

    def close(self) -> None:
        """Stop the background work of all models."""
        for model in self._models.by_name.values():
            model.close()

    def describe(self, requested: str = "") -> pb.GetModelResponse:
        """Describe the model `requested` (default: the live one), and list all models with their shares."""
        models = self._models
        named_model = models.find(requested)
        response = (
            models.live.describe(requested) if named_model is None else named_model.describe()
        )

        shares = {name: models.split.shares.get(name, 0.0) for name in models.by_name}
        shares[models.live.name] = max(0.0, 1.0 - sum(models.split.shares.values()))
        live_first = sorted(shares, key=lambda name: name != models.live.name)
        for name in live_first:
            label = LIVE if name == models.live.name else CANDIDATE
            response.models.add(name=name, label=label, share=shares[name])
        return response


def _clear_model_name(request: Request) -> Request:
    """Clear the request's model name, which routing has already resolved."""
    if isinstance(request, WireRequest):
        return request._replace(model="")
    request.model = ""
    return request
