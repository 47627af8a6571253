"""How many examples come: far fewer than usual where a stream stops, far more where a machine clicks."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.worker.guard.largest import Largest

if TYPE_CHECKING:
    from trilith.base.arrays import F64
    from trilith.worker.guard.season import Season

# Examples may come so many times as rarely, or as often, as is usual (logarithms). A stream that stops has none.
_RARELY, _OFTEN = float(np.log(12.0)), float(np.log(7.0))
# While one of both is out of bounds, these are nearer by that factor: what is usual changes with the hour, and the same
# fault would be none an hour later.
_WHILE_OUT = 0.7
# Of the other days' examples at that hour, fewer times as many are too many: today may be a quiet day.
_OTHER_DAYS = 0.55
# As many as in that good window, counted back from the newest, are usual too: a sale may begin during another one. In the
# newest itself a machine may have begun to click.
_BEFORE = 1
# Before anything is said, so many visitors must be missing, or be there beyond what is usual.
_LEAST_MISSING, _LEAST_BEYOND = 60.0, 100.0
# Where nothing comes at all for that share of a window, it is not over before that is said.
_SILENT = 0.75
# Within a shorter part of a window, many may come at once.
_LEAST_PASSED = 0.1
# Of a stream with few examples, so many windows are added up.
_MOST_WINDOWS = 2_016
_BY_LARGEST = 1.25


class UsualRate(NamedTuple):
    """How many examples a window has: the fewest and the most that are usual, and what is between."""

    fewest: float
    middle: float
    most: float


class _Counted(NamedTuple):
    """A window: how many examples it had; and the fewest and the most that were usual then."""

    examples: float
    fewest: float
    most: float


def usual_rate(examples: Season, at_us: int) -> UsualRate:
    """What is usual at such a time, by the numbers of examples of good windows."""
    usual = examples.usual(at_us)[:, 0]
    if np.isnan(usual).all():
        return UsualRate(0.0, np.nan, np.inf)
    most = [usual[0], *(_OTHER_DAYS * usual[1:]), examples.recent[_BEFORE, 0]]
    return UsualRate(float(np.nanmin(usual)), float(np.nanmedian(usual)), float(np.nanmax(most)))


class RateGuard:
    """Windows in order. clump: how many examples a visitor sends at once. largest: how rarely and how often examples came in
    good windows (logarithms).
    """

    def __init__(self) -> None:
        self.largest = Largest(2)
        self.clump = 1.0
        self._windows: deque[_Counted] = deque(maxlen=_MOST_WINDOWS)
        # When something came last, in windows, and how many examples that window had by then.
        self._came, self._had = 0.0, 0.0
        self._closed = 0
        self._was_out = False

    def look(self, at: float, examples: float, usual: UsualRate) -> bool:
        """Whether a window that is not over has too many already, or nothing comes any more.

        at: now, in windows: 7.5 is the middle of the seventh.
        """
        silent = self._silent(at, examples)
        is_silent = silent >= _SILENT and silent * usual.fewest >= _LEAST_MISSING * self.clump
        # What comes in the rest of its time is not waited for.
        passed = max(at - int(at), _LEAST_PASSED)
        return is_silent or self._is_out(
            0.0, self._often(_Counted(examples, usual.fewest, usual.most * passed))
        )

    def close(self, number: int, examples: float, usual: UsualRate) -> tuple[bool, F64]:
        """Whether a window is out of bounds; and how far from usual the rate was, as `largest`."""
        self._silent(number + 1.0, examples)
        self._had, self._closed = 0.0, number + 1
        window = _Counted(examples, usual.fewest, usual.most)
        rarely, often = self._rarely(window), self._often(window)
        self._windows.append(window)
        is_out = self._was_out = self._is_out(rarely, often)
        if is_out:
            # Each is told of once.
            self._windows.clear()
        return is_out, np.array([rarely, often])

    def _silent(self, at: float, examples: float) -> float:
        """For how long nothing has come, in windows."""
        # Of windows that nobody has seen it is not known that nothing came.
        if examples > self._had or at > self._closed + 1:
            self._came, self._had, self._closed = at, examples, int(at)
        return at - self._came

    def _is_out(self, rarely: float, often: float) -> bool:
        limits = np.maximum([_RARELY, _OFTEN], _BY_LARGEST * self.largest.values)
        limits *= _WHILE_OUT if self._was_out else 1.0
        return bool(rarely > limits[0] or often > limits[1])

    def _often(self, window: _Counted) -> float:
        """How often examples come, over as many windows as it takes to tell; 0: not more often than usual."""
        examples = most = 0.0
        for one in (window, *reversed(self._windows)):
            examples, most = examples + one.examples, most + one.most
            if examples < most:
                return 0.0
            if examples - most >= _LEAST_BEYOND * self.clump:
                return float(np.log((examples + 1) / (most + 1)))
        return 0.0

    def _rarely(self, window: _Counted) -> float:
        """How rarely they come, over as many windows as it takes to tell."""
        examples = fewest = 0.0
        for one in (window, *reversed(self._windows)):
            examples, fewest = examples + one.examples, fewest + one.fewest
            if fewest >= _LEAST_MISSING * self.clump:
                return max(0.0, float(np.log((fewest + 1) / (examples + 1))))
        return 0.0
