"""Top-k recommendation: retrieve a shortlist from the catalog, recheck it, and rank it with the full model."""

from __future__ import annotations

import threading
import uuid
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.model.assemble import select
from trilith.model.batch import FidColumn
from trilith.model.features.history import History
from trilith.model.fids import slot_prefix
from trilith.model.platt import log_odds
from trilith.model.retrieval_logs import HadItems
from trilith.ps.state.names import decoded_names
from trilith.serving.errors import BadRequestError, FeatureValueError
from trilith.serving.exploration.messages import explore_of
from trilith.serving.exploration.policies import BEST_FIRST, SlateRequest
from trilith.serving.predict.given_histories import (
    given_items,
    guest_fids,
    user_histories,
    with_given_histories,
)
from trilith.serving.predict.predictor import choose_slate
from trilith.serving.recommend.factors import Factoriser, attributes_in
from trilith.serving.recommend.filters import availability, filters_of, passes, values_of
from trilith.serving.recommend.keeper import CatalogKeeper, read_rows, warm_up_catalog
from trilith.serving.recommend.keeper_thread import KeeperThread
from trilith.serving.recommend.messages import TopItems
from trilith.serving.recommend.similarity import (
    POPULAR,
    direction_of,
    embeddings_of,
    nearest,
    personal_reasons,
    similarity_reasons,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.arrays import I64, U64
    from trilith.base.clock import Clock
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureSpec
    from trilith.serving import predict_pb2 as pb
    from trilith.serving.config import RecommendSettings
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.predict.query import Query
    from trilith.serving.prediction import Prediction
    from trilith.serving.recommend.filters import AttributeFilter

DEFAULT_K = 10
# See RecommendSettings.shortlist.
_LISTED, _LISTED_COUNTED = 500, 2_000
# A request stops rechecking its filters once it has excluded this many times serve.max_candidates items.
_SPARE = 8


def shortlist_size(settings: RecommendSettings, spec: FeatureSpec) -> int:
    """Return the number of items that the full model ranks for a request."""
    return settings.shortlist or (_LISTED if spec.statistics is None else _LISTED_COUNTED)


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
        """Create a recommender that scores at most `most` candidates at once."""
        self._predictor, self._clock, self._most = predictor, clock, most
        self._random_share = random_share
        self._spec = spec = predictor.spec
        self._listed = shortlist_size(settings, spec)
        self._factoriser = Factoriser(predictor)
        self.keeper = CatalogKeeper(predictor, settings.exact_up_to)
        [self._item] = (one for one in spec.with_fids if one.name == spec.recommended)
        own = (one for one in spec.features if self._item.name in (one.name, one.attribute_of))
        self._of_items = {column for one in own for column in one.columns}
        self._lock = threading.Lock()
        self._available, self._had = availability(settings, spec), HadItems.of(spec)
        self._thread = KeeperThread(self.keeper, clock)

    def start(self) -> None:
        """Start the catalog thread. Idempotent."""
        self._thread.start()

    def close(self) -> None:
        self._thread.close()

    def wait_loaded(self, timeout_s: float) -> None:
        """Wait until the catalog has loaded all items. Raises NotReadyError on timeout."""
        self._thread.wait_loaded(timeout_s)

    def warm_up_model(self) -> None:
        """Call each kernel once, so that no request waits for compilation."""
        with self._lock:
            warm_up_catalog(self._factoriser, self._spec)

    def recommend(self, request: pb.RecommendRequest, context: Query) -> TopItems:
        """Return the top-k items for a request, whose parsed context is `context`. Raises like predict()."""
        k = request.k or request.explore.places or min(DEFAULT_K, self._most)
        if k > self._most:
            raise BadRequestError(
                f"k is {k}, but this server's limit is {self._most} (serve.max_candidates)"
            )
        if len(request.exclude) > self._most:
            raise BadRequestError(
                f"the request excludes {len(request.exclude)} items, but this server's limit is "
                f"{self._most} (serve.max_candidates)"
            )
        for column in self._of_items.intersection(request.context):
            raise FeatureValueError(
                column,
                "this feature describes the item to recommend; remove it from the request's context",
            )
        filters, excluded = filters_of(request.where, self._spec), self._fids(request.exclude)
        filters += self._available
        if request.similar_to:
            return self._similar(self._fids(request.similar_to), context, k, filters, excluded)
        if request.guest and not user_histories(self._spec):
            raise BadRequestError(
                f"this model stores no history that guest could refer to; add a feature of kind history "
                f"with of: {self._item.name} to its job file, or omit guest"
            )
        context = replace(context, session=tuple(request.session), guest=request.guest)
        batch = self._predictor.batch_of(context)
        history = self._history(context, batch)
        if not request.include_had:
            excluded = np.append(excluded, history)
        with self._lock:
            user_vector = self._factoriser.user_vector(batch)
        search = partial(self.keeper.search, user_vector, filters=filters)
        slate = self._slate_request(request, k)
        best = self._top(search, context, k, filters, excluded, slate, is_ranked=True)
        shown = self._fids(best.items)
        reasons = personal_reasons(self.keeper.catalog, shown, user_vector, history, self._names)
        return best._replace(reasons=reasons)

    def _slate_request(self, request: pb.RecommendRequest, k: int) -> SlateRequest | None:
        """Return the settings for choosing from the shortlist, or None if the best k are always returned."""
        named = request.explore if request.HasField("explore") else None
        explores = self._predictor.has_own_uncertainty
        if named is None and not explores and self._random_share is None:
            return None
        explore = explore_of(named, k, self._predictor.default_policy if explores else BEST_FIRST)
        return SlateRequest(explore, request.request_id or uuid.uuid4().hex, self._random_share)

    def _history(self, context: Query, batch: Batch) -> U64:
        """Return all items that a query's user has had, including those that did not fit into its `batch`."""
        spec, found = self._spec, [self._fids(context.session)]
        own = [one for one in spec.with_fids if one.target == self._item.name]
        found += [given_items(spec, one, context) for one in own if isinstance(one, History)]
        batches = [batch]
        if context.session or context.guest or context.histories:
            stored = replace(context, session=(), guest="", histories={})
            batches.append(self._predictor.batch_of(stored))
        if context.guest:
            user = user_histories(spec)[0].by
            columns = {**batch.columns, user: FidColumn(guest_fids(spec, context.guest))}
            alone = replace(batch, columns=columns)
            guest = replace(stored, guest=context.guest)
            batches.append(with_given_histories(spec, alone, guest, self._predictor.pull))
        found += [each.columns[one.name].fids for each in batches for one in own]
        if self._had is not None:
            found += [self._had.of_user(each, 0, self._predictor.pull) for each in batches]
        return np.unique(np.concatenate(found))

    def _similar(
        self, given: U64, context: Query, k: int, filters: Sequence[AttributeFilter], excluded: U64
    ) -> TopItems:
        """Return the items nearest to the given ones, or the best for an unknown user if none of them is known."""
        if not self._factoriser.dim:
            raise BadRequestError(
                "this model has no embeddings by which items could be similar; use the model kind "
                "recommender, fm, deepfm or dcn"
            )
        catalog = self.keeper.catalog
        direction = direction_of(embeddings_of(catalog, given))

        def search(count: int) -> U64:
            if not direction.any():
                return self.keeper.search(direction, count, filters)
            items = catalog.items
            allowed = passes(filters, items.attributes, items.is_there)
            return items.fids[nearest(items, direction, count, allowed)]

        best = self._top(search, context, k, filters, np.append(excluded, given), is_ranked=False)
        if not direction.any():
            return best._replace(reasons=[POPULAR] * len(best.items))
        shown = self._fids(best.items)
        return best._replace(reasons=similarity_reasons(catalog, shown, given, self._names))

    def _top(
        self,
        search: Callable[[int], U64],
        context: Query,
        k: int,
        filters: Sequence[AttributeFilter],
        excluded: U64,
        slate: SlateRequest | None = None,
        *,
        is_ranked: bool,
    ) -> TopItems:
        """Return the top k items of a search, without reasons. is_ranked: Whether the model orders them."""
        wanted = min(max(self._listed * is_ranked, 2 * k), self._most)
        while True:
            fids, names = self._shortlist(search, wanted, excluded)
            if not names:
                batch = self._predictor.batch_of(context)
                return self._best([], context, batch, np.empty(0, np.int64), k, is_ranked=False)
            query = self._query(context, names)
            listed = self._predictor.batch_of(query)
            # Recheck the filters, since the catalog may lag behind the replica.
            there = passes(
                filters,
                attributes_in(self._predictor, listed) if filters else {},
                np.ones(len(names), np.bool_),
            )
            if there.sum() >= k or there.all() or len(excluded) > _SPARE * self._most:
                if slate is not None and there.any():
                    return self._chosen(names, query, listed, np.flatnonzero(there), slate)
                return self._best(
                    names, query, listed, np.flatnonzero(there), k, is_ranked=is_ranked
                )
            excluded = np.append(excluded, fids[~there])

    def _shortlist(
        self, search: Callable[[int], U64], wanted: int, excluded: U64
    ) -> tuple[U64, list[str]]:
        """Return the IDs and names of the top items of a search that the replica still has."""
        requested = wanted + wanted // 8 + len(excluded)
        while True:
            found = search(requested)
            # An item that was removed and re-added during the search can appear twice.
            fids = found[np.sort(np.unique(found, return_index=True)[1])]
            fids = fids[~np.isin(fids, excluded)]
            names, whole = decoded_names(fids, partial(read_rows, self._predictor.weights))
            there = np.flatnonzero(whole)[:wanted]
            if len(there) == wanted or len(found) < requested:
                return fids[there], [names[at] for at in there.tolist()]
            requested *= 4

    def _fids(self, names: Sequence[str]) -> U64:
        found = values_of(self._item, names, self._spec).astype(np.uint64)
        return found | slot_prefix(self._item.name, self._item.slot)

    def _names(self, fids: U64) -> list[str]:
        return decoded_names(fids, partial(read_rows, self._predictor.weights))[0]

    def _query(self, context: Query, names: list[str]) -> Query:
        [column] = self._item.columns
        candidates = pa.RecordBatch.from_pydict({column: pa.array(names, pa.string())})
        return replace(
            context, candidates=candidates, context=context.context.drop_columns([column])
        )

    def _chosen(
        self, names: list[str], query: Query, batch: Batch, allowed: I64, wanted: SlateRequest
    ) -> TopItems:
        """Return the items that a policy chooses. They keep the predictions by which they were chosen."""
        found, logits, spread = self._predictor.estimate(batch)
        if self._factoriser.shares is not None:
            found = self._with_popularity(found, batch)
            logits = log_odds(found.probabilities)
        is_binary = not (found.heads or found.of_numbers)
        scores = logits if is_binary else found.probabilities
        own = None if spread is None else spread.own[allowed]
        slate = choose_slate(wanted, scores[allowed], own, are_logits=is_binary)
        best = allowed[slate.candidates]
        found = replace(
            found,
            request_id=wanted.request_id,
            slate=replace(slate, candidates=np.arange(len(best))),
            deviations=None if spread is None else spread.deviations[best].astype(np.float32),
        )
        return self._selected(names, query, batch, found, best)

    def _with_popularity(self, found: Prediction, batch: Batch) -> Prediction:
        """Add back the popularity that training on drawn negatives has removed."""
        if (shares := self._factoriser.shares) is None:
            return found
        offsets = shares.offsets(batch.columns[self._item.name].fids, self._predictor.pull)
        odds = np.exp(log_odds(found.probabilities) + offsets)
        return replace(found, probabilities=odds / (1 + odds))

    def _best(
        self, names: list[str], query: Query, batch: Batch, allowed: I64, k: int, *, is_ranked: bool
    ) -> TopItems:
        found = self._with_popularity(self._predictor.predict_batch(batch), batch)
        if is_ranked:
            allowed = allowed[np.argsort(-found.probabilities[allowed], kind="stable")]
        best = allowed[:k]
        if self._predictor.depends_on_slate and 0 < len(best) < batch.size:
            # The user is shown the best items, not the shortlist, so they are scored again as a slate of their own.
            names = [names[at] for at in best.tolist()]
            query = replace(query, candidates=query.candidates.take(best))
            return self._best(
                names,
                query,
                self._predictor.batch_of(query),
                np.arange(len(best)),
                k,
                is_ranked=is_ranked,
            )
        return self._selected(names, query, batch, found, best)

    def _selected(
        self, names: list[str], query: Query, batch: Batch, found: Prediction, best: I64
    ) -> TopItems:
        heads = {name: scores[best] for name, scores in found.heads.items()}
        found = replace(found, probabilities=found.probabilities[best], heads=heads)
        return TopItems(
            [names[at] for at in best.tolist()],
            replace(query, candidates=query.candidates.take(best)),
            self._predictor.with_known(found, select(batch, best)),
            len(self.keeper.catalog),
            [],
        )
