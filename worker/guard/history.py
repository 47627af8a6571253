"""What good windows looked like: their figures, how far these went, and how values were distributed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.worker.errors import GuardError
from trilith.worker.guard.clumps import Clumps, moved_median
from trilith.worker.guard.figures import moments_of
from trilith.worker.guard.largest import Largest
from trilith.worker.guard.observation import BUCKETS
from trilith.worker.guard.season import HOUR_US, HOURS, Season, hours_near, median, pack, unpack

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F64
    from trilith.worker.guard.figures import Figures, FigureSet
    from trilith.worker.guard.observation import Observation

# How fast shares of values are forgotten, each window: those of all, of recent ones, of an hour.
_LONG_WEIGHT, _RECENT_WEIGHT, _HOUR_WEIGHT = 0.01, 0.25, 0.1
# Numbers that differ less than by a thousandth are the same.
_LEAST_UNIT = 1e-3
_LEAST_NOISE = 1e-12
_ARRAYS = ("shares", "seen", "units", "ages_s", "scatter", "noise")


class History:
    """figures: the Season of them. examples: that of how many a window has. largest: how far each figure was from usual.

    All others float64[figures]. ages_s: event time since each is known. spread: how much recent windows differ, robustly.
    units: what changes are counted in: for means, how much numbers differ within a window, as a rule. scatter: by how much
    neighbouring windows differ more than by the chance of single examples (variances). noise: that of the latest window.
    """

    def __init__(self, figures: FigureSet) -> None:
        self._set = figures
        columns = len(figures.columns.names)
        self.figures = Season(len(figures.names))
        self.examples = Season(1)
        self.largest = Largest(len(figures.names))
        self.ages_s: F64 = np.zeros(len(figures.names))
        self.spread: F64 = np.zeros(len(figures.names))
        self.units: F64 = np.ones(len(figures.names))
        self._clumps = Clumps()
        self.scatter: F64 = np.ones(len(figures.names))
        self.noise: F64 = np.full(len(figures.names), np.nan)
        # Of all windows, of recent ones, then by hour; and how many windows each has seen.
        self.shares: F64 = np.zeros((2 + HOURS, columns, BUCKETS, 2))
        self.seen: F64 = np.zeros(2 + HOURS)

    def shares_at(self, at_us: int) -> F64:
        """float64[k, columns, BUCKETS, 2]: shares of examples at such a time; the first are those of all windows."""
        rows = [0, 1, *(2 + hour for hour in hours_near(at_us))]
        return self.shares[[row for row in rows if self.seen[row]]]

    @property
    def clump(self) -> float:
        """How many examples come together, as those of one visitor."""
        return self._clumps.size

    def count(self, begin_us: int, examples: float) -> None:
        """Take in how many examples a good window had."""
        self._clumps.count(examples, self.examples.recent[:, 0])
        self.examples.learn(begin_us, np.array([examples]))

    def _spread(self) -> F64:
        recent = self._set.comparable(self.figures.recent)
        found: F64 = 1.4826 * median(np.abs(recent - median(recent)))
        return np.nan_to_num(found) / self.units

    def learn(
        self, begin_us: int, passed_s: float, seen: Observation, now: Figures, away: F64
    ) -> None:
        """Take in a good window. now: its figures; away: how far each was from usual, beyond chance.

        passed_s: event time since the one before.
        """
        by_chance = np.maximum(now.noise**2 + self.noise**2, _LEAST_NOISE)
        squares = (now.values - self.figures.recent[0]) ** 2 / by_chance
        self.scatter = moved_median(self.scatter, squares, self.seen[0] + 1)
        self.noise = now.noise
        self.figures.learn(begin_us, now.values)
        self.ages_s += np.where(np.isnan(now.values), 0.0, passed_s)
        self.spread = self._spread()
        self.largest.learn(away, passed_s)
        totals = seen.values.sum(axis=(1, 2), keepdims=True)
        shares = seen.values / np.maximum(totals, 1.0)
        hour = begin_us // HOUR_US % HOURS
        for row, weight in ((0, _LONG_WEIGHT), (1, _RECENT_WEIGHT), (2 + hour, _HOUR_WEIGHT)):
            self.seen[row] += 1
            # The first ones count alike.
            self.shares[row] += max(weight, 1 / self.seen[row]) * (shares - self.shares[row])
        own, units = moments_of(seen)[1], self.units[self._set.means]
        step = max(_LONG_WEIGHT, 1 / self.seen[0]) * (np.maximum(own, _LEAST_UNIT) - units)
        units += np.nan_to_num(step)

    def to_dict(self) -> dict[str, Any]:
        """The state as numbers and bytes, for load()."""
        return {
            "names": list(self._set.names),
            "figures": self.figures.to_dict(),
            "examples": self.examples.to_dict(),
            "clumps": pack(self._clumps.state),
            "largest": pack(self.largest.values),
            **{name: pack(getattr(self, name)) for name in _ARRAYS},
        }

    def load(self, state: Mapping[str, Any]) -> None:
        """Go on from a state of to_dict. Raises GuardError for one of other columns, or for anything else."""
        if state.get("names") != list(self._set.names):
            raise GuardError("what is usual was learned of other columns")
        try:
            self.figures.load(state["figures"])
            self.examples.load(state["examples"])
            self.largest.values = unpack(state["largest"], self.largest.values)
            self._clumps.state = unpack(state["clumps"], self._clumps.state)
            for name in _ARRAYS:
                setattr(self, name, unpack(state[name], getattr(self, name)))
            self.spread = self._spread()
        except (KeyError, TypeError, ValueError) as error:
            raise GuardError(f"not what a guard has learned: {error!r}") from error
