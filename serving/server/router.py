"""The router of a Predict server: every request is answered by one of its models, whatever is switched meanwhile."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.serving.predict.direct import WireRequest
from trilith.serving.server.traffic_split import CANDIDATE, LIVE, TrafficSplit

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from trilith.serving import predict_pb2 as pb
    from trilith.serving.server.answers import ModelAnswers
    from trilith.serving.server.caller import Caller

    Request = WireRequest | pb.PredictRequest
    # What a call is from its first byte on: the model that answers it, and the request as that one reads it.
    Routed = tuple[ModelAnswers, Request]


class _Models(NamedTuple):
    """What requests are routed by. Never changed, only replaced, so that a request sees one state of it."""

    live: ModelAnswers
    by_name: Mapping[str, ModelAnswers]
    split: TrafficSplit

    def find(self, asked: str) -> ModelAnswers | None:
        """The model of a name, a fingerprint or a label, in this order; None: there is none."""
        models = self.by_name.values()
        found = [one for one in models if one.name == asked]
        found = found or [one for one in models if one.fingerprint == asked]
        if not found and asked == LIVE:
            found = [self.live]
        if not found and asked == CANDIDATE:
            found = [one for one in models if one is not self.live]
        return found[0] if len(found) == 1 else None


class ModelRouter:
    """Finds the model that answers a request. For any thread; serve() for one at a time.

    never_waits: whether that holds of all its models (see ModelAnswers).
    """

    def __init__(self, own: ModelAnswers) -> None:
        """own: the model that the server begins with, and always has."""
        self._own = own
        self._models = _Models(own, {own.name: own}, TrafficSplit(own.name))
        self.never_waits = own.never_waits

    def serve(self, others: Iterable[ModelAnswers], split: TrafficSplit) -> None:
        """Answer with these as well from the next request on; requests under way stay with the model they have."""
        by_name = {model.name: model for model in (self._own, *others)}
        for model in by_name.values():
            model.stand_beside(by_name.values())
        self.never_waits = all(model.never_waits for model in by_name.values())
        self._models = _Models(by_name[split.live], by_name, split)

    def decode(self, body: bytes) -> Routed:
        """Who predicts what a PredictRequest asks for, and the request as ModelAnswers.predict takes it.

        Raises protobuf's DecodeError.
        """
        models = self._models
        live = models.live
        request = live.decode(body)
        if not request.model:
            if not models.split.shares:
                return live, request
            chosen = models.by_name[models.split.choose(request.request_id, body)]
            return chosen, request if chosen is live else chosen.decode(body)
        found = models.find(request.model)
        if found is None:
            return live, request  # which refuses it
        return found, _unnamed(request if found is live else found.decode(body))

    def explain(self, request: pb.PredictRequest, caller: Caller) -> pb.ExplainResponse:
        """What each feature adds to the logit of the only candidate, by the model that is named, or the live one.

        Raises as ModelAnswers does.
        """
        models = self._models
        found = models.find(request.model)
        if found is None:
            return models.live.explain(request, caller)
        request.model = ""
        return found.explain(request, caller)

    def recommend(self, request: pb.RecommendRequest, caller: Caller) -> pb.RecommendResponse:
        """The best of all items, by the model that Predict would take; by the server's own if that one keeps no items.

        Raises as ModelAnswers does.
        """
        models = self._models
        if not request.model:
            body = request.SerializeToString(deterministic=True)
            chosen = models.by_name[models.split.choose(request.request_id, body)]
            return (self._own if chosen.recommender is None else chosen).recommend(request, caller)
        found = models.find(request.model)
        if found is not None:
            request.model = ""
        return (found or models.live).recommend(request, caller)

    def close(self) -> None:
        """End what its models do beside requests."""
        for model in self._models.by_name.values():
            model.close()

    def describe(self, asked: str = "") -> pb.GetModelResponse:
        """What is served. asked: see _Models.find; "": the live model. Raises as ModelAnswers does."""
        models = self._models
        found = models.find(asked)
        answer = models.live.describe(asked) if found is None else found.describe()
        shares = {name: models.split.shares.get(name, 0.0) for name in models.by_name}
        shares[models.live.name] = 1.0 - sum(models.split.shares.values())
        for name in sorted(shares, key=lambda name: name != models.live.name):
            label = LIVE if name == models.live.name else CANDIDATE
            answer.models.add(name=name, label=label, share=shares[name])
        return answer


def _unnamed(request: Request) -> Request:
    """The same request to whichever model reads it: it has been found by that name."""
    if isinstance(request, WireRequest):
        return request._replace(model="")
    request.model = ""
    return request
