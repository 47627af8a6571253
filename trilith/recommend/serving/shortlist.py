"""The interface between the one path of a Recommend request and the two kinds of models that it serves."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from trilith.serving.exploration.messages import decode_exploration
from trilith.serving.exploration.policies import BEST_FIRST

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from trilith.base.arrays import F32, F64, I64, U64, Bool
    from trilith.recommend.model.exposure import Outcomes
    from trilith.recommend.serving.filters import AttributeFilter
    from trilith.recommend.serving.keeper import CatalogKeeper
    from trilith.recommend.serving.payoff import Payoff
    from trilith.serving import predict_pb2 as pb
    from trilith.serving.exploration.policies import Explore, Policy, SlateRequest
    from trilith.serving.predict.context import Context
    from trilith.serving.recommend_messages import TopItems

DEFAULT_K = 10


@dataclass(slots=True)
class Search:
    """A validated request, and the state of its selection.

    excluded: The identities of the items that the request excludes, including those of earlier pages.
    slate: The settings for choosing by a policy, or None if the best k are returned.
    seed: Seeds the random draws of the sources and the trials, as uint64[1].
    only: The identities of the only items to consider, if the request filters by item.
    caps: The most items for each value of some attributes.
    kept: If caps left the last slate short, the feature IDs of its items. The next shortlist includes them.
    unwanted: In that case, filters against the attribute values that have reached their cap.
    payoff: How much exploration pays. A retriever that estimates it sets it before its first shortlist.
    """

    request: pb.RecommendRequest
    context: Context
    k: int
    filters: list[AttributeFilter]
    excluded: I64
    slate: SlateRequest | None
    seed: U64
    only: I64 | None = None
    caps: Mapping[str, int] = field(default_factory=dict)
    kept: U64 = field(default_factory=lambda: np.empty(0, np.uint64))
    unwanted: list[AttributeFilter] = field(default_factory=list)
    payoff: Payoff | None = None

    def policy_deviations(self, shortlist: Shortlist) -> F64 | None:
        """Return the deviations by which the policy chooses. The payoff scales only those of the default policy."""
        deviations = shortlist.deviations
        outcomes = shortlist.outcomes
        if self.payoff is None or deviations is None or outcomes is None:
            return deviations
        if self.request.HasField("explore"):
            return deviations
        return self.payoff.scale_deviations(deviations, outcomes)


class Shortlist(ABC):
    """The ranked candidates of a request.

    fids: Their feature IDs.
    allowed: The indices of those that may be shown, best first if no policy chooses.
    scores, are_logits, deviations: The inputs of a policy. The scores include the demotion of ignored items.
    outcomes, on_trial: With selection rules, the candidates' views and clicks, and a mask of those on trial.
    """

    fids: U64
    allowed: I64
    scores: F32
    are_logits = True
    deviations: F64 | None = None
    outcomes: Outcomes | None = None
    on_trial: Bool | None = None

    @abstractmethod
    def attributes(self) -> Mapping[str, F64]:
        """Return the candidates' attributes, as filters read them. Only those with caps are needed."""

    def rescore(self, search: Search) -> None:
        """Refine the scores of the best allowed candidates, if the model has a second stage."""
        del search

    def confirm_selection(self, best: I64) -> bool:
        """Return whether the selected candidates can be returned. If not, `allowed` has shrunk."""
        del best
        return True

    @abstractmethod
    def build_response(self, best: I64) -> TopItems:
        """Return the selected candidates, with their predictions and reasons."""


class Retriever(ABC):
    """Finds, filters and ranks the candidates of requests for one model. Thread-safe.

    keeper: The catalog of all items. needs_catalog: Whether every request needs it.
    calls: The prediction calls that the model answers.
    logs_features: Whether impressions hold the stateful features as they were served.
    before_scan: Called before a request reads the catalog, if only some requests do.
    """

    keeper: CatalogKeeper
    needs_catalog: bool
    logs_features = True
    before_scan: Callable[[], None]
    calls: tuple[str, ...] = ("Predict", "Recommend")

    @property
    @abstractmethod
    def default_policy(self) -> Policy | None:
        """The policy of requests that name none, or None if they get the best k."""

    def exploration(
        self, request: pb.RecommendRequest, k: int, random_share: float | None
    ) -> Explore | None:
        """Return how a request explores, or None if it gets the best k. Raises BadRequestError."""
        requested = request.explore if request.HasField("explore") else None
        default = self.default_policy
        has_policy = requested is not None or default is not None or random_share is not None
        if request.similar_to or not has_policy:
            return None
        return decode_exploration(requested, k, default or BEST_FIRST)

    def before_request(self) -> None:
        """Load the catalog for a caller that has no thread to maintain it."""
        self.before_scan()

    @abstractmethod
    def shortlists(self, search: Search) -> Iterator[Shortlist]:
        """Yield a shortlist, and another one each time that the last had too few items for the slate."""

    @abstractmethod
    def warm_up(self) -> None:
        """Call each kernel once, so that no request waits for compilation."""
