"""Rank a feed's candidates by the value of their labels (docs/design/retrieval.md#value).

A feed's first label is the click. The *value* is the job's formula over the predictions of all labels, in which a
label with a positive weight is a gain and one with a negative weight is a cost. Predictions are float32[candidates,
labels], with the click in column 0.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.loss import LOGISTIC
from trilith.ps.merge_rules import as_uint32
from trilith.recommend.model.kernels.feed import write_first_unseen
from trilith.recommend.model.label_model import Pairs

if TYPE_CHECKING:
    from trilith.base.arrays import F32, F64, I64
    from trilith.recommend.model.candidates import Candidates
    from trilith.recommend.model.label_model import LabelModel
    from trilith.recommend.model.requests import Requests
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.replica.weights import ModelWeights

# The least number of candidates that come from the lists of valuable items.
_VALUABLE = 32
# A label's mean is taken as known once the label has occurred this often.
_KNOWN = 20
# Scores are linear in values that are closer to 0 than this share of the mean, and logarithmic in all others.
_LINEAR_SHARE = 0.05
_LEAST_PROBABILITY = 1e-12


class FeedValue:
    """The further labels and the value of a feed's candidates. Without a value, the click ranks. Thread-safe."""

    def __init__(self, model: LabelModel, predictor: Predictor) -> None:
        self._model = model
        self._pull = predictor.pull
        self._formula = predictor.spec.value
        self._names = [model.affinities.state.click_name, *(label.name for label in model.labels)]
        # A model version, and the valuable items that were read from it. They share one tuple, so that no thread reads
        # a mismatched pair.
        self._listed: tuple[object, I64] = None, np.empty(0, np.int64)

    def candidates(self, requests: Requests, k: int) -> I64:
        """Return the items with the highest value per view that one request's user has not been shown."""
        version, items = self._listed
        if self._formula is None or requests.feed is None:
            return items[:0]
        if version is not requests.version:
            items = self._model.valuable_items(self._formula.weights, self._pull)
            self._listed = requests.version, items

        views = requests.feed.views
        unseen = np.empty_like(items)
        # The kernel keeps the items' order, and pads the rest of `unseen` with -1.
        write_first_unseen(as_uint32(views), views.shape[1], items, unseen)
        return unseen[unseen >= 0][: max(_VALUABLE, 2 * k)]

    def predict(
        self,
        requests: Requests,
        listed: Candidates,
        logits: F32,
        weights: ModelWeights,
        scored: F32,
    ) -> F32:
        """Return the predictions of all labels as float32[n, labels]. A label with conditions assumes that they hold.

        logits: The click model's logits. scored: The logits of a second-stage scorer, which has no columns without one.
        """
        affinities = self._model.affinities
        pairs = Pairs(
            requests.users[listed.requests],
            affinities.candidate_groups(requests, listed, self._pull),
            affinities.stored_numbers(listed.items, self._pull),
            LOGISTIC.predictions(logits).clip(min=_LEAST_PROBABILITY),
            scored,
        )
        return np.column_stack(
            [pairs.clicks, self._model.predict(pairs, weights.dense, self._pull)]
        )

    def scores(self, predictions: F32, logits: F32, deviations: F64) -> tuple[F32, F64]:
        """Return the scores and deviations by which a policy chooses, given those of the click.

        A score is about the logarithm of the value, in units of the value of an average click. It uses
        arcsinh(x), which is about log(2x) for a large x, but is also defined for zero and for costs. The click's
        logits and deviations are returned unchanged if the job has no value, or too little is known about it.
        """
        if self._formula is None:
            return logits, deviations
        values = self._formula.expected(predictions)
        if not values.any():
            return logits, deviations
        if values.mean() <= 0:
            # If only the costs are known yet, the best items would be those that nobody clicks.
            is_gain = np.array(self._formula.weights[1:]) > 0
            if (self._model.occurrences(self._pull)[is_gain] < _KNOWN).any():
                return logits, deviations

        clicks = predictions[:, 0]
        scaled = values / np.abs(values).mean() / _LINEAR_SHARE
        scores = np.arcsinh(scaled)

        # A score's deviation is its change when the click's logit rises by one deviation.
        click_ratios = LOGISTIC.predictions(logits + deviations.astype(np.float32)) / clicks
        score_deviations = np.abs(np.arcsinh(scaled * click_ratios) - scores).astype(np.float64)

        # The offset turns log(2 * scaled) into log(value * mean click / mean |value|).
        offset = np.log(clicks.mean() * _LINEAR_SHARE / 2)
        return scores + offset, score_deviations

    def describe(self, predictions: F32, clicks: F32) -> tuple[dict[str, F32], F32 | None]:
        """Return the heads and values of a slate, given the probabilities of clicks at its positions."""
        heads = [clicks]
        for label, column in zip(self._model.labels, predictions.T[1:], strict=True):
            # The position changes an unconditional label by the same factor as the click.
            head = column.copy() if label.conditions else column * clicks / predictions[:, 0]
            heads.append(head if label.spec.loss.of_numbers else head.clip(max=1))
        values = None if self._formula is None else self._formula.expected(np.column_stack(heads))
        return dict(zip(self._names, heads, strict=True)), values
