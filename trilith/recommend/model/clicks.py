"""A feed's click model: a fixed formula over the sources' inputs, which a stacked regression corrects (docs/design/retrieval.md#feed).

The formula ranks until there are impressions. Servers log the inputs of the items that they show, and the
regression (ps.optimizers.stacking) trains on them.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.columns.packed import packed_column_name
from trilith.model.loss import LOGISTIC
from trilith.model.model import DenseShape
from trilith.ps.optimizers.kernels import stacking as terms
from trilith.ps.optimizers.stacking import add_terms_to_logits, pack_examples
from trilith.recommend.model.candidates import NUMBER_INPUT_PREFIX, ClickInput
from trilith.recommend.model.exposure import position_bias_weights
from trilith.recommend.model.kernels.feed import POSITION, write_inputs
from trilith.recommend.model.regression import FeedRegression

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, I64
    from trilith.recommend.model.candidates import Candidates, CandidateSource

CLICKS = "clicks"
# Starts the stored name of each input.
_NAME_PREFIX = "feed: "
# The number of one-split decision trees that the regression fits besides its linear terms.
_STUMPS = 32
# The inputs that precede those of the sources. The last two are logarithms of a share among the candidates.
_LEADING_INPUTS = (
    ClickInput("position", 1.0),
    ClickInput("next event", 0.3),
    ClickInput("related or popular", 0.5),
)
# The weights of the unscaled inputs in "related or popular".
_RELEVANCE_WEIGHTS = {
    "after recent": 0.5,
    "after all": 0.5,
    "before recent": 0.5,
    "before all": 0.5,
    "share 14d": 0.5,
    "share ever": 0.5,
}


class ClickModel:
    """The inputs, logits and training examples of a feed. Impressions log the inputs in the packed `column`."""

    def __init__(self, sources: Sequence[CandidateSource], scored: Sequence[str] = ()) -> None:
        """List the inputs. The last ones, `scorer_inputs`, are a scorer's logits of the labels `scored`."""
        ranked = [feature for source in sources for feature in source.inputs]
        shared = [feature for feature in ranked if feature.predicts_clicks]
        self._ranker_only_rows = np.flatnonzero([not feature.predicts_clicks for feature in ranked])
        inputs = [
            *_LEADING_INPUTS,
            *(ClickInput(feature.name.replace("\t", ": ")) for feature in shared),
            *(feature for source in sources for feature in source.click_inputs),
            *(ClickInput(f"logit of {label}") for label in scored),
        ]
        self.scorer_inputs = slice(len(inputs) - len(scored), len(inputs))
        self.names = tuple(_NAME_PREFIX + feature.name for feature in inputs)
        self.column = packed_column_name(self.names)

        # `_weights` are those of the fixed formula, and `_sum_weights` those of heuristic_relevance().
        self._weights = np.array([feature.weight for feature in inputs], np.float32)
        self._columns = np.arange(len(inputs))
        self._sum_weights = np.array(
            [_RELEVANCE_WEIGHTS.get(feature.name, 0) for feature in ranked], np.float32
        )

    def dense_shape(self) -> DenseShape:
        """Return the shape and the optimizer of the regression's dense variable. Each input has a linear term."""
        linear = tuple(self._columns.tolist())
        number_prefix = _NAME_PREFIX + NUMBER_INPUT_PREFIX
        numbers = tuple(column for column in linear if self.names[column].startswith(number_prefix))
        optimizer = FeedRegression(len(linear), linear, _STUMPS, numbers=numbers)
        # The variable has rows for the intercept and the formula's logit, for each input, and for each stump. Their
        # names let the rows keep their weights when the job's features change.
        parts = (("", terms.INPUTS), *((name, 1) for name in self.names), ("stumps\t", _STUMPS))
        return DenseShape(optimizer.shape, parts=(parts, None), optimizer=optimizer)

    def heuristic_relevance(self, raw: F32) -> F32:
        """Return a fixed sum of co-occurrence and popularity, given the ranker's unscaled inputs."""
        # The sum must be positive, because the click model's input is the logarithm of its share.
        return self._sum_weights @ raw + np.float32(1e-6)

    def inputs(self, listed: Candidates, x: F32, related: F32, next_event: F32) -> F32:
        """Return the candidates' inputs at the first position, as float32[n, any].

        x: The inputs of all sources, after a row of ones.
        related: The result of heuristic_relevance().
        next_event: The ranker's scores.
        """
        assert listed.outcomes is not None  # noqa: S101  # a feed reads them

        # A ranker that has trained on the feed's own clicks has learned what the feed shows. So its score is
        # weighted by the share of the events that happened outside the feed.
        # The last outcome is that of all items, and the last total is the count without decay.
        all_clicks = listed.outcomes.clicks.item(-1)
        all_events = listed.totals.item(-1)
        trust = max(1 - (all_clicks + 1) / (all_events + 1), 0.0)

        rows = x[1:]
        if len(self._ranker_only_rows):
            rows = np.delete(rows, self._ranker_only_rows, axis=0)
        inputs = np.empty((len(related), self.scorer_inputs.start), np.float32)
        write_inputs(rows.ravel(), related, next_event, listed.offsets, trust, inputs.ravel())

        # A scorer's logits are not known yet.
        scorer_width = len(self.names) - inputs.shape[1]
        if scorer_width:
            return np.hstack([inputs, np.full((len(inputs), scorer_width), np.nan, np.float32)])
        return inputs

    @staticmethod
    def with_positions(inputs: F32, positions: F32 | I64) -> F32:
        """Return a copy of some inputs for other positions."""
        moved = np.array(inputs, np.float32, order="C")
        moved[:, POSITION] = np.log(position_bias_weights(positions))
        return moved

    def logits(self, parameters: F32, inputs: F32) -> F32:
        """Return the log odds of a click. A missing input adds nothing."""
        logits = self._prior_logits(inputs)
        add_terms_to_logits(inputs, self._columns, parameters, logits)
        return logits

    def probabilities(self, parameters: F32, inputs: F32) -> F32:
        return LOGISTIC.predictions(self.logits(parameters, inputs))

    def training_samples(self, inputs: F32, clicks: F32, weights: F32 | None) -> F32:
        """Return the push that trains the regression on some impressions."""
        return pack_examples(inputs, self._columns, self._prior_logits(inputs), clicks, weights)

    def _prior_logits(self, inputs: F32) -> F32:
        """Return the logits of the fixed formula, in which a missing input counts as 0."""
        logits: F32 = inputs @ self._weights
        has_missing_inputs = math.isnan(logits @ logits)  # a fast test for any NaN
        return np.nan_to_num(inputs) @ self._weights if has_missing_inputs else logits
