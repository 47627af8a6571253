"""The early-stopping rule: stop trials that fall behind the best and are not catching up.

Trials are checked each time the stream has doubled, on its latest half, so checks never share examples. A
trial is stopped if both conditions hold:

1. At two consecutive checks, its loss exceeded the best trial's by more than the confidence interval. The
intervals hold jointly at 99.9 % for all trials and both checks.
2. At its rate of improvement between the checks, it would need an eight times longer stream to catch up.

A slow starter that is gaining therefore continues. A trial that would overtake only after a long plateau is
stopped; use --keep-all if you expect that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.tools.compare.blocks import BLOCKS
from trilith.tools.compare.paired import loss_difference, mean_loss

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.tools.compare.blocks import Blocks

# The probability of a wrong decision at one check, shared by all trials.
_RISK = 0.001
# With fewer records, the models have hardly started to train.
_FIRST_LOOK_RECORDS = 8_192
# How many doublings of the stream a trial gets to catch up.
_DOUBLINGS = 3


class EarlyStopping:
    """The state of the early-stopping rule between checks. Not thread-safe."""

    def __init__(self) -> None:
        self._gaps: dict[int, float] = {}

    def look(self, models: Mapping[int, Blocks]) -> list[int]:
        """Return the numbers of the trials to stop, given the blocks of all running trials."""
        records = BLOCKS * next(iter(models.values())).records
        if records < _FIRST_LOOK_RECORDS or len(models) < 2:
            return []
        latest = {number: blocks.part(BLOCKS // 2, BLOCKS) for number, blocks in models.items()}
        best = min(latest, key=lambda number: (mean_loss(latest[number]), number))
        before, self._gaps = self._gaps, {}
        level = 1.0 - 2 * _RISK / (len(models) - 1)
        for number, blocks in latest.items():
            apart = loss_difference(blocks, latest[best], level=level)
            if apart is not None and apart.is_clear and apart.value > 0:
                self._gaps[number] = apart.value
        return [
            number
            for number, gap in self._gaps.items()
            if number in before and gap >= _DOUBLINGS * (before[number] - gap)
        ]
