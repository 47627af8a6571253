"""Rank the results of a catalog search with the full model, and apply the selection rules to them."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.loss import LOGISTIC
from trilith.ps.state.names import decode_names
from trilith.recommend.model.exposure import OUTCOMES, Exposure, Outcomes
from trilith.recommend.serving.factors import extract_item_attributes
from trilith.recommend.serving.keeper import read_rows
from trilith.recommend.serving.shortlist import Shortlist
from trilith.serving.prediction import Prediction, ServedFeatures
from trilith.serving.recommend_messages import TopItems

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, F64, I64, U64
    from trilith.model.batch import Batch
    from trilith.recommend.model.retrieval_logs import SamplingShares
    from trilith.recommend.serving.shortlist import Search
    from trilith.serving.exploration.uncertainty import Uncertainty
    from trilith.serving.predict.context import Context
    from trilith.serving.predict.predictor import FieldOrder, Predictor


class SharedRequest(NamedTuple):
    """The functions and values that all shortlists of a request share.

    build_batch: Returns an example for each of some items, in the request's context.
    with_items: Returns the context with the original IDs of the shown items.
    reasons: Returns the reason for each shown item.
    fields: The result of Predictor.order_fields().
    among: The number of items in the catalog.
    """

    build_batch: Callable[[U64], Batch]
    with_items: Callable[[list[str]], Context]
    reasons: Callable[[U64], list[str]]
    fields: FieldOrder | None
    among: int


class EmbeddedShortlist(Shortlist):
    """The items of a search, as feature IDs. Only the names of the selected ones are decoded.

    Call rank(), then confirm_selection() until it returns True, and then build_response(). Each call uses attributes
    that the previous one has set. `allowed` and `best` are indices into `fids`.
    """

    def __init__(self, predictor: Predictor, request: SharedRequest, fids: U64) -> None:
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
        """Score the candidates, and apply the selection rules.

        shares: The items' shares of the drawn negatives, if the model trains on such.
        is_ranked: False for similar items, which keep the order of the search.
        """
        self._shares = shares
        self._is_ranked = is_ranked
        # True if an exploration policy will choose the slate. Otherwise, the slate is the start of `allowed`.
        self._is_chosen = search.slate is not None and len(self.allowed) > 0

        prediction, logits, uncertainty = self._predict_items(self._batch)
        if not self._is_chosen:
            self._prediction = prediction
            self.scores = prediction.ranking_scores
            self.allowed = self._order_by_score(prediction, logits, self.allowed)
            return

        self.are_logits = not (prediction.heads or prediction.of_numbers)
        self.scores = logits if self.are_logits else prediction.ranking_scores
        self.deviations = None if uncertainty is None else uncertainty.own
        self._prediction = replace(
            prediction,
            deviations=None if uncertainty is None else uncertainty.deviations.astype(np.float32),
        )
        if exposure is not None:
            self._apply_selection_rules(exposure, include_had=search.request.include_had)

    def _apply_selection_rules(self, exposure: Exposure, *, include_had: bool) -> None:
        """Demote the items that the user has ignored, leave out clicked ones, and find those on trial."""
        pull = self._predictor.pull
        rules = exposure.rules
        # Outcomes has a row for each item, and a last row with the totals of all items.
        self.outcomes = Outcomes.from_rows(
            pull({OUTCOMES: np.append(self.fids, exposure.global_counter_keys[0])})[OUTCOMES]
        )
        self.on_trial = exposure.exploration_mask(self.outcomes)
        if rules.user is None:
            return

        # An item's log odds fall by `rules.demotion` for each view that the user has ignored.
        ignored, is_clicked = exposure.user_views_and_clicks(
            self._batch.columns[rules.user].fids[:1], self.fids, pull
        )
        demotions: F32 = np.float32(rules.demotion) * ignored
        if not self.are_logits:
            # Other scores lose the share 1 - exp(-demotion) of their size, as odds do.
            demotions = -np.abs(self.scores) * np.expm1(-demotions)
        self.scores = self.scores - demotions
        if not (rules.repeats or include_had):
            self.allowed = self.allowed[~is_clicked[self.allowed]]

    def confirm_selection(self, best: I64) -> bool:
        """Return whether the selected items still have names, which a new model version may have removed."""
        self._names, are_stored = decode_names(
            self.fids[best], partial(read_rows, self._predictor.weights)
        )
        if not all(are_stored):
            self.allowed = self.allowed[~np.isin(self.allowed, best[~np.array(are_stored)])]
        return all(are_stored)

    def build_response(self, best: I64) -> TopItems:
        """Return the selected items. Those of a policy keep the predictions by which they were chosen."""
        request = self._request
        batch = self._batch
        prediction = self._prediction
        rows = best  # the rows of `batch` and `prediction` to return, in display order
        fids = self.fids[best]
        names = self._names

        is_part_of_shortlist = 0 < len(best) < batch.size
        if self._predictor.depends_on_slate and not self._is_chosen and is_part_of_shortlist:
            # The user is shown the best items, not the shortlist, so they are scored again as a slate of their own.
            batch = request.build_batch(fids)
            prediction, logits, _ = self._predict_items(batch)
            rows = self._order_by_score(prediction, logits, np.arange(len(best)))
            fids = fids[rows]
            names = [names[row] for row in rows.tolist()]

        spec = self._predictor.spec
        served = None
        if spec.is_stateful:
            columns = {name: column.take(rows) for name, column in batch.columns.items()}
            served = ServedFeatures(spec, columns, batch.dense.take(rows, 0))

        prediction = replace(
            prediction,
            probabilities=prediction.probabilities[rows],
            heads={name: scores[rows] for name, scores in prediction.heads.items()},
            deviations=None if prediction.deviations is None else prediction.deviations[rows],
            values=None if prediction.values is None else prediction.values[rows],
            known=served,
        )
        return TopItems(
            names, request.with_items(names), prediction, request.among, request.reasons(fids)
        )

    def _predict_items(self, batch: Batch) -> tuple[Prediction, F32, Uncertainty | None]:
        """Return the items' prediction and log odds, and their uncertainty if a policy will choose."""
        prediction, logits, uncertainty = self._predictor.predict_with_uncertainty(
            batch, self._request.fields, explores=self._is_chosen
        )
        if (shares := self._shares) is not None:
            # Add back the popularity that training on drawn negatives has removed.
            items = batch.columns[shares.item.name].fids
            logits = logits + shares.logit_offsets(items, self._predictor.pull)
            prediction = replace(prediction, probabilities=LOGISTIC.predictions(logits))
        return prediction, logits, uncertainty

    def _order_by_score(self, prediction: Prediction, logits: F32, rows: I64) -> I64:
        if not self._is_ranked:
            return rows
        # The logits break ties, because every logit above 17 has the float32 probability 1.
        return rows[np.lexsort((-logits[rows], -prediction.ranking_scores[rows]))]
