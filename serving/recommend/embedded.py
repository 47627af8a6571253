"""The candidates of a model with embeddings: a search of the catalog, rechecked and ranked by the full model."""

from __future__ import annotations

import threading
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.jit.decorators import BRIEF
from trilith.model.batch import FidColumn
from trilith.model.features.history import History
from trilith.model.features.lookup import LookupBuilder
from trilith.model.fids import slot_prefix, text_identities
from trilith.model.loss import LOGISTIC
from trilith.model.recommender.exposure import OUTCOMES, Exposure, Outcomes, item_arrival_count
from trilith.model.recommender.retrieval_logs import UserItemLog
from trilith.ps.state.names import decode_names, untruncated_name_mask
from trilith.serving.errors import BadRequestError
from trilith.serving.exploration.policies import BEST_FIRST
from trilith.serving.predict.given_histories import (
    add_query_histories,
    guest_user_fids,
    query_history_items,
    user_history_features,
)
from trilith.serving.prediction import Prediction, ServedFeatures
from trilith.serving.recommend.context_features import ContextReader
from trilith.serving.recommend.factors import build_item_batch, extract_item_attributes
from trilith.serving.recommend.filters import filter_mask
from trilith.serving.recommend.keeper import CatalogKeeper, read_rows, warm_up_catalog
from trilith.serving.recommend.messages import TopItems
from trilith.serving.recommend.shortlist import Retriever, Shortlist
from trilith.serving.recommend.similarity import (
    POPULAR,
    item_embeddings,
    nearest_items,
    personalized_reasons,
    similarity_reasons,
    sum_unit_vectors,
)
from trilith.serving.recommend.towers import build_factoriser

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from trilith.base.arrays import F32, F64, I64, U64
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureSpec
    from trilith.model.recommender.retrieval_logs import SamplingShares
    from trilith.serving.config import RecommendSettings
    from trilith.serving.exploration.policies import Policy
    from trilith.serving.exploration.uncertainty import Uncertainty
    from trilith.serving.predict.context import Context
    from trilith.serving.predict.predictor import FieldOrder, Predictor
    from trilith.serving.recommend.filters import AttributeFilter
    from trilith.serving.recommend.shortlist import Search

    # Returns up to some number of the best items that pass some filters.
    Finder = Callable[[int, Sequence[AttributeFilter]], U64]

# See RecommendSettings.shortlist.
_LISTED, _LISTED_COUNTED = 500, 2_000
# A request stops rechecking its filters once it has excluded this many times serve.max_candidates items.
_SPARE = 8
# A request recomputes the stale vectors of at most this many shortlists, and of at most this share of the catalog.
_RECOMPUTED_LISTS, _RECOMPUTED_SHARE = 16, 0.01


def shortlist_size(settings: RecommendSettings, spec: FeatureSpec) -> int:
    """Return the number of items that the full model ranks for a request."""
    return settings.shortlist or (_LISTED if spec.statistics is None else _LISTED_COUNTED)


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
        self._histories = [f for f in spec.fid_features if f.target == self._item.name]
        self._fields = predictor.order_fields(self._reader.shared_features)
        self._read_rows = partial(read_rows, predictor.weights)
        self._lookups = LookupBuilder({})
        self._lock = threading.Lock()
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
        given = self._reader.extract(context)
        if request.similar_to:
            items = self._names_to_fids(request.similar_to)
            finders = self._similarity_search(items, search.only)
            return self._iter_shortlists(
                search, context, given, *finders, np.append(excluded, items)
            )
        if request.guest and not user_history_features(self._spec):
            raise BadRequestError(
                f"this model stores no history that guest could refer to; add a feature of kind history "
                f"with of: {self._item.name} to its job file, or omit guest"
            )
        batch = self._reader.enrich(
            context._replace(histories={}) if context.histories else context, given
        )
        if request.session or request.guest:
            context = context._replace(session=tuple(request.session), guest=request.guest)
        history, rules = self._user_history(context, batch), self._spec.selection
        if len(history) and not (request.include_had or (rules and rules.repeats)):
            excluded = np.append(excluded, history)
        batch = add_query_histories(self._spec, batch, context, self._predictor.pull)
        with self._lock:
            user_vector, baseline = self._factoriser.query_and_baseline(batch)

        def explain_items(shown: U64) -> list[str]:
            return personalized_reasons(
                self.keeper.catalog, shown, user_vector - baseline, history, self._item_names
            )

        find = partial(self._search, user_vector, search.k + len(excluded), search.only)
        return self._iter_shortlists(search, context, given, find, explain_items, excluded)

    def _search(
        self, query: F32, k: int, only: I64 | None, count: int, filters: Sequence[AttributeFilter]
    ) -> U64:
        """Return the top `count` items, after recomputing the stale vectors that may belong to the top k."""
        keeper = self.keeper
        weights = np.append(np.float32(1), query)
        most = min(
            _RECOMPUTED_LISTS * self._shortlist_size, int(_RECOMPUTED_SHARE * len(keeper.catalog))
        )
        fids = keeper.search(query, max(count, most * keeper.lags_towers), filters, only)
        if len(fids) <= count:
            return fids
        places = keeper.catalog.indices_of(fids)
        scores = np.empty(0, np.float32)
        error = 0.0
        for at in range(0, len(fids), count):
            stale = keeper.catalog.items.factors(places[at : at + count]) @ weights
            with self._lock:
                fresh = self._factoriser.item_factors(fids[at : at + count]).factors @ weights
            scores = np.append(scores, fresh)
            error = max(error, np.abs(fresh - stale).max())
            # A later item would need a larger error than any so far.
            if np.count_nonzero(scores > stale[-1] + error) >= k:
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
            user = user_history_features(spec)[0].by
            columns = {**stored.columns, user: FidColumn(guest_user_fids(spec, context.guest))}
            guest = context._replace(session=(), histories={})
            batches.append(add_query_histories(spec, replace(stored, columns=columns), guest, pull))
        items += [batch.columns[f.name].fids for batch in batches for f in self._histories]
        if self._user_items is not None:
            items += [self._user_items.user_items(batch, 0, pull) for batch in batches]
        return np.unique(np.concatenate(items)) if items else np.empty(0, np.uint64)

    def _similarity_search(
        self, given: U64, only: I64 | None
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
        direction = sum_unit_vectors(item_embeddings(catalog, given))
        if not direction.any():
            nobody = build_item_batch(self._predictor, given[:1], self._spec.neutral_inputs)
            with self._lock:
                _, baseline = self._factoriser.query_and_baseline(nobody)
            find_best = partial(self.keeper.search, baseline, only=only)
            return find_best, lambda shown: [POPULAR] * len(shown)

        def find_nearest(count: int, filters: Sequence[AttributeFilter]) -> U64:
            items = self.keeper.searchable_items(only)
            allowed = filter_mask(filters, items.attributes, items.is_there)
            return items.fids[nearest_items(items, direction, count, allowed)]

        return find_nearest, lambda shown: similarity_reasons(
            catalog, shown, given, self._item_names
        )

    def _iter_shortlists(
        self,
        search: Search,
        context: Context,
        given: Batch,
        find: Finder,
        reasons: Callable[[U64], list[str]],
        excluded: U64,
    ) -> Iterator[Shortlist]:
        """Yield shortlists, each without the items that the last one has shown to be ineligible."""
        is_ranked = not search.request.similar_to
        wanted = min(max(self._shortlist_size * is_ranked, 2 * search.k), self._max_items)
        exposure = self._exposure if is_ranked else None
        new = excluded[:0]
        if exposure is not None:
            pull = self._predictor.pull
            count = item_arrival_count(pull({OUTCOMES: exposure.global_counter_keys[1:]})[OUTCOMES])
            arrivals = exposure.sample_new_items(search.seed, count, pull)
            new = arrivals[arrivals >= 0].astype(np.uint64) | self._prefix
        request = _Request(
            build_batch=partial(self._reader.item_batch, context, given),
            with_items=partial(context.with_items, self._item.columns[0]),
            reasons=reasons,
            fields=self._fields,
            among=len(self.keeper.catalog),
        )
        while True:
            kept = search.kept
            filters = search.filters + search.unwanted
            fids = self._top_items(find, filters, wanted, excluded)
            searched = len(fids)
            if len(kept) or len(new):
                more = self._distinct_items(
                    np.sort(np.append(kept, new)), np.append(fids, excluded)
                )
                fids = np.append(fids, more)
            listed = _Shortlist(self._predictor, request, fids)
            if search.filters and len(fids):
                # Recheck the filters, since the catalog may lag behind the replica.
                every = np.ones(len(fids), np.bool_)
                passing = filter_mask(search.filters, listed.attributes(), every, fids)
                listed.allowed = passing.nonzero()[0]
            listed.rank(self._factoriser.shares, search, exposure, is_ranked=is_ranked)
            yield listed
            failed = np.setdiff1d(fids[:searched], fids[listed.allowed])
            if (
                not (len(failed) or search.kept is not kept)
                or len(excluded) > _SPARE * self._max_items
            ):
                return
            excluded = np.append(excluded, failed)

    def _top_items(
        self, find: Finder, filters: Sequence[AttributeFilter], wanted: int, excluded: U64
    ) -> U64:
        """Return the top items of a search that the replica still has."""
        requested = wanted + wanted // 8 + len(excluded)
        while True:
            # An item that was removed and re-added during the search can appear twice.
            found = find(requested, filters)
            fids = self._distinct_items(found, excluded)
            if len(fids) >= wanted or len(found) < requested:
                return fids[:wanted]
            requested *= 4

    def _distinct_items(self, fids: U64, excluded: U64) -> U64:
        """Return the items in their order, without repeats, excluded items and those that have no name."""
        with self._lock:
            fids, places = self._lookups.unique(np.concatenate([excluded, fids]))
        if len(excluded):
            fids = fids[places[: len(excluded)].max() + 1 :]
        return fids[untruncated_name_mask(fids, self._read_rows)]

    def _names_to_fids(self, names: Sequence[str]) -> U64:
        return text_identities(names, self._spec.missing).view(np.uint64) | self._prefix

    def _item_names(self, fids: U64) -> list[str]:
        return decode_names(fids, self._read_rows)[0]


class _Request(NamedTuple):
    """The functions and values that all shortlists of a request share."""

    build_batch: Callable[[U64], Batch]
    with_items: Callable[[list[str]], Context]
    reasons: Callable[[U64], list[str]]
    fields: FieldOrder | None
    among: int


class _Shortlist(Shortlist):
    """The items of a search, as feature IDs. Only the names of the selected ones are decoded."""

    def __init__(self, predictor: Predictor, request: _Request, fids: U64) -> None:
        self._predictor = predictor
        self._request = request
        self.fids = fids
        self._batch = request.build_batch(fids)
        self.allowed = np.arange(len(fids))

    def attributes(self) -> Mapping[str, F64]:
        return extract_item_attributes(self._predictor, self._batch)

    def rank(
        self,
        shares: SamplingShares | None,
        search: Search,
        exposure: Exposure | None,
        *,
        is_ranked: bool,
    ) -> None:
        """Score the candidates, and apply the selection rules."""
        self._shares = shares
        self._is_ranked = is_ranked
        self._is_chosen = search.slate is not None and len(self.allowed) > 0
        found, logits, spread = self._predict_items(self._batch)
        if not self._is_chosen:
            self._found, self.scores = found, found.ranking_scores
            self.allowed = self._order_by_score(found, logits, self.allowed)
            return
        self.are_logits = not (found.heads or found.of_numbers)
        self.scores = logits if self.are_logits else found.ranking_scores
        self.deviations = None if spread is None else spread.own
        self._found = replace(
            found, deviations=None if spread is None else spread.deviations.astype(np.float32)
        )
        if exposure is not None:
            self._apply_selection_rules(exposure, include_had=search.request.include_had)

    def _apply_selection_rules(self, exposure: Exposure, *, include_had: bool) -> None:
        """Demote the items that the user has ignored, leave out clicked ones, and find those on trial."""
        pull = self._predictor.pull
        rules = exposure.rules
        self.outcomes = Outcomes.from_rows(
            pull({OUTCOMES: np.append(self.fids, exposure.global_counter_keys[0])})[OUTCOMES]
        )
        self.on_trial = exposure.exploration_mask(self.outcomes)
        if rules.user is None:
            return
        ignored, is_clicked = exposure.user_views_and_clicks(
            self._batch.columns[rules.user].fids[:1], self.fids, pull
        )
        fall: F32 = np.float32(rules.demotion) * ignored
        self.scores = self.scores - (
            fall if self.are_logits else -np.abs(self.scores) * np.expm1(-fall)
        )
        if not (rules.repeats or include_had):
            self.allowed = self.allowed[~is_clicked[self.allowed]]

    def confirm_selection(self, best: I64) -> bool:
        """Return whether the selected items still have names, which a new model version may have removed."""
        self._names, are_whole = decode_names(
            self.fids[best], partial(read_rows, self._predictor.weights)
        )
        if not all(are_whole):
            self.allowed = self.allowed[~np.isin(self.allowed, best[~np.array(are_whole)])]
        return all(are_whole)

    def build_response(self, best: I64) -> TopItems:
        """Return the selected items. Those of a policy keep the predictions by which they were chosen."""
        request = self._request
        batch = self._batch
        found = self._found
        rows = best
        fids = self.fids[best]
        names = self._names
        if self._predictor.depends_on_slate and not self._is_chosen and 0 < len(best) < batch.size:
            # The user is shown the best items, not the shortlist, so they are scored again as a slate of their own.
            found, logits, _ = self._predict_items(batch := request.build_batch(fids))
            rows = self._order_by_score(found, logits, np.arange(len(best)))
            fids = fids[rows]
            names = [names[at] for at in rows.tolist()]
        spec = self._predictor.spec
        known = None
        if spec.is_stateful:
            columns = {name: column.take(rows) for name, column in batch.columns.items()}
            known = ServedFeatures(spec, columns, batch.dense.take(rows, 0))
        found = replace(
            found,
            probabilities=found.probabilities[rows],
            heads={name: scores[rows] for name, scores in found.heads.items()},
            deviations=None if found.deviations is None else found.deviations[rows],
            values=None if found.values is None else found.values[rows],
            known=known,
        )
        return TopItems(
            names, request.with_items(names), found, request.among, request.reasons(fids)
        )

    def _predict_items(self, batch: Batch) -> tuple[Prediction, F32, Uncertainty | None]:
        found, logits, spread = self._predictor.predict_with_uncertainty(
            batch, self._request.fields, explores=self._is_chosen
        )
        if (shares := self._shares) is not None:
            # Add back the popularity that training on drawn negatives has removed.
            items = batch.columns[shares.item.name].fids
            logits = logits + shares.logit_offsets(items, self._predictor.pull)
            found = replace(found, probabilities=LOGISTIC.predictions(logits))
        return found, logits, spread

    def _order_by_score(self, found: Prediction, logits: F32, rows: I64) -> I64:
        if not self._is_ranked:
            return rows
        # The logits break ties, because every logit above 17 has the float32 probability 1.
        return rows[np.lexsort((-logits[rows], -found.ranking_scores[rows]))]
