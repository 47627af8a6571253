"""The candidates of a model with embeddings: a search of the catalog, rechecked and ranked by the full model.

The catalog scores an item as bias + embedding . user vector (recommend.serving.factors). A *tower* is a PyTorch module's own
function for such vectors. A Search lists items by *identity*, the low bits of a feature ID, and `identity |
self._prefix` is the item's feature ID.

A request takes three steps. shortlists() computes the user vector and the items to exclude. _top_items() searches the
catalog. _iter_shortlists() has the full model rank the results, and searches again if too few of them were eligible.
A request for *similar* items searches by cosine instead, and keeps the order of that search.
"""

from __future__ import annotations

import threading
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import BRIEF
from trilith.model.batch import FidColumn
from trilith.model.features.history import History
from trilith.model.features.lookup import LookupBuilder
from trilith.model.fids import slot_prefix, text_identities
from trilith.ps.state.names import decode_names, untruncated_name_mask
from trilith.recommend.model.exposure import OUTCOMES, Exposure, item_arrival_count
from trilith.recommend.model.retrieval_logs import UserItemLog
from trilith.recommend.serving.context_features import ContextReader
from trilith.recommend.serving.embedded_shortlist import EmbeddedShortlist, SharedRequest
from trilith.recommend.serving.factors import build_item_batch
from trilith.recommend.serving.filters import filter_mask
from trilith.recommend.serving.keeper import CatalogKeeper, read_rows, warm_up_catalog
from trilith.recommend.serving.shortlist import Retriever, Shortlist
from trilith.recommend.serving.similarity import (
    POPULAR,
    item_embeddings,
    nearest_items,
    personalized_reasons,
    similarity_reasons,
    sum_unit_vectors,
)
from trilith.recommend.serving.towers import build_factoriser
from trilith.serving.errors import BadRequestError
from trilith.serving.exploration.policies import BEST_FIRST
from trilith.serving.predict.given_histories import (
    add_query_histories,
    guest_user_fids,
    query_history_items,
    user_history_features,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.base.arrays import F32, I64, U64
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureSpec
    from trilith.recommend.serving.filters import AttributeFilter
    from trilith.recommend.serving.shortlist import Search
    from trilith.serving.config import RecommendSettings
    from trilith.serving.exploration.policies import Policy
    from trilith.serving.predict.context import Context
    from trilith.serving.predict.predictor import Predictor

    # Returns up to some number of the best items that pass some filters.
    Finder = Callable[[int, Sequence[AttributeFilter]], U64]

# See RecommendSettings.shortlist.
_SHORTLIST = 500
_SHORTLIST_WITH_STATISTICS = 2_000
# A request stops rechecking its filters once it has excluded this many times serve.max_candidates items.
_SPARE = 8
# A request recomputes the stale vectors of at most this many shortlists, and of at most this share of the catalog.
_RECOMPUTED_LISTS = 16
_RECOMPUTED_SHARE = 0.01
# A search requests one spare item for this many wanted ones, so that one search usually suffices.
_WANTED_PER_SPARE = 8
# If a search has too few usable results, the next one requests this many times as many.
_SEARCH_GROWTH = 4


def shortlist_size(settings: RecommendSettings, spec: FeatureSpec) -> int:
    """Return the number of items that the full model ranks for a request."""
    return settings.shortlist or (
        _SHORTLIST if spec.statistics is None else _SHORTLIST_WITH_STATISTICS
    )


class EmbeddingRetriever(Retriever):
    """Searches the catalog by dot product, or by cosine for similar items."""

    needs_catalog = True

    def __init__(self, predictor: Predictor, settings: RecommendSettings, most: int) -> None:
        """Create a retriever that scores at most `most` candidates at once."""
        self._predictor = predictor
        self._max_items = most
        self._spec = spec = predictor.spec
        self._shortlist_size = shortlist_size(settings, spec)
        self._reader = ContextReader(predictor)
        self._factoriser = build_factoriser(predictor)
        self.keeper = CatalogKeeper(predictor, settings.exact_up_to)

        [self._item] = (
            feature for feature in spec.fid_features if feature.name == spec.recommended
        )
        self._prefix = slot_prefix(self._item.name, self._item.slot)
        # The features that list items, whether they are stored (History) or sent with requests.
        self._histories = [f for f in spec.fid_features if f.target == self._item.name]
        # If this is not None, the model scores the context's features once for all items of a shortlist.
        self._fields = predictor.order_fields(self._reader.shared_features)

        self._read_rows = partial(read_rows, predictor.weights)
        self._lookups = LookupBuilder({})
        # The lock guards `_factoriser` and `_lookups`, which are not thread-safe.
        self._lock = threading.Lock()
        # These read the items that a user has had, and the views and clicks of items. Each is None if the job does
        # not store that state.
        self._user_items = UserItemLog.from_spec(spec)
        self._exposure = Exposure.from_spec(spec)

    @property
    def default_policy(self) -> Policy | None:
        if self._predictor.has_own_uncertainty:
            return self._predictor.default_policy
        return None if self._exposure is None else BEST_FIRST

    def warm_up(self) -> None:
        with self._lock:
            warm_up_catalog(self._factoriser, self._spec)
        nothing = np.empty(0, np.uint64)
        self._distinct_items(nothing, nothing)

        # Small and large shortlists use different kernels.
        if self._fields:
            small, large = (
                build_item_batch(
                    self._predictor, np.full(size, self._prefix), self._spec.neutral_inputs
                )
                for size in (1, BRIEF + 1)
            )
            self._predictor.predict_with_uncertainty(small, self._fields)
            with self._predictor.without_layers() as cheap:
                cheap.predict_batch(large, fields=self._fields)

    def shortlists(self, search: Search) -> Iterator[Shortlist]:
        request = search.request
        context = search.context
        self._reader.check(context)
        excluded = search.excluded.astype(np.uint64) | self._prefix
        extracted = self._reader.extract(context)

        if request.similar_to:
            items = self._names_to_fids(request.similar_to)
            find_similar, reasons = self._similarity_search(items, search.only)
            excluded = np.append(excluded, items)
            return self._iter_shortlists(
                search, context, extracted, find_similar, reasons, excluded
            )

        if request.guest and not user_history_features(self._spec):
            raise BadRequestError(
                f"this model stores no history that guest could refer to; add a feature of kind history "
                f"with of: {self._item.name} to its job file, or omit guest"
            )
        # The request's own histories are added later, because they may push stored items out.
        stored_context = context._replace(histories={}) if context.histories else context
        batch = self._reader.enrich(stored_context, extracted)
        if request.session or request.guest:
            context = context._replace(session=tuple(request.session), guest=request.guest)

        history = self._user_history(context, batch)
        rules = self._spec.selection
        allows_repeats = request.include_had or (rules is not None and rules.repeats)
        if len(history) and not allows_repeats:
            excluded = np.append(excluded, history)

        batch = add_query_histories(self._spec, batch, context, self._predictor.pull)
        with self._lock:
            # The baseline is the vector of an unknown user, so the difference is the personal part.
            user_vector, baseline = self._factoriser.query_and_baseline(batch)

        def explain_items(shown: U64) -> list[str]:
            return personalized_reasons(
                self.keeper.catalog, shown, user_vector - baseline, history, self._item_names
            )

        find = partial(self._search, user_vector, search.k + len(excluded), search.only)
        return self._iter_shortlists(search, context, extracted, find, explain_items, excluded)

    def _search(
        self, query: F32, k: int, only: I64 | None, count: int, filters: Sequence[AttributeFilter]
    ) -> U64:
        """Return the top `count` items, after recomputing the stale vectors that may belong to the top k.

        The catalog's vectors are stale while it lags behind a new version of the item tower. The search then fetches
        more than `count` items, so that an item whose vector has improved can move up. Otherwise it fetches `count`
        items, and returns them as they are.
        """
        keeper = self.keeper
        weights = np.append(np.float32(1), query)  # the first factor is the item's bias
        most_recomputed = min(
            _RECOMPUTED_LISTS * self._shortlist_size, int(_RECOMPUTED_SHARE * len(keeper.catalog))
        )
        size = max(count, most_recomputed) if keeper.lags_towers else count
        fids = keeper.search(query, size, filters, only)
        if len(fids) <= count:
            return fids

        # `fids` is in descending order of the catalog's stale scores. Rescore it in chunks, from the top.
        places = keeper.catalog.indices_of(fids)
        scores = np.empty(0, np.float32)
        largest_error = 0.0
        for start in range(0, len(fids), count):
            stale = keeper.catalog.items.factors(places[start : start + count]) @ weights
            with self._lock:
                fresh = self._factoriser.item_factors(fids[start : start + count]).factors @ weights
            scores = np.append(scores, fresh)
            largest_error = max(largest_error, np.abs(fresh - stale).max())
            # Later items have stale scores of at most stale[-1]. Stop once k fresh scores are so high that a later
            # item could beat them only with a larger error than any so far.
            if np.count_nonzero(scores > stale[-1] + largest_error) >= k:
                break
        return fids[np.argsort(-scores, kind="stable")[:count]]

    def _user_history(self, context: Context, stored: Batch) -> U64:
        """Return all items that a user has had: in the request, as a guest, or in the histories of `stored`."""
        spec = self._spec
        pull = self._predictor.pull
        batches = [stored]
        items = [self._names_to_fids(context.session)] if context.session else []
        items += [
            query_history_items(spec, f, context) for f in self._histories if isinstance(f, History)
        ]

        if context.guest:
            # Read the guest's stored items by treating the guest as the user.
            user = user_history_features(spec)[0].by
            columns = {**stored.columns, user: FidColumn(guest_user_fids(spec, context.guest))}
            guest = context._replace(session=(), histories={})
            batches.append(add_query_histories(spec, replace(stored, columns=columns), guest, pull))

        items += [batch.columns[f.name].fids for batch in batches for f in self._histories]
        if self._user_items is not None:
            items += [self._user_items.user_items(batch, 0, pull) for batch in batches]
        return np.unique(np.concatenate(items)) if items else np.empty(0, np.uint64)

    def _similarity_search(
        self, examples: U64, only: I64 | None
    ) -> tuple[Finder, Callable[[U64], list[str]]]:
        """Return a search for the items nearest to the given ones, and a function that gives their reasons.

        If none of the given items is known, it finds the best items for an unknown user.
        """
        if not self._factoriser.dim:
            raise BadRequestError(
                "this model has no embeddings by which items could be similar; use the model kind "
                "recommender, fm, deepfm or dcn"
            )

        catalog = self.keeper.catalog
        direction = sum_unit_vectors(item_embeddings(catalog, examples))
        if not direction.any():
            empty_context = build_item_batch(
                self._predictor, examples[:1], self._spec.neutral_inputs
            )
            with self._lock:
                _, baseline = self._factoriser.query_and_baseline(empty_context)
            find_best = partial(self.keeper.search, baseline, only=only)
            return find_best, lambda shown: [POPULAR] * len(shown)

        def find_nearest(count: int, filters: Sequence[AttributeFilter]) -> U64:
            items = self.keeper.searchable_items(only)
            allowed = filter_mask(filters, items.attributes, items.is_there)
            return items.fids[nearest_items(items, direction, count, allowed)]

        def explain_items(shown: U64) -> list[str]:
            return similarity_reasons(catalog, shown, examples, self._item_names)

        return find_nearest, explain_items

    def _iter_shortlists(
        self,
        search: Search,
        context: Context,
        extracted: Batch,
        find: Finder,
        reasons: Callable[[U64], list[str]],
        excluded: U64,
    ) -> Iterator[Shortlist]:
        """Yield shortlists, each without the items that the last one has shown to be ineligible."""
        is_ranked = not search.request.similar_to
        size = max(self._shortlist_size, 2 * search.k) if is_ranked else 2 * search.k
        size = min(size, self._max_items)
        exposure = self._exposure if is_ranked else None
        # Without selection rules, there are no trials of new items.
        new_items = (
            excluded[:0] if exposure is None else self._sample_new_items(exposure, search.seed)
        )

        request = SharedRequest(
            build_batch=partial(self._reader.item_batch, context, extracted),
            with_items=partial(context.with_items, self._item.columns[0]),
            reasons=reasons,
            fields=self._fields,
            among=len(self.keeper.catalog),
        )

        while True:
            kept = search.kept
            filters = search.filters + search.unwanted
            fids = self._top_items(find, filters, size, excluded)
            # The search's results come first. The items of a short slate (`kept`) and the new items follow.
            result_count = len(fids)
            if len(kept) or len(new_items):
                more = self._distinct_items(
                    np.sort(np.append(kept, new_items)), np.append(fids, excluded)
                )
                fids = np.append(fids, more)

            shortlist = EmbeddedShortlist(self._predictor, request, fids)
            if search.filters and len(fids):
                # Recheck the filters, since the catalog may lag behind the replica.
                every = np.ones(len(fids), np.bool_)
                passing = filter_mask(search.filters, shortlist.attributes(), every, fids)
                shortlist.allowed = passing.nonzero()[0]
            shortlist.rank(self._factoriser.shares, search, exposure, is_ranked=is_ranked)
            yield shortlist

            # The caller resumes this generator only if its slate was short. It may have narrowed `shortlist.allowed`,
            # and it has replaced `search.kept` if a slate with caps has grown. Without either, the next search would
            # be the same.
            failed = np.setdiff1d(fids[:result_count], fids[shortlist.allowed])
            can_improve = len(failed) > 0 or search.kept is not kept
            if not can_improve or len(excluded) > _SPARE * self._max_items:
                return
            excluded = np.append(excluded, failed)

    def _sample_new_items(self, exposure: Exposure, seed: U64) -> U64:
        """Return some recently added items, which may get a trial although the search does not find them."""
        pull = self._predictor.pull
        # The second global row holds the counter that numbers new items.
        counter_key = exposure.global_counter_keys[1:]
        count = item_arrival_count(pull({OUTCOMES: counter_key})[OUTCOMES])
        arrivals = exposure.sample_new_items(seed, count, pull)
        return arrivals[arrivals >= 0].astype(np.uint64) | self._prefix

    def _top_items(
        self, find: Finder, filters: Sequence[AttributeFilter], wanted: int, excluded: U64
    ) -> U64:
        """Return the top items of a search that the replica still has."""
        requested = wanted + wanted // _WANTED_PER_SPARE + len(excluded)
        while True:
            # An item that was removed and re-added during the search can appear twice.
            results = find(requested, filters)
            fids = self._distinct_items(results, excluded)
            # A search with fewer results than requested has exhausted the catalog.
            if len(fids) >= wanted or len(results) < requested:
                return fids[:wanted]
            requested *= _SEARCH_GROWTH

    def _distinct_items(self, fids: U64, excluded: U64) -> U64:
        """Return the items in their order, without repeats, excluded items and those that have no name."""
        with self._lock:
            fids, places = self._lookups.unique(np.concatenate([excluded, fids]))
        if len(excluded):
            # unique() keeps the order of first occurrence, so the excluded items come first. `places` has each input's
            # index in the result.
            distinct_excluded_count = places[: len(excluded)].max() + 1
            fids = fids[distinct_excluded_count:]
        return fids[untruncated_name_mask(fids, self._read_rows)]

    def _names_to_fids(self, names: Sequence[str]) -> U64:
        return text_identities(names, self._spec.missing).view(np.uint64) | self._prefix

    def _item_names(self, fids: U64) -> list[str]:
        return decode_names(fids, self._read_rows)[0]
