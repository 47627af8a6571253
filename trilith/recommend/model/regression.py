"""The stacked regression of a feed, whose items may lack some numeric attributes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.ps.optimizers.kernels.quantiles import MISSING
from trilith.ps.optimizers.kernels.stacking import INPUTS, LARGEST_INPUT, MEAN
from trilith.ps.optimizers.stacking import StackedRegression

if TYPE_CHECKING:
    from trilith.base.arrays import F32


@dataclass(frozen=True, slots=True)
class FeedRegression(StackedRegression):
    """Centers the inputs `numbers` on their first known values.

    A missing input counts as the running mean, which would otherwise start at 0. A few early items without a
    price would then look free, and flatten the effect of the price for thousands of examples.

    `weights` has one row for each term: the intercept, the logit to correct, and from row INPUTS on, the inputs.
    `samples` has one column for each example. Its rows are the label, the weight, the logit, and then the inputs.
    """

    numbers: tuple[int, ...] = ()

    def merge(self, weights: F32, state: F32, samples: F32) -> None:
        for index in self.numbers:
            term = INPUTS + index
            if weights[term, MEAN]:
                continue  # it is centered already

            values = samples[1 + term]  # see pack_examples()
            known = values[values != MISSING]
            if len(known):
                weights[term, MEAN] = known.clip(-LARGEST_INPUT, LARGEST_INPUT).mean()

        StackedRegression.merge(self, weights, state, samples)
