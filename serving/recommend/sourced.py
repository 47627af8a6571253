"""The candidates of the model kind `recommender`, from its sources, ranked for the next event or for a click."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.features.entries import fids_to_values
from trilith.model.fids import (
    IDENTITY_BITS,
    IDENTITY_MASK,
    is_anonymous,
    text_identities,
)
from trilith.model.recommender.clicks import CLICKS
from trilith.model.recommender.contexts import MOST_VALUES, context_fids
from trilith.model.recommender.guests import guest_items
from trilith.model.recommender.kernels.merges import HISTORY_HEAD
from trilith.model.recommender.logged import SOURCE
from trilith.model.recommender.ranker import RANKER, softmax
from trilith.model.recommender.requests import Requests
from trilith.model.recommender.tables import (
    ITEMS,
    USERS,
    AddToHistory,
    history_entries,
    merge_histories,
)
from trilith.model.recommender.vector_source import NearVectors
from trilith.ps.state.names import decode_names, filter_name_tables
from trilith.serving.errors import BadRequestError
from trilith.serving.exploration.policies import Optimistic
from trilith.serving.predict.given_histories import user_history_features
from trilith.serving.predict.predictor import non_finite_error
from trilith.serving.prediction import Prediction
from trilith.serving.recommend.context_features import ContextReader
from trilith.serving.recommend.factors import filterable_features
from trilith.serving.recommend.keeper import read_rows, warm_up_catalog
from trilith.serving.recommend.messages import TopItems
from trilith.serving.recommend.payoff import ExplorationPayoff
from trilith.serving.recommend.shortlist import DEFAULT_K, Retriever, Shortlist
from trilith.serving.recommend.sourced_filters import FilteredItems

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from trilith.base.arrays import F32, F64, I64, U64, Bool
    from trilith.base.clock import Clock
    from trilith.model.batch import Batch
    from trilith.model.models.recommender import RecommenderCore
    from trilith.model.recommender.candidates import CandidateSource
    from trilith.model.recommender.clicks import ClickModel
    from trilith.model.recommender.retrieval import Retrieval, RetrievedCandidates
    from trilith.serving import predict_pb2 as pb
    from trilith.serving.config import RecommendSettings
    from trilith.serving.exploration.policies import Explore, Policy
    from trilith.serving.predict.context import Context
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.recommend.feed_value import FeedValue
    from trilith.serving.recommend.shortlist import Search
    from trilith.serving.replica.weights import ModelWeights

_US = 1_000_000
# A model whose newest event is older than this is taken to hold a past log, and answers as of that event.
_PAST_US = 86_400 * _US
# A scan of the catalog gives the ranker this many more candidates than a request needs.
_SCANNED = 200
# The default number of candidates that a scorer gets.
_RESCORED = 50
_NO_ITEMS = np.empty(0, np.int64)


class SourcedRetriever(Retriever):
    """Reads only the rows of a request's candidates.

    It also keeps a catalog, which it scans if too few candidates are eligible, and searches by the items' vectors.
    It calls `before_scan` first. If items have no attributes, only the first scan loads the catalog.
    """

    calls = ("Recommend",)

    def __init__(
        self,
        predictor: Predictor,
        model: RecommenderCore,
        settings: RecommendSettings,
        clock: Clock,
    ) -> None:
        """Create the retriever, which uses `model` exclusively."""
        self._predictor = predictor
        self._clock = clock
        self._retrieval = model.retrieval
        self._value: FeedValue | None = None
        if model.retrieval.labels is not None:
            from trilith.serving.recommend import feed_value

            self._value = feed_value.FeedValue(model.retrieval.labels, predictor)
        self._scorer = (
            None if model.make_scorer is None else predictor.with_model(model.make_scorer)
        )
        self._rescored = settings.shortlist or _RESCORED
        self.logs_features = self._scorer is not None
        self._is_catalog_only = model.options.catalog_only
        features = {feature.name: feature for feature in predictor.spec.fid_features}
        self._user = features[model.options.user]
        self._item = features[model.options.item]
        self._guest = features[model.options.guest or model.options.user]
        self._reader = ContextReader(predictor)
        self._lock = threading.Lock()
        self._payoff = ExplorationPayoff(model.retrieval, predictor.pull)
        vectors = next(
            (source for source in self._retrieval.sources if isinstance(source, NearVectors)), None
        )
        self._filtered = FilteredItems(
            predictor, model.retrieval.attributes, vectors, settings.exact_up_to
        )
        self.keeper = self._filtered.keeper
        self.needs_catalog = vectors is not None or bool(filterable_features(predictor.spec))

    @property
    def default_policy(self) -> Policy | None:
        return None if self._retrieval.clicks is None else Optimistic()

    def exploration(
        self, request: pb.RecommendRequest, k: int, random_share: float | None
    ) -> Explore | None:
        if self._retrieval.clicks is not None:
            return super().exploration(request, k, random_share)
        if request.HasField("explore"):
            raise BadRequestError(
                "a recommender without a label cannot explore; remove explore from the request, "
                "or add a label to the job"
            )
        return None

    def before_request(self) -> None:
        """Do nothing, because only a scan needs the catalog."""

    def warm_up(self) -> None:
        retrieval = self._retrieval
        pull = self._predictor.pull
        with self._lock:
            requests = self._build_requests(
                np.zeros(0, np.uint64), self._names_to_item_ids(["0"]), 0.0, None
            )
            width = len(retrieval.state.contexts) + MOST_VALUES * len(retrieval.state.context_lists)
            contexts = np.zeros((1, width), np.uint64)
            found = retrieval.retrieve(
                retrieval.with_feed_inputs(requests, contexts, pull), DEFAULT_K, pull
            )
        if (clicks := retrieval.clicks) is not None:
            parameters = self._predictor.weights.read({}).dense[CLICKS]
            clicks.logits(parameters, retrieval.click_inputs(found, found.related))
            retrieval.uncertainty(found.listed)
        if retrieval.labels is not None:
            groups = retrieval.labels.affinities.candidate_groups(requests, found.listed, pull)
            groups.means(np.zeros(len(groups.keys)))
        if self._scorer is not None:
            self._scorer.warm_up_model()
        warm_up_catalog(self._filtered, self._predictor.spec)

    def shortlists(self, search: Search) -> Iterator[Shortlist]:
        request = search.request
        context = search.context
        retrieval = self._retrieval
        weights = self._predictor.weights.read({})
        now_us = context.event_ts_us
        newest_us = weights.version.newest_event_ts_us
        if not request.HasField("event_ts_us") and now_us > newest_us + _PAST_US:
            now_us = newest_us
        batch = self._reader.enrich(context, self._reader.extract(context))
        users = self._user_fids(batch, request.guest)
        similar_to, session = map(self._names_to_item_ids, (request.similar_to, request.session))
        if len(similar_to):
            requests = self._build_requests(users[:0], similar_to, now_us / _US, weights.version)
        else:
            requests = self._build_requests(users, session, now_us / _US, weights.version)
        if retrieval.clicks is not None:
            self._reader.check(context)
            contexts = context_fids(retrieval.state, batch)
            requests = retrieval.with_feed_inputs(
                requests, contexts, self._predictor.pull, search.seed, users[1:]
            )
            search.payoff = self._payoff.read(requests)
            context = self._add_guest_to_context(context, batch, request.guest)
        if self._scorer is not None and user_history_features(self._predictor.spec):
            context = context._replace(session=tuple(request.session))
        excluded = search.excluded
        if len(similar_to):
            excluded = np.concatenate([excluded, similar_to])
        elif (len(session) or len(users) > 1) and not (
            request.include_had or retrieval.state.repeats
        ):
            # A session may be longer than a history, and retrieval checks only the first ID's seen items.
            excluded = np.concatenate([excluded, session, self._read_guest_items(users[1:])])
        served = _RequestContext(
            *(self._predictor, retrieval, self._filtered, weights, context, self._reader),
            item_column=self._item.columns[0],
            staleness_s=weights.version.staleness_s(self._clock.now_us()),
            is_similar=bool(len(similar_to)),
            item_count=self._count_items(),
            capped=search.caps,
            requests=requests,
            value=self._value,
            scorer=self._scorer,
            rescored=max(self._rescored, 2 * search.k),
        )
        for candidates in self._iter_candidates(requests, users, search, excluded[None]):
            yield _SourcedShortlist(served, *candidates)

    def _count_items(self) -> int:
        """Return the number of items. With catalog_only, an unlisted item has counts, but no name."""
        if self._is_catalog_only and self.needs_catalog:
            return len(self.keeper.catalog)
        replica = self._predictor.replica
        count = sum(map(len, replica.row_readers(ITEMS))) - 1  # one row holds totals
        if self._is_catalog_only:
            names = min(filter_name_tables(replica.store_factories))
            count = min(count, sum(map(len, replica.row_readers(names))))
        return count

    def _iter_candidates(
        self, requests: Requests, users: U64, search: Search, excluded: I64
    ) -> Iterator[tuple[RetrievedCandidates, U64, Bool]]:
        """Yield ever more candidates, with their feature IDs and a mask of those that pass the filters and are not hidden."""
        pull = self._predictor.pull
        extra = _NO_ITEMS
        scanned = 0
        near = extra
        include_had = search.request.include_had
        if search.only is not None:
            near = search.only
        elif self._filtered.dim:
            self.before_scan()
            near = self._filtered.nearest_item_ids(requests, search.k, search.filters)
        if self._value is not None and not search.request.similar_to:
            near = np.append(near, self._value.candidates(requests, search.k))
        while True:
            kept = search.kept
            more = np.concatenate([near, extra, fids_to_values(kept)]) if scanned else near
            with self._lock:
                found = self._retrieval.retrieve(
                    requests,
                    search.k,
                    pull,
                    excluded=excluded,
                    extra=more[None],
                    include_had=include_had,
                )
            fids = self._retrieval.state.item_fids(found.listed.items)
            passing = self._filtered.filter_mask(fids, found.listed, search.filters)
            for user in users[users != requests.users, None] if self._retrieval.state.hides else ():
                passing &= ~self._retrieval.hidden_mask(user, found.listed.items, pull)
            yield found, fids, passing
            if len(extra) < scanned or search.only is not None:
                return
            self.before_scan()
            # While a capped slate grows, each scan finds other values, and need not be longer.
            scanned = (
                scanned * (4 if search.kept is kept else 1) or _SCANNED + search.k + excluded.size
            )
            extra = self._filtered.scan(scanned, search.filters + search.unwanted)

    def _add_guest_to_context(self, context: Context, batch: Batch, guest: str) -> Context:
        """Put a request's `guest` into its context, so that the impressions count for that ID."""
        if not (guest and is_anonymous(batch.columns[self._guest.name].fids)[0]):
            return context
        return context.with_value(self._guest.columns[0], guest)

    def _user_fids(self, batch: Batch, guest: str) -> U64:
        """Return the distinct feature IDs of a request's user and guests, in that order, without placeholders."""
        users = [batch.columns[feature.name].fids.item() for feature in (self._user, self._guest)]
        if guest:
            identity = text_identities([guest], self._predictor.spec.missing).item()
            users.append(self._guest.slot << IDENTITY_BITS | identity)
            if deleted := self._predictor.deleted:
                users = deleted.replace_in_fids(np.array(users, np.uint64)).tolist()
        distinct = np.array([*dict.fromkeys(users)], np.uint64)
        return distinct[~is_anonymous(distinct)]

    def _read_guest_items(self, guests: U64) -> I64:
        """Return the items that guests have had, if the model lists them."""
        state = self._retrieval.state
        pull = self._predictor.pull
        if state.guest_slot is None or not len(guests):
            return np.empty(0, np.int64)
        return guest_items(state, guests, pull({USERS: guests})[USERS], pull)[1]

    def _build_requests(self, users: U64, session: I64, now_s: float, version: object) -> Requests:
        """Return a request whose history joins those of `users`, followed by the items of the session."""
        if len(users):
            history = merge_histories(self._predictor.pull({USERS: users})[USERS])
        else:
            users = np.zeros(1, np.uint64)
            history = np.zeros((1, self._retrieval.state.history_width), np.float32)
        if len(session):
            # The times of a session's items are not known, so they are taken to be a minute apart.
            times_s = int(now_s) - 60 * np.arange(len(session), 0, -1)
            times_s = np.maximum(times_s, int(history.view(np.uint32)[0, HISTORY_HEAD]))
            entries = history_entries(session, times_s, np.ones(len(session), np.float32))
            AddToHistory().add(history, np.zeros(len(session), np.int64), entries)
        return Requests.from_rows(users[:1], np.array([now_s]), history, version)

    def _names_to_item_ids(self, names: Sequence[str]) -> I64:
        return text_identities(names, self._predictor.spec.missing) if names else _NO_ITEMS


@dataclass(slots=True)
class _RequestContext:
    """The state that is shared by all shortlists of one request."""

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


class _SourcedShortlist(Shortlist):
    """The candidates of one retrieval. Only the names of the selected ones are read."""

    def __init__(
        self, served: _RequestContext, found: RetrievedCandidates, fids: U64, passing: Bool
    ) -> None:
        self._retriever = served
        self._found = found
        self._retrieval = served.retrieval
        retrieval = served.retrieval
        listed = found.listed
        dense = served.weights.dense
        self.fids = fids
        self.scores = retrieval.ranker.scores(dense[RANKER], found.x)
        self._inputs: F32 | None = None
        if (clicks := retrieval.clicks) is None or served.is_similar:
            order = self._order_by_similarity() if served.is_similar else np.argsort(-self.scores)
            self.allowed = order[passing[order]]
            return
        self._inputs = retrieval.click_inputs(found, self.scores)
        self.allowed = passing.nonzero()[0]
        self.outcomes, self._click_deviations, self.on_trial = retrieval.uncertainty(listed)
        self.deviations = self._click_deviations
        self._score(clicks, self._inputs)

    def _score(self, clicks: ClickModel, inputs: F32) -> None:
        """Set the scores and deviations of a feed's candidates."""
        served = self._retriever
        self.scores = clicks.logits(served.weights.dense[CLICKS], inputs)
        if served.value is not None:
            scored = inputs[:, clicks.scorer_inputs]
            self._heads = served.value.predict(
                served.requests, self._found.listed, self.scores, served.weights, scored
            )
            self.scores, self.deviations = served.value.scores(
                self._heads, self.scores, self._click_deviations
            )

    def rescore(self, search: Search) -> None:
        served = self._retriever
        clicks = self._retrieval.clicks
        if served.scorer is None or clicks is None or self._inputs is None or not len(self.allowed):
            return
        bounds = self.scores + np.asarray(search.policy_deviations(self))
        best = self.allowed[np.argsort(-bounds[self.allowed], kind="stable")[: served.rescored]]
        _, logits = self._run_scorer(served.scorer, self.fids[best])
        # Trials and caps may still need the other candidates, which must not gain from having no logits.
        self._inputs[:, clicks.scorer_inputs] = logits[:, 0].min(), *logits[:, 1:].mean(axis=0)
        self._inputs[best, clicks.scorer_inputs] = logits
        self._score(clicks, self._inputs)

    def _run_scorer(self, scorer: Predictor, fids: U64) -> tuple[Batch, F32]:
        """Return the features of some items, and their logits as float32[n, labels]."""
        served = self._retriever
        batch = served.reader.item_batch(
            served.context, served.reader.extract(served.context), fids
        )
        logits = scorer.logits(batch).reshape(batch.size, -1)
        if not np.isfinite(logits).all():
            raise non_finite_error(served.weights.version)
        return batch, logits

    def attributes(self) -> Mapping[str, F64]:
        served = self._retriever
        listed = self._found.listed
        return served.filtered.attributes(served.capped, self.fids, listed.values, listed.places)

    def confirm_selection(self, best: I64) -> bool:
        """Return whether the selected items' names are stored. An item that was not admitted has none."""
        sources, causes = self._strongest_sources(best)
        distinct = [*{*causes}]
        fids = self._retrieval.state.item_fids(np.array(distinct, np.int64))
        names, are_whole = self._item_names(np.concatenate([self.fids[best], fids]))
        if not all(are_whole[: len(best)]):
            self.allowed = np.setdiff1d(
                self.allowed, best[~np.array(are_whole[: len(best)])], assume_unique=True
            )
            self.allowed = self.allowed[
                np.flatnonzero(self._item_names(self.fids[self.allowed])[1])
            ]
            return False
        of_causes = dict(zip(distinct, names[len(best) :], strict=True))
        is_similar = self._retriever.is_similar
        self._chosen, self._sources = names[: len(best)], [source.name for source in sources]
        self._reasons = [
            ("similar to {}" if is_similar and source.relates_items else source.reason).format(
                of_causes[cause] or "an earlier item"
            )
            for source, cause in zip(sources, causes, strict=True)
        ]
        return True

    def build_response(self, best: I64) -> TopItems:
        served = self._retriever
        clicks = self._retrieval.clicks
        logged: dict[str, Any] = {}
        heads: dict[str, F32] = {}
        values = batch = None
        if clicks is None or self._inputs is None or self.deviations is None:
            probabilities = softmax(self.scores, self._found.listed.offsets)[best]
            deviations = None
        else:
            inputs = clicks.with_positions(self._inputs.take(best, axis=0), np.arange(len(best)))
            if served.scorer is not None and len(best):
                batch, inputs[:, clicks.scorer_inputs] = self._run_scorer(
                    served.scorer, self.fids[best]
                )
            probabilities = clicks.probabilities(served.weights.dense[CLICKS], inputs)
            deviations = self._click_deviations[best].astype(np.float32)
            logged = {clicks.column: inputs, SOURCE: self._sources}
            if served.value is not None:
                heads, values = served.value.describe(self._heads[best], probabilities)
        prediction = Prediction(
            *(probabilities, served.weights.version, served.staleness_s, {}),
            model=served.predictor.name,
            deviations=deviations,
            heads=heads,
            values=values,
        )
        if batch is not None:
            prediction = served.predictor.with_served_features(prediction, batch)
        among = max(served.item_count, len(best))
        query = served.context.with_items(served.item_column, self._chosen)
        return TopItems(self._chosen, query, prediction, among, self._reasons, logged=logged)

    def _order_by_similarity(self) -> I64:
        """Order candidates by the sum of their likeness in each source, relative to that source's highest.

        By default, likeness is a source's support over the root of the popularity, as in a cosine similarity.
        """
        supports = self._found.supports
        total = np.zeros(len(self.scores))
        root = np.sqrt(supports[0].strength)
        for source, support in zip(self._retrieval.sources, supports, strict=True):
            if source.relates_items:
                own = support.strength / root if support.likeness is None else support.likeness
                total += own / own.max(initial=1e-9)
        return np.lexsort((-self.scores, -total))

    def _strongest_sources(self, best: I64) -> tuple[list[CandidateSource], list[int]]:
        """Return the source that supports each item most, and the identity of the item that led to it, or 0."""
        sources = self._retrieval.sources
        supports = self._found.supports
        strengths = np.array([support.strength for support in supports]).take(best, axis=1)
        if self._retriever.is_similar:
            strengths[[source.relates_items for source in sources]] *= 1e9
        strongest = strengths.argmax(axis=0).tolist()
        history = self._retriever.requests.items
        causes = [
            0
            if (ages := supports[source].causes) is None
            else history.item(ages.item(at)) & IDENTITY_MASK
            for source, at in zip(strongest, best.tolist(), strict=True)
        ]
        return [sources[source] for source in strongest], causes

    def _item_names(self, fids: U64) -> tuple[list[str], list[bool]]:
        return decode_names(fids, partial(read_rows, self._retriever.predictor.weights))
