"""Top-k recommendation: retrieve a shortlist from the catalog, recheck it, and rank it with the full model."""

from __future__ import annotations

import logging
import threading
import weakref
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.model.assemble import select
from trilith.model.fids import slot_prefix
from trilith.ps.state.names import decoded_names
from trilith.serving.errors import BadRequestError, FeatureValueError, NotReadyError
from trilith.serving.recommend.catalog import ItemCatalog
from trilith.serving.recommend.factors import Factoriser, attribute_names, attributes_in
from trilith.serving.recommend.filters import filters_of, passes, values_of
from trilith.serving.recommend.keeper import CatalogKeeper, read_rows
from trilith.serving.recommend.messages import TopItems

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.arrays import F32, I64, U64
    from trilith.base.clock import Clock
    from trilith.model.batch import Batch
    from trilith.serving import predict_pb2 as pb
    from trilith.serving.config import RecommendSettings
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.predict.query import Query
    from trilith.serving.recommend.filters import AttributeFilter

logger = logging.getLogger(__name__)

DEFAULT_K = 10
# See RecommendSettings.shortlist.
_LISTED, _LISTED_COUNTED = 500, 2_000
# The pause between maintenance rounds, and each phase's time budget. Sweeping takes a tenth of a core.
_PAUSE_S, _CATCH_UP_S, _REGROUP_S, _SWEEP_S = 0.05, 0.25, 0.1, 0.005
_AFTER_FAILURE_S = 5.0
# The oversampling factor of an approximate search with filters.
_SPARE = 8


class Recommender:
    """A thread-safe top-k recommender. A background thread maintains its catalog until it is closed or freed."""

    def __init__(
        self, predictor: Predictor, settings: RecommendSettings, clock: Clock, most: int
    ) -> None:
        """Create a recommender that scores at most `most` candidates at once."""
        self._predictor, self._clock, self._most = predictor, clock, most
        self._spec = spec = predictor.spec
        self._listed = settings.shortlist or (
            _LISTED if spec.statistics is None else _LISTED_COUNTED
        )
        self._factoriser = Factoriser(predictor)
        self.keeper = CatalogKeeper(predictor, settings.exact_up_to)
        [self._item] = (one for one in spec.with_fids if one.name == spec.recommended)
        own = (one for one in spec.features if self._item.name in (one.name, one.attribute_of))
        self._of_items = {column for one in own for column in one.columns}
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._loaded, self._closed = threading.Event(), threading.Event()
        weakref.finalize(self, self._closed.set)

    def start(self) -> None:
        """Start the catalog thread. Idempotent."""
        with self._lock:
            if self._thread is None:
                given = self.keeper, self._clock, self._loaded, self._closed
                self._thread = threading.Thread(
                    target=_keep, args=given, name="catalog", daemon=True
                )
                self._thread.start()

    def close(self) -> None:
        self._closed.set()
        if self._thread is not None:
            self._thread.join(_AFTER_FAILURE_S)

    def wait_loaded(self, timeout_s: float) -> None:
        """Wait until the catalog has loaded all items. Raises NotReadyError on timeout."""
        if self._predictor.replica.ready:
            self.start()
        if not self._loaded.wait(timeout_s):
            raise NotReadyError(
                f"this server is still loading its items ({len(self.keeper.catalog):,} so far); try "
                "again shortly"
            )

    def warm_up_model(self) -> None:
        """Call each kernel once, so that no request waits for compilation."""
        other, fids = (
            ItemCatalog(self._factoriser.dim, attribute_names(self._spec)),
            self._fids(["0"]),
        )
        with self._lock:
            other.put(fids, self._factoriser.of_items(fids))
        items = other.items
        items.best(np.zeros(self._factoriser.dim, np.float32), 1, items.is_there)
        other.warm_up_model_changes()

    def recommend(self, request: pb.RecommendRequest, context: Query) -> TopItems:
        """Return the top-k items for a request, whose parsed context is `context`. Raises like predict()."""
        k = request.k or min(DEFAULT_K, self._most)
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
        filters, batch = filters_of(request.where, self._spec), self._predictor.batch_of(context)
        had = (
            []
            if request.include_had
            else [
                batch.columns[one.name].fids
                for one in self._spec.with_fids
                if one.target == self._item.name
            ]
        )
        excluded = np.concatenate([self._fids(request.exclude), *had])
        with self._lock:
            user_vector = self._factoriser.user_vector(batch)
        wanted = min(max(self._listed, 2 * k), self._most)
        while True:
            fids, names = self._shortlist(user_vector, wanted, filters, excluded)
            if not names:
                return self._best([], context, batch, np.empty(0, np.int64), k)
            query = self._query(context, names)
            listed = self._predictor.batch_of(query)
            # Recheck the filters, since the catalog may lag behind the replica.
            there = passes(
                filters,
                attributes_in(self._predictor, listed) if filters else {},
                np.ones(len(names), np.bool_),
            )
            if there.sum() >= k or there.all() or len(excluded) > _SPARE * self._most:
                return self._best(names, query, listed, np.flatnonzero(there), k)
            excluded = np.append(excluded, fids[~there])

    def _shortlist(
        self, user_vector: F32, wanted: int, filters: Sequence[AttributeFilter], excluded: U64
    ) -> tuple[U64, list[str]]:
        """Return the IDs and names of the top items by dot product that the replica still has."""
        requested = wanted + wanted // 8 + len(excluded)
        while True:
            found = self._search(user_vector, requested, filters)
            # An item that was removed and re-added during the search can appear twice.
            fids = found[np.sort(np.unique(found, return_index=True)[1])]
            fids = fids[~np.isin(fids, excluded)]
            names, whole = decoded_names(fids, partial(read_rows, self._predictor.weights))
            there = np.flatnonzero(whole)[:wanted]
            if len(there) == wanted or len(found) < requested:
                return fids[there], [names[at] for at in there.tolist()]
            requested *= 4

    def _search(self, user_vector: F32, k: int, filters: Sequence[AttributeFilter]) -> U64:
        """Return the feature IDs of the top k items that pass the filters, or all if there are fewer."""
        groups = self.keeper.groups
        if groups is not None:
            places = groups.best(user_vector, k * (_SPARE if filters else 2))
            items = self.keeper.catalog.items
            attributes = {name: values[places] for name, values in items.attributes.items()}
            places = places[passes(filters, attributes, items.is_there[places])]
            if len(places) >= k:
                return items.fids[places[:k]]
        items = self.keeper.catalog.items
        return items.fids[
            items.best(user_vector, k, passes(filters, items.attributes, items.is_there))
        ]

    def _fids(self, names: Sequence[str]) -> U64:
        found = values_of(self._item, names, self._spec).astype(np.uint64)
        return found | slot_prefix(self._item.name, self._item.slot)

    def _query(self, context: Query, names: list[str]) -> Query:
        [column] = self._item.columns
        candidates = pa.RecordBatch.from_pydict({column: pa.array(names, pa.string())})
        return replace(
            context, candidates=candidates, context=context.context.drop_columns([column])
        )

    def _best(self, names: list[str], query: Query, batch: Batch, allowed: I64, k: int) -> TopItems:
        found = self._predictor.predict_batch(batch)
        best = allowed[np.argsort(-found.probabilities[allowed], kind="stable")[:k]]
        if self._predictor.depends_on_slate and 0 < len(best) < batch.size:
            # The user is shown the best items, not the shortlist, so they are scored again as a slate of their own.
            names = [names[at] for at in best.tolist()]
            query = replace(query, candidates=query.candidates.take(best))
            return self._best(
                names, query, self._predictor.batch_of(query), np.arange(len(best)), k
            )
        heads = {name: scores[best] for name, scores in found.heads.items()}
        found = replace(found, probabilities=found.probabilities[best], heads=heads)
        return TopItems(
            [names[at] for at in best.tolist()],
            replace(query, candidates=query.candidates.take(best)),
            self._predictor.with_known(found, select(batch, best)),
            len(self.keeper.catalog),
            ["predicted"] * len(best),
        )


def _keep(
    keeper: CatalogKeeper, clock: Clock, loaded: threading.Event, closed: threading.Event
) -> None:
    def repeat(step: Callable[[], bool], longest_s: float) -> bool:
        """Call `step` until it returns False or `longest_s` passes. Return whether work remains."""
        until_s = clock.monotonic_s() + longest_s
        while not closed.is_set() and step():
            if clock.monotonic_s() > until_s:
                return True
        return False

    pause_s = 0.0
    while not closed.wait(pause_s):
        try:
            keeper.look()
            is_behind = repeat(keeper.catch_up, _CATCH_UP_S)
            if keeper.has_all:
                loaded.set()
                repeat(keeper.regroup, _REGROUP_S)
                repeat(keeper.sweep, _SWEEP_S)
            pause_s = 0.0 if is_behind else _PAUSE_S
        except Exception:
            logger.exception("cannot update the item catalog; reloading it")
            keeper.forget()
            pause_s = _AFTER_FAILURE_S
