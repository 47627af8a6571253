"""The candidates of the model kind `recommender`, from its sources, ranked for the next event or for a click.

A *source* proposes candidates, for example by popularity or from the user's history. A *feed* is a recommender with a
label: it has a click model (`retrieval.clicks`), and may have a second-stage *scorer*. Items appear as *identities*
(int64), which are feature IDs without the feature's slot. Retrieval takes batches of requests, so `[None]` turns an
array into a batch of one.

A *guest* is a further ID of the request's user, such as that of a visit before a login. Its history is merged with
the user's. The *session* lists the items that the request itself brings, oldest first.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.deleted_ids import USERS
from trilith.model.features.entries import fids_to_values
from trilith.model.fids import (
    IDENTITY_BITS,
    is_anonymous,
    text_identities,
)
from trilith.ps.state.names import filter_name_tables
from trilith.recommend.model.clicks import CLICKS
from trilith.recommend.model.contexts import MOST_VALUES, context_fids
from trilith.recommend.model.guests import guest_items
from trilith.recommend.model.kernels.merges import HISTORY_HEAD
from trilith.recommend.model.requests import Requests
from trilith.recommend.model.tables import ITEMS, history_entries, merge_histories
from trilith.recommend.model.vector_source import NearVectors
from trilith.recommend.serving.context_features import ContextReader
from trilith.recommend.serving.factors import filterable_features
from trilith.recommend.serving.keeper import warm_up_catalog
from trilith.recommend.serving.payoff import ExplorationPayoff
from trilith.recommend.serving.shortlist import DEFAULT_K, Retriever, Shortlist
from trilith.recommend.serving.sourced_filters import FilteredItems
from trilith.recommend.serving.sourced_shortlist import RequestState, SourcedShortlist
from trilith.serving.errors import BadRequestError
from trilith.serving.exploration.policies import Optimistic
from trilith.serving.predict.given_histories import user_history_features

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.base.arrays import I64, U64, Bool
    from trilith.base.clock import Clock
    from trilith.model.batch import Batch
    from trilith.recommend.model.core import RecommenderCore
    from trilith.recommend.model.retrieval import RetrievedCandidates
    from trilith.recommend.serving.feed_value import FeedValue
    from trilith.recommend.serving.shortlist import Search
    from trilith.serving import predict_pb2 as pb
    from trilith.serving.config import RecommendSettings
    from trilith.serving.exploration.policies import Explore, Policy
    from trilith.serving.predict.context import Context
    from trilith.serving.predict.predictor import Predictor

_US = 1_000_000
# A model whose newest event is older than this is taken to hold a past log, and answers as of that event.
_PAST_US = 86_400 * _US
# A scan of the catalog gives the ranker this many more candidates than a request needs.
_SCANNED = 200
# If a scan found too few eligible items, the next one is this many times as long.
_SCAN_GROWTH = 4
# The default number of candidates that a scorer gets.
_RESCORED = 50
# The times of a session's items are not known, so they are taken to be this far apart.
_SESSION_GAP_S = 60
_NO_ITEMS = np.empty(0, np.int64)


class SourcedRetriever(Retriever):
    """Reads only the rows of a request's candidates.

    It also keeps a catalog, which it scans if too few candidates are eligible, and searches by the items' vectors.
    It calls `before_scan` before each use of the catalog, which waits until the catalog has loaded. If items have no
    attributes, the catalog starts loading only then.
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
            from trilith.recommend.serving import feed_value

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
        # The lock lets only one thread at a time run retrieve().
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
                users=np.zeros(0, np.uint64),
                session=self._names_to_item_ids(["0"]),
                now_s=0.0,
                version=None,
            )
            width = len(retrieval.state.contexts) + MOST_VALUES * len(retrieval.state.context_lists)
            contexts = np.zeros((1, width), np.uint64)
            retrieved = retrieval.retrieve(
                retrieval.with_feed_inputs(requests, contexts, pull), DEFAULT_K, pull
            )

        if (clicks := retrieval.clicks) is not None:
            parameters = self._predictor.weights.read({}).dense[CLICKS]
            clicks.logits(parameters, retrieval.click_inputs(retrieved, retrieved.related))
            retrieval.uncertainty(retrieved.listed)
        if retrieval.labels is not None:
            groups = retrieval.labels.affinities.candidate_groups(requests, retrieved.listed, pull)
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
        is_past_log = now_us > newest_us + _PAST_US
        if is_past_log and not request.HasField("event_ts_us"):
            now_us = newest_us

        batch = self._reader.enrich(context, self._reader.extract(context))
        users = self._user_fids(batch, request.guest)
        guests = users[1:]  # the first ID acts as the user, even if it is a guest's
        similar_to = self._names_to_item_ids(request.similar_to)
        session = self._names_to_item_ids(request.session)
        if len(similar_to):
            # Similar items are the recommendations for an unknown user whose session has the given items.
            requests = self._build_requests(users[:0], similar_to, now_us / _US, weights.version)
        else:
            requests = self._build_requests(users, session, now_us / _US, weights.version)

        if retrieval.clicks is not None:
            self._reader.check(context)
            contexts = context_fids(retrieval.state, batch)
            requests = retrieval.with_feed_inputs(
                requests, contexts, self._predictor.pull, search.seed, guests
            )
            search.payoff = self._payoff.read(requests)
            context = self._add_guest_to_context(context, batch, request.guest)
        if self._scorer is not None and user_history_features(self._predictor.spec):
            context = context._replace(session=tuple(request.session))

        excluded = search.excluded
        allows_repeats = request.include_had or retrieval.state.repeats
        if len(similar_to):
            excluded = np.concatenate([excluded, similar_to])
        elif (len(session) or len(guests)) and not allows_repeats:
            # A session may be longer than a history, and retrieval checks only the first ID's seen items.
            excluded = np.concatenate([excluded, session, self._read_guest_items(guests)])

        state = RequestState(
            predictor=self._predictor,
            retrieval=retrieval,
            filtered=self._filtered,
            weights=weights,
            context=context,
            reader=self._reader,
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
        for retrieved, fids, passing in self._iter_candidates(
            requests, users, search, excluded[None]
        ):
            yield SourcedShortlist(state, retrieved, fids, passing)

    def _count_items(self) -> int:
        """Return the number of items. With catalog_only, an unlisted item has counts, but no name."""
        if self._is_catalog_only and self.needs_catalog:
            return len(self.keeper.catalog)
        replica = self._predictor.replica
        count = sum(map(len, replica.row_readers(ITEMS))) - 1  # one row holds totals
        if self._is_catalog_only:
            # Every name has a row in the first name table, and only long names continue in the others.
            name_table = min(filter_name_tables(replica.store_factories))
            count = min(count, sum(map(len, replica.row_readers(name_table))))
        return count

    def _iter_candidates(
        self, requests: Requests, users: U64, search: Search, excluded: I64
    ) -> Iterator[tuple[RetrievedCandidates, U64, Bool]]:
        """Yield candidates, with their feature IDs and a mask of those that pass the filters and are not hidden.

        The first round has the proposals of the sources and `seed_items`. Each later round adds the items of the last
        slate, and the `scan_size` most popular items of the catalog that pass the filters. The scans grow until one
        returns fewer items than requested.
        """
        pull = self._predictor.pull
        include_had = search.request.include_had

        # These items join those that the sources propose.
        seed_items = _NO_ITEMS
        if search.only is not None:
            seed_items = search.only
        elif self._filtered.dim:
            self.before_scan()
            seed_items = self._filtered.nearest_item_ids(requests, search.k, search.filters)
        if self._value is not None and not search.request.similar_to:
            seed_items = np.append(seed_items, self._value.candidates(requests, search.k))

        scanned_items = _NO_ITEMS
        # The first round uses no scan of the catalog, which a size of 0 stands for.
        scan_size = 0
        while True:
            kept = search.kept
            extra_items = (
                np.concatenate([seed_items, scanned_items, fids_to_values(kept)])
                if scan_size
                else seed_items
            )
            with self._lock:
                retrieved = self._retrieval.retrieve(
                    requests,
                    search.k,
                    pull,
                    excluded=excluded,
                    extra=extra_items[None],
                    include_had=include_had,
                )

            fids = self._retrieval.state.item_fids(retrieved.listed.items)
            passing = self._filtered.filter_mask(fids, retrieved.listed, search.filters)
            if self._retrieval.state.hides:
                # Retrieval has checked only the first of the request's user IDs. Each `guest` is a batch of one.
                for guest in users[users != requests.users, None]:
                    passing &= ~self._retrieval.hidden_mask(guest, retrieved.listed.items, pull)
            yield retrieved, fids, passing

            # The caller resumes only if its slate was short, and replaces `search.kept` if a slate with caps has
            # grown. With `only`, all eligible items were candidates already.
            is_catalog_exhausted = len(scanned_items) < scan_size
            if is_catalog_exhausted or search.only is not None:
                return
            self.before_scan()
            # While a capped slate grows, each scan finds other values, and need not be longer.
            has_slate_grown = search.kept is not kept
            if not scan_size:
                scan_size = _SCANNED + search.k + excluded.size
            elif not has_slate_grown:
                scan_size *= _SCAN_GROWTH
            scanned_items = self._filtered.scan(scan_size, search.filters + search.unwanted)

    def _add_guest_to_context(self, context: Context, batch: Batch, guest: str) -> Context:
        """Put a request's `guest` into a context that names none, so that the impressions count for that ID."""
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
        _, items = guest_items(state, guests, pull({USERS: guests})[USERS], pull)
        return items

    def _build_requests(self, users: U64, session: I64, now_s: float, version: object) -> Requests:
        """Return a request whose history joins those of `users`, followed by the items of the session."""
        rule = self._retrieval.state.history_rule
        if len(users):
            history = merge_histories(self._predictor.pull({USERS: users})[USERS], rule)
        else:
            # An unknown user has the ID 0 and an empty history.
            users = np.zeros(1, np.uint64)
            history = np.zeros((1, self._retrieval.state.history_width), np.float32)

        if len(session):
            # The session ends just before the request. None of its items may be older than the newest stored one,
            # whose time is the first word of the history's entries.
            times_s = int(now_s) - _SESSION_GAP_S * np.arange(len(session), 0, -1)
            newest_stored_s = int(history.view(np.uint32)[0, HISTORY_HEAD])
            times_s = np.maximum(times_s, newest_stored_s)
            entries = history_entries(session, times_s, np.ones(len(session), np.float32))
            rule.add(history, np.zeros(len(session), np.int64), entries)
        return Requests.from_rows(users[:1], np.array([now_s]), history, version)

    def _names_to_item_ids(self, names: Sequence[str]) -> I64:
        return text_identities(names, self._predictor.spec.missing) if names else _NO_ITEMS
