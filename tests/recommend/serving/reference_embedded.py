"""The reference for embedding retrieval, which names each candidate and extracts its features from Arrow columns."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import compress
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.model.assembly.assemble import select_rows
from trilith.model.batch import FidColumn
from trilith.model.features.history import History
from trilith.model.fids import column_fids
from trilith.model.stages.platt import log_odds
from trilith.ps.state.names import decode_names
from trilith.recommend.model.exposure import OUTCOMES, Exposure, item_arrival_count
from trilith.recommend.serving.embedded import _SPARE, EmbeddingRetriever
from trilith.recommend.serving.embedded_shortlist import EmbeddedShortlist
from trilith.recommend.serving.factors import Factoriser
from trilith.recommend.serving.filters import filter_mask
from trilith.recommend.serving.keeper import read_rows
from trilith.recommend.serving.similarity import (
    personalized_reasons,
)
from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import BadRequestError
from trilith.serving.predict.given_histories import (
    add_query_histories,
    guest_user_fids,
    query_history_items,
    user_history_features,
)
from trilith.serving.predict.query import read_query
from trilith.serving.recommend_messages import TopItems

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.base.arrays import I64, U64, Bool
    from trilith.model.batch import Batch
    from trilith.recommend.model.retrieval_logs import SamplingShares
    from trilith.recommend.serving.embedded import Finder
    from trilith.recommend.serving.filters import AttributeFilter
    from trilith.recommend.serving.shortlist import Search, Shortlist
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.predict.query import Query
    from trilith.serving.prediction import Prediction


def context_query(request, rules, now_us) -> Query:
    requested = pb.PredictRequest(
        context=request.context,
        candidates=[pb.Candidate()],
        event_ts_us=request.event_ts_us if request.HasField("event_ts_us") else None,
        ignore_unknown_features=request.ignore_unknown_features,
    )
    return read_query(requested, rules, now_us)


def query_for_items(context: Query, column: str, names: list[str]) -> Query:
    candidates = pa.RecordBatch.from_pydict({column: pa.array(names, pa.string())})
    return replace(context, candidates=candidates, context=context.context.drop_columns([column]))


class ReferenceRetriever(EmbeddingRetriever):
    """Takes the result of context_query() as a request's context."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self._batch_factoriser = Factoriser(self._predictor)
        self._batch_factoriser._scores_candidates = False
        self.has_near_tie = False

    def shortlists(self, search: Search) -> Iterator[Shortlist]:
        request, context = search.request, search.context
        self._predictor.build_batch(context)  # an invalid value is reported before other errors
        excluded = search.excluded.astype(np.uint64) | self._prefix
        if request.similar_to:
            given = self._names_to_fids(request.similar_to)
            return self._iter_shortlists(
                search,
                context,
                *self._similarity_search(given, search.only),
                np.append(excluded, given),
            )
        if request.guest and not user_history_features(self._spec):
            raise BadRequestError(
                f"this model stores no history that guest could refer to; add a feature of kind history "
                f"with of: {self._item.name} to its job file, or omit guest"
            )
        context = replace(context, session=tuple(request.session), guest=request.guest)
        batch = self._predictor.build_batch(context)
        history, rules = self._user_history(context, batch), self._spec.selection
        if not (request.include_had or (rules and rules.repeats)):
            excluded = np.append(excluded, history)
        # Both sides search with the same bits, because a policy's draws depend on the shortlist's order.
        user_vector = self._factoriser.user_vector(batch)
        assert np.allclose(user_vector, self._batch_factoriser.user_vector(batch), atol=1e-5)

        def explain_items(shown: U64) -> list[str]:
            return personalized_reasons(
                self.keeper.catalog, shown, user_vector, history, self._item_names
            )

        find = partial(self.keeper.search, user_vector, only=search.only)
        return self._iter_shortlists(search, context, find, explain_items, excluded)

    def _user_history(self, context: Query, batch: Batch) -> U64:
        """Return all items that a query's user has had, including those that did not fit into its `batch`."""
        spec, found = self._spec, [self._names_to_fids(context.session)]
        own = [feature for feature in spec.fid_features if feature.target == self._item.name]
        found += [
            query_history_items(spec, feature, context)
            for feature in own
            if isinstance(feature, History)
        ]
        batches = [batch]
        if context.session or context.guest or context.histories:
            stored = replace(context, session=(), guest="", histories={})
            batches.append(self._predictor.build_batch(stored))
        if context.guest:
            user = user_history_features(spec)[0].by
            columns = {**batch.columns, user: FidColumn(guest_user_fids(spec, context.guest))}
            alone = replace(batch, columns=columns)
            guest = replace(stored, guest=context.guest)
            batches.append(add_query_histories(spec, alone, guest, self._predictor.pull))
        found += [batch.columns[feature.name].fids for batch in batches for feature in own]
        if self._user_items is not None:
            found += [
                self._user_items.user_items(batch, 0, self._predictor.pull) for batch in batches
            ]
        return np.unique(np.concatenate(found))

    def _iter_shortlists(
        self,
        search: Search,
        context: Query,
        find: Finder,
        reasons: Callable[[U64], list[str]],
        excluded: U64,
    ) -> Iterator[Shortlist]:
        """Yield shortlists, each without the items that the last one has shown to be ineligible."""
        is_ranked = not search.request.similar_to
        wanted = min(max(self._shortlist_size * is_ranked, 2 * search.k), self._max_items)
        exposure, new = self._exposure if is_ranked else None, excluded[:0]
        if exposure is not None:
            pull = self._predictor.pull
            count = item_arrival_count(pull({OUTCOMES: exposure.global_counter_keys[1:]})[OUTCOMES])
            arrivals = exposure.sample_new_items(search.seed, count, pull)
            new = arrivals[arrivals >= 0].astype(np.uint64) | self._prefix
        while True:
            kept, filters = search.kept, search.filters + search.unwanted
            fids, names = self._top_items_with_names(find, filters, wanted, excluded)
            searched = len(fids)
            if len(more := np.setdiff1d(np.append(kept, new), np.append(fids, excluded))):
                added, whole = decode_names(more, partial(read_rows, self._predictor.weights))
                fids, names = np.append(fids, more[whole]), [*names, *compress(added, whole)]
            query = query_for_items(context, self._item.columns[0], names) if names else context
            listed = _NamedShortlist(
                self._predictor, fids, names, query, reasons, len(self.keeper.catalog)
            )
            # Recheck the filters, since the catalog may lag behind the replica.
            attributes = listed.attributes() if search.filters and names else {}
            eligible = filter_mask(
                search.filters if names else (), attributes, np.ones(len(names), np.bool_), fids
            )
            listed.rank(self._factoriser.shares, search, eligible, exposure, is_ranked=is_ranked)
            for scores in (
                listed.scores,
                listed.scores + (0 if listed.deviations is None else listed.deviations),
            ):
                self.has_near_tie |= (np.diff(np.sort(scores)) < 1e-6).any()
            yield listed
            failed = np.setdiff1d(fids[:searched], fids[listed.allowed])
            if (
                not (len(failed) or search.kept is not kept)
                or len(excluded) > _SPARE * self._max_items
            ):
                return
            excluded = np.append(excluded, failed)

    def _top_items_with_names(
        self, find: Finder, filters: Sequence[AttributeFilter], wanted: int, excluded: U64
    ) -> tuple[U64, list[str]]:
        """Return the IDs and names of the top items of a search that the replica still has."""
        requested = wanted + wanted // 8 + len(excluded)
        while True:
            found = find(requested, filters)
            # An item that was removed and re-added during the search can appear twice.
            fids = found[np.sort(np.unique(found, return_index=True)[1])]
            fids = fids[~np.isin(fids, excluded)]
            names, whole = decode_names(fids, partial(read_rows, self._predictor.weights))
            indices = np.flatnonzero(whole)[:wanted]
            if len(indices) == wanted or len(found) < requested:
                return fids[indices], [names[at] for at in indices.tolist()]
            requested *= 4

    def _names_to_fids(self, names: Sequence[str]) -> U64:
        return column_fids(self._prefix, pa.array([*names], pa.string()), self._spec.missing)


class _NamedShortlist(EmbeddedShortlist):
    """The items of a search as the candidates of a query. Without any item, the query is the context alone."""

    def __init__(
        self,
        predictor: Predictor,
        fids: U64,
        names: list[str],
        query: Query,
        reasons: Callable[[U64], list[str]],
        among: int,
    ) -> None:
        self._predictor, self.fids, self._all_names, self._query = predictor, fids, names, query
        self._reasons, self._among = reasons, among
        self._batch = predictor.build_batch(query)

    def rank(
        self,
        shares: SamplingShares | None,
        search: Search,
        there: Bool,
        exposure: Exposure | None,
        *,
        is_ranked: bool,
    ) -> None:
        """Score the candidates, and allow those of the mask `there` that the selection rules allow too."""
        self._shares, self._is_ranked = shares, is_ranked
        self._is_chosen = search.slate is not None and bool(there.any())
        self.allowed = np.flatnonzero(there)
        if not self._is_chosen:
            self._found = self._predict_items(self._batch)
            self.scores, self.allowed = (
                self._found.ranking_scores,
                self._order_by_score(self._found, self.allowed),
            )
            return
        found, logits, spread = self._predictor.predict_with_uncertainty(self._batch)
        if shares is not None:
            found = self._undo_sampling_bias(found, self._batch)
            logits = log_odds(found.probabilities)
        self.are_logits = not (found.heads or found.of_numbers)
        self.scores = logits if self.are_logits else found.ranking_scores
        self.deviations = None if spread is None else spread.own
        self._found = replace(
            found, deviations=None if spread is None else spread.deviations.astype(np.float32)
        )
        if exposure is not None:
            self._apply_selection_rules(exposure, include_had=search.request.include_had)

    def build_response(self, best: I64) -> TopItems:
        """Return the selected items. Those of a policy keep the predictions by which they were chosen."""
        query, batch, found, rows = self._query, self._batch, self._found, best
        if self._predictor.depends_on_slate and not self._is_chosen and 0 < len(best) < batch.size:
            # The user is shown the best items, not the shortlist, so they are scored again as a slate of their own.
            query = replace(query, candidates=query.candidates.take(best))
            found = self._predict_items(batch := self._predictor.build_batch(query))
            rows = self._order_by_score(found, np.arange(len(best)))
            best = best[rows]
        found = replace(
            found,
            probabilities=found.probabilities[rows],
            heads={name: scores[rows] for name, scores in found.heads.items()},
            deviations=None if found.deviations is None else found.deviations[rows],
            values=None if found.values is None else found.values[rows],
        )
        return TopItems(
            [self._all_names[at] for at in best.tolist()],
            replace(query, candidates=query.candidates.take(rows)),
            self._predictor.with_served_features(found, select_rows(batch, rows)),
            self._among,
            self._reasons(self.fids[best]),
        )

    def _predict_items(self, batch: Batch) -> Prediction:
        return self._undo_sampling_bias(self._predictor.predict_batch(batch), batch)

    def _order_by_score(self, found: Prediction, rows: I64) -> I64:
        return (
            rows[np.argsort(-found.ranking_scores[rows], kind="stable")]
            if self._is_ranked
            else rows
        )

    def _undo_sampling_bias(self, found: Prediction, batch: Batch) -> Prediction:
        """Add back the popularity that training on drawn negatives has removed."""
        if (shares := self._shares) is None:
            return found
        offsets = shares.logit_offsets(batch.columns[shares.item.name].fids, self._predictor.pull)
        odds = np.exp(log_odds(found.probabilities) + offsets)
        return replace(found, probabilities=odds / (1 + odds))
