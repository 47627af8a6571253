"""The one path of a Recommend request, for every kind of model: sources, filters, ranker and selection.

The retriever yields ranked shortlists, always at least one, until the selection finds k items in one of them. The
response comes from the last shortlist. *Caps* limit the items per attribute value, and *trials* give the last
positions of a slate to new items (recommend.serving.selection).
"""

from __future__ import annotations

import math
import secrets
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.model.features.entries import fids_to_values
from trilith.model.logged_columns import CATALOG, SOURCE, WAIT
from trilith.recommend.model.core import RecommenderCore
from trilith.recommend.serving.embedded import EmbeddingRetriever
from trilith.recommend.serving.filters import filter_values, parse_filters
from trilith.recommend.serving.keeper_thread import KeeperThread
from trilith.recommend.serving.pages import decode_page_token, encode_page_token
from trilith.recommend.serving.selection import NO_CAPS, AttributeCaps, parse_caps, select_items
from trilith.recommend.serving.served_items import ServedItems
from trilith.recommend.serving.shortlist import DEFAULT_K, Search
from trilith.recommend.serving.sourced import SourcedRetriever
from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import BadRequestError
from trilith.serving.exploration.policies import SlateRequest
from trilith.serving.recommend_messages import TopItems

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.recommend.serving.selection import SelectedItems
    from trilith.recommend.serving.shortlist import Retriever, Shortlist
    from trilith.serving.config import RecommendSettings
    from trilith.serving.predict.context import Context
    from trilith.serving.predict.predictor import Predictor

# The longest wait of a request for a catalog that is loaded on demand.
_LOADING_S = 2.0
# The seed with which the request ID is hashed for a Search. Policies hash it with smaller seeds, so their draws are
# independent of the search's.
_SEED = 4


class Recommender:
    """A thread-safe top-k recommender. A background thread maintains its catalog until it is closed or freed."""

    def __init__(
        self,
        predictor: Predictor,
        settings: RecommendSettings,
        clock: Clock,
        most: int,
        random_share: float | None = None,
    ) -> None:
        """Create a recommender. `most` limits k, the lists of a request, and the candidates of a shortlist."""
        self._spec = spec = predictor.spec
        self._max_items = most
        self._random_share = random_share
        self._withdrawals = predictor.withdrawals
        self.items = ServedItems(predictor, settings)
        [self._item] = (
            feature for feature in spec.fid_features if feature.name == spec.recommended
        )

        model = predictor.make_model()
        self.retriever: Retriever = (
            SourcedRetriever(predictor, model, settings, clock)
            if isinstance(model, RecommenderCore)
            else EmbeddingRetriever(predictor, settings, most)
        )
        self.keeper = self.retriever.keeper
        self._thread = KeeperThread(self.keeper, clock)
        self.retriever.before_scan = partial(self._thread.wait_loaded, _LOADING_S)

    @property
    def calls(self) -> tuple[str, ...]:
        return self.retriever.calls

    @property
    def logs_features(self) -> bool:
        return self.retriever.logs_features

    def add_availability_rule(self, settings: RecommendSettings) -> None:
        self.items.add_availability_rule(settings)

    def start(self) -> None:
        """Start the catalog thread, if every request needs the catalog. Idempotent."""
        if self.retriever.needs_catalog:
            self._thread.start()

    def close(self) -> None:
        self._thread.close()

    @property
    def is_loaded(self) -> bool:
        """Whether the catalog has loaded, so that no request will wait for it."""
        return self._thread.loaded.is_set()

    def wait_loaded(self, timeout_s: float) -> None:
        """Wait for the catalog, if every request needs it. Raises NotReadyError on timeout."""
        if self.retriever.needs_catalog:
            self._thread.wait_loaded(timeout_s)

    def wait_current(self, timeout_s: float) -> bool:
        return self._thread.wait_current(timeout_s)

    def warm_up_model(self) -> None:
        """Call each kernel once, so that no request waits for compilation."""
        self.retriever.warm_up()
        AttributeCaps({"": 1}, {"": np.zeros(1)}).within_caps(np.zeros(1, np.int64))

    def recommend(self, request: pb.RecommendRequest, context: Context) -> TopItems:
        """Return the top-k items for a request, whose parsed context is `context`. Raises like predict()."""
        earlier_pages = decode_page_token(request.page, self._max_items)
        search = self._build_search(request, context)
        # `limits` has the cap of each attribute. `caps` below applies them to the items of one shortlist.
        search.caps = limits = parse_caps(request.max_per, self._spec)
        if len(earlier_pages):
            search.excluded = np.concatenate([search.excluded, earlier_pages])

        trial_share = 0.0 if self._spec.selection is None else self._spec.selection.trial_share
        for shortlist in self.retriever.shortlists(search):
            self._remove_ineligible(shortlist, search)
            shortlist.rescore(search)

            caps = NO_CAPS
            if limits and len(shortlist.fids):
                caps = AttributeCaps(limits, shortlist.attributes())
            selected = select_items(shortlist, search, caps, trial_share)
            # A failed confirmation removes items from `shortlist.allowed`, so this loop ends.
            while not shortlist.confirm_selection(selected.best):
                selected = select_items(shortlist, search, caps, trial_share)

            if len(selected.best) == search.k:
                break
            if limits and len(selected.best) > len(search.kept):
                # The next shortlist keeps these items, and avoids the attribute values that have reached their cap.
                search.kept = shortlist.fids[selected.best]
                search.unwanted = caps.filters_for_full_caps(selected.best)

        shown = np.concatenate([earlier_pages, fids_to_values(shortlist.fids[selected.best])])
        next_page = encode_page_token(shown) if len(selected.best) else ""
        return _build_top_items(shortlist, selected, search, next_page)

    def get_items(self, request: pb.GetItemsRequest) -> pb.GetItemsResponse:
        """Describe the requested items, or list a page of all items. Raises BadRequestError or NotReadyError."""
        if len(request.items) > self._max_items:
            raise BadRequestError(
                f"the request has {len(request.items)} items, but this server's limit is "
                f"{self._max_items} (serve.max_candidates)"
            )
        if request.items:
            return pb.GetItemsResponse(items=self.items.describe(request.items))
        self.retriever.before_scan()  # waits until the catalog has loaded
        return self.items.list_page(self.keeper.searchable_items(), request.page)

    def _remove_ineligible(self, shortlist: Shortlist, search: Search) -> None:
        """Disallow the candidates that are withdrawn, or that a filter on the item leaves out."""
        withdrawals = self._withdrawals.current
        if len(withdrawals.items):
            is_withdrawn = withdrawals.contains(fids_to_values(shortlist.fids[shortlist.allowed]))
            shortlist.allowed = shortlist.allowed[~is_withdrawn]
        if search.only is not None:
            is_wanted = np.isin(fids_to_values(shortlist.fids[shortlist.allowed]), search.only)
            shortlist.allowed = shortlist.allowed[is_wanted]

    def _build_search(self, request: pb.RecommendRequest, context: Context) -> Search:
        k = request.k or request.explore.places or min(DEFAULT_K, self._max_items)
        filters = parse_filters(request.where, self._spec) + self.items.availability_filters
        on_item = [condition for condition in filters if condition.feature == self._item.name]
        filters = [condition for condition in filters if condition.feature != self._item.name]
        listed_count = sum(len(condition.any_of) + len(condition.none_of) for condition in on_item)

        sizes = {
            "k": k,
            "the length of exclude": len(request.exclude),
            "the number of items in where": listed_count,
        }
        for name, size in sizes.items():
            if size > self._max_items:
                raise BadRequestError(
                    f"{name} is {size}, but this server's limit is {self._max_items} (serve.max_candidates)"
                )

        # Filters on the item itself become lists of excluded and allowed items.
        excluded = filter_values(self._item, request.exclude, self._spec).astype(np.int64)
        only = None
        for condition in on_item:
            excluded = np.append(excluded, condition.none_of.astype(np.int64))
            if len(condition.any_of):
                wanted = condition.any_of.astype(np.int64)
                only = wanted if only is None else np.intersect1d(only, wanted)

        slate = self._slate_request(request, k)
        seed = xxh3_64_intdigest(b"" if slate is None else slate.request_id.encode(), _SEED)
        return Search(
            request, context, k, filters, excluded, slate, np.array([seed], np.uint64), only
        )

    def _slate_request(self, request: pb.RecommendRequest, k: int) -> SlateRequest | None:
        """Return the settings for choosing from the shortlist, or None if the best k are always returned."""
        explore = self.retriever.exploration(request, k, self._random_share)
        if explore is None:
            return None
        return SlateRequest(
            explore, request.request_id or secrets.token_hex(16), self._random_share
        )


def _build_top_items(
    shortlist: Shortlist, selected: SelectedItems, search: Search, next_page: str
) -> TopItems:
    """Return the selected items, with their propensities and the further columns of their impressions."""
    best, slate, trial_count = selected
    top = shortlist.build_response(best)
    prediction = top.prediction
    reasons = top.reasons
    logged = top.logged
    if search.slate is not None:
        prediction = replace(prediction, request_id=search.slate.request_id, slate=slate)

    if slate is not None and shortlist.outcomes is not None:
        outcomes = shortlist.outcomes.take(best)
        ranked_count = len(best) - trial_count  # the items on trial come last
        now_s = search.context.event_ts_us / 1e6
        # An item that is shown for the first time logs how long it has waited for that. Others log NaN, as does an
        # item whose arrival is unknown, which a negative time stands for.
        waits_s = [
            math.nan if views or first_seen_s < 0 else max(now_s - first_seen_s, 0.0)
            for views, first_seen_s in zip(
                outcomes.views.tolist(), outcomes.first_seen_s.tolist(), strict=True
            )
        ]
        reasons = reasons[:ranked_count] + ["new"] * trial_count
        ranked_sources = logged.get(SOURCE, ["model"] * ranked_count)[:ranked_count]
        logged = {
            **logged,
            SOURCE: ranked_sources + ["trial"] * trial_count,
            WAIT: waits_s,
            CATALOG: [top.among] * len(best),
        }
    return TopItems(top.items, top.query, prediction, top.among, reasons, next_page, logged)
