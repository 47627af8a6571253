"""Rank the candidates that the sources of a `recommender` have proposed, and give a reason for each selected one.

The *ranker* scores every candidate. In a *feed*, which is a recommender with a label, that score is an input of a
click model. A feed may also have a *scorer*, whose logits fill the columns `scorer_inputs` of the click model's
inputs. A source's *support* holds the strength with which it proposes each candidate.

The caller runs rescore(), then confirm_selection() until it returns True, and then build_response(), which uses the
names and reasons that the confirmation has stored. `allowed` and `best` are indices into `fids`.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.fids import (
    IDENTITY_MASK,
)
from trilith.model.logged_columns import SOURCE
from trilith.ps.state.names import decode_names
from trilith.recommend.model.clicks import CLICKS
from trilith.recommend.model.ranker import RANKER, softmax
from trilith.recommend.serving.keeper import read_rows
from trilith.recommend.serving.shortlist import Shortlist
from trilith.serving.predict.failures import non_finite_error
from trilith.serving.prediction import Prediction
from trilith.serving.recommend_messages import TopItems

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from trilith.base.arrays import F32, F64, I64, U64, Bool
    from trilith.model.batch import Batch
    from trilith.recommend.model.candidates import CandidateSource
    from trilith.recommend.model.clicks import ClickModel
    from trilith.recommend.model.requests import Requests
    from trilith.recommend.model.retrieval import Retrieval, RetrievedCandidates
    from trilith.recommend.serving.context_features import ContextReader
    from trilith.recommend.serving.feed_value import FeedValue
    from trilith.recommend.serving.shortlist import Search
    from trilith.recommend.serving.sourced_filters import FilteredItems
    from trilith.serving.predict.context import Context
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.replica.weights import ModelWeights


@dataclass(slots=True)
class RequestState:
    """The state that is shared by all shortlists of one request.

    is_similar: Whether the request is for similar items.
    capped: The attributes in the request's `max_per`.
    requests: The user's history and other inputs of retrieval, as a batch of one request.
    value: Ranks a feed with several labels.
    scorer, rescored: A second-stage model, and the number of candidates that it scores.
    """

    predictor: Predictor
    retrieval: Retrieval
    filtered: FilteredItems
    weights: ModelWeights
    context: Context
    reader: ContextReader
    item_column: str
    staleness_s: float
    is_similar: bool
    item_count: int
    capped: Collection[str]
    requests: Requests
    value: FeedValue | None
    scorer: Predictor | None
    rescored: int


class SourcedShortlist(Shortlist):
    """The candidates of one retrieval. Only the names of the selected ones are read."""

    def __init__(
        self, state: RequestState, retrieved: RetrievedCandidates, fids: U64, passing: Bool
    ) -> None:
        self._state = state
        self._retrieved = retrieved
        self._retrieval = state.retrieval
        retrieval = state.retrieval
        listed = retrieved.listed
        dense = state.weights.dense
        self.fids = fids
        self.scores = retrieval.ranker.scores(dense[RANKER], retrieved.x)  # `x` has its inputs
        # The inputs of a feed's click model, float32[candidates, inputs], or None if the ranker alone decides.
        self._inputs: F32 | None = None

        clicks = retrieval.clicks
        if clicks is None or state.is_similar:
            order = self._order_by_similarity() if state.is_similar else np.argsort(-self.scores)
            self.allowed = order[passing[order]]
            return

        self._inputs = retrieval.click_inputs(retrieved, self.scores)
        self.allowed = passing.nonzero()[0]
        # `_click_deviations` stay those of the click's logit. With a value, _score() replaces `deviations`.
        self.outcomes, self._click_deviations, self.on_trial = retrieval.uncertainty(listed)
        self.deviations = self._click_deviations
        self._score(clicks, self._inputs)

    def _score(self, clicks: ClickModel, inputs: F32) -> None:
        """Score a feed's candidates by their click logits.

        With several labels, also set `_heads` (float32[candidates, labels]), and rank by the value instead.
        """
        state = self._state
        self.scores = clicks.logits(state.weights.dense[CLICKS], inputs)
        if state.value is not None:
            scored = inputs[:, clicks.scorer_inputs]
            self._heads = state.value.predict(
                state.requests, self._retrieved.listed, self.scores, state.weights, scored
            )
            self.scores, self.deviations = state.value.scores(
                self._heads, self.scores, self._click_deviations
            )

    def rescore(self, search: Search) -> None:
        """Run the scorer on the candidates with the highest upper bounds, and then the click model again."""
        state = self._state
        clicks = self._retrieval.clicks
        if state.scorer is None or clicks is None or self._inputs is None or not len(self.allowed):
            return

        upper_bounds = self.scores + np.asarray(search.policy_deviations(self))
        best = self.allowed[
            np.argsort(-upper_bounds[self.allowed], kind="stable")[: state.rescored]
        ]
        _, logits = self._run_scorer(state.scorer, self.fids[best])
        # Trials and caps may still need the other candidates, which must not gain from having no logits.
        # They get the lowest logit of a click, and the mean logit of each other label.
        self._inputs[:, clicks.scorer_inputs] = logits[:, 0].min(), *logits[:, 1:].mean(axis=0)
        self._inputs[best, clicks.scorer_inputs] = logits
        self._score(clicks, self._inputs)

    def _run_scorer(self, scorer: Predictor, fids: U64) -> tuple[Batch, F32]:
        """Return the features of some items, and their logits as float32[n, labels]."""
        state = self._state
        batch = state.reader.item_batch(state.context, state.reader.extract(state.context), fids)
        logits = scorer.logits(batch).reshape(batch.size, -1)
        if not np.isfinite(logits).all():
            raise non_finite_error(state.weights.version)
        return batch, logits

    def attributes(self) -> Mapping[str, F64]:
        state = self._state
        listed = self._retrieved.listed
        return state.filtered.attributes(state.capped, self.fids, listed.values, listed.places)

    def confirm_selection(self, best: I64) -> bool:
        """Return whether the selected items' names are stored. An item that was not admitted has none."""
        sources, causes = self._strongest_sources(best)
        distinct_causes = [*{*causes}]
        cause_fids = self._retrieval.state.item_fids(np.array(distinct_causes, np.int64))
        # One read fetches the names of the selected items, and then of the history items that led to them.
        names, are_stored = self._item_names(np.concatenate([self.fids[best], cause_fids]))
        count = len(best)
        if not all(are_stored[:count]):
            self._disallow_unnamed(best[~np.array(are_stored[:count])])
            return False

        self._chosen = names[:count]
        self._sources = [source.name for source in sources]
        self._reasons = []
        cause_names = dict(zip(distinct_causes, names[count:], strict=True))
        is_similar = self._state.is_similar
        for source, cause in zip(sources, causes, strict=True):
            template = "similar to {}" if is_similar and source.relates_items else source.reason
            self._reasons.append(template.format(cause_names[cause] or "an earlier item"))

        return True

    def _disallow_unnamed(self, unnamed: I64) -> None:
        """Disallow these candidates, and all others whose names are not stored."""
        self.allowed = np.setdiff1d(self.allowed, unnamed, assume_unique=True)
        _, are_stored = self._item_names(self.fids[self.allowed])
        self.allowed = self.allowed[np.flatnonzero(are_stored)]

    def build_response(self, best: I64) -> TopItems:
        state = self._state
        clicks = self._retrieval.clicks
        logged: dict[str, Any] = {}
        heads: dict[str, F32] = {}
        values = batch = None
        if clicks is None or self._inputs is None or self.deviations is None:
            # No click model has scored the candidates, so an item gets its share of the ranker's softmax.
            probabilities = softmax(self.scores, self._retrieved.listed.offsets)[best]
            deviations = None
        else:
            # A feed predicts each item's click at the position that it has won.
            inputs = clicks.with_positions(self._inputs.take(best, axis=0), np.arange(len(best)))
            if state.scorer is not None and len(best):
                batch, scorer_logits = self._run_scorer(state.scorer, self.fids[best])
                inputs[:, clicks.scorer_inputs] = scorer_logits
            probabilities = clicks.probabilities(state.weights.dense[CLICKS], inputs)
            deviations = self._click_deviations[best].astype(np.float32)
            logged = {clicks.column: inputs, SOURCE: self._sources}
            if state.value is not None:
                heads, values = state.value.describe(self._heads[best], probabilities)

        prediction = Prediction(
            probabilities=probabilities,
            version=state.weights.version,
            staleness_s=state.staleness_s,
            unknown_fids={},
            model=state.predictor.name,
            deviations=deviations,
            heads=heads,
            values=values,
        )

        if batch is not None:
            prediction = state.predictor.with_served_features(prediction, batch)
        among = max(state.item_count, len(best))
        query = state.context.with_items(state.item_column, self._chosen)
        return TopItems(self._chosen, query, prediction, among, self._reasons, logged=logged)

    def _order_by_similarity(self) -> I64:
        """Order candidates by the sum of their likeness in each source, relative to that source's highest.

        By default, likeness is a source's support over the root of the popularity, as in a cosine similarity.
        """
        supports = self._retrieved.supports
        total = np.zeros(len(self.scores))
        # The first source is popularity.
        popularity_root = np.sqrt(supports[0].strength)
        for source, support in zip(self._retrieval.sources, supports, strict=True):
            if source.relates_items:
                likeness = (
                    support.strength / popularity_root
                    if support.likeness is None
                    else support.likeness
                )
                total += likeness / likeness.max(initial=1e-9)
        return np.lexsort((-self.scores, -total))

    def _strongest_sources(self, best: I64) -> tuple[list[CandidateSource], list[int]]:
        """Return the source that supports each item most, and the identity of the item that led to it, or 0."""
        sources = self._retrieval.sources
        supports = self._retrieved.supports
        strengths = np.array([support.strength for support in supports]).take(best, axis=1)
        if self._state.is_similar:
            # Any support from a source that relates items outweighs the other sources.
            strengths[[source.relates_items for source in sources]] *= 1e9
        strongest = strengths.argmax(axis=0).tolist()

        history = self._state.requests.items
        causes = []
        for source, candidate in zip(strongest, best.tolist(), strict=True):
            # For each candidate, the index of the history item that led to it, if this source uses the history.
            history_places = supports[source].causes
            if history_places is None:
                causes.append(0)
            else:
                causes.append(history.item(history_places.item(candidate)) & IDENTITY_MASK)
        return [sources[source] for source in strongest], causes

    def _item_names(self, fids: U64) -> tuple[list[str], list[bool]]:
        return decode_names(fids, partial(read_rows, self._state.predictor.weights))
