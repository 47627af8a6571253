"""Which models need not learn on: those that fall behind the best, and would not catch up.

Models are looked at whenever the stream has doubled in length, so each look judges examples that no look before it has seen: the
latest half. A model is hopeless if

1. at two looks in a row its loss was above that of the best model there, by more than a confidence interval. The intervals
   hold for all models and both looks together in 99.9 of 100 cases;
2. it does not catch up: at the pace from one look to the other it would take the stream eight times as long as it is.

So a model that begins slowly and gains on the others stays. One that would overtake late, after it has long stood still,
does not; whoever expects that keeps all.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.tools.compare.blocks import BLOCKS
from trilith.tools.compare.paired import loss_difference, mean_loss

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.tools.compare.blocks import Blocks

# Of a wrong judgement at one look, shared by all models.
_RISK = 0.001
# A look at fewer records sees models that have hardly begun.
_FIRST_LOOK_RECORDS = 8_192
# How often the stream may double until a model has caught up.
_DOUBLINGS = 3


class Hopeless:
    """Judges models look by look; one thread's own."""

    def __init__(self) -> None:
        self._gaps: dict[int, float] = {}

    def look(self, models: Mapping[int, Blocks]) -> list[int]:
        """The models that need not learn on. models: by number, all blocks of those that are still learning."""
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
