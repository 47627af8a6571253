"""The early-stopping rule: stop trials that fall behind the best and are not catching up.

Trials are checked each time the record count doubles, using only the records since the previous check. A
trial is stopped if both conditions hold:
1. At two consecutive checks, its loss exceeded the best trial's by more than the confidence interval. The
intervals hold jointly at 99.9 % for all trials and both checks.
2. At its rate of improvement between the checks, it would need an eight times longer stream to catch up.

A trial that starts slowly but is catching up continues. A trial that would overtake only after a long plateau
is stopped; use --all if you expect that.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Protocol

from trilith.tools.compare.blocks import BLOCKS
from trilith.tools.compare.paired import loss_difference, mean_loss

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.tools.compare.blocks import LossBlocks

# The probability of a wrong decision at one check, shared by all trials.
_RISK = 0.001
# With fewer records, the models have hardly started to train.
_FIRST_CHECK_RECORDS = 8_192
# How many doublings of the stream a trial gets to catch up.
_DOUBLINGS = 3


class EarlyStopping:
    """The state of the early-stopping rule between checks. Not thread-safe."""

    def __init__(self) -> None:
        # By trial number, the loss above the best trial's at the latest check, if it was significant.
        self._gaps: dict[int, float] = {}

    def trials_to_stop(self, models: Mapping[int, LossBlocks]) -> list[int]:
        """Return the numbers of the trials to stop early, given each running trial's summed losses."""
        # At a check, each trial has BLOCKS full blocks of equal size. The second half is new since the previous
        # check.
        records = BLOCKS * next(iter(models.values())).records
        if records < _FIRST_CHECK_RECORDS or len(models) < 2:
            return []

        latest = {number: blocks.slice(BLOCKS // 2, BLOCKS) for number, blocks in models.items()}
        best = min(latest, key=lambda number: (mean_loss(latest[number]), number))

        previous_gaps = self._gaps
        self._gaps = {}
        # The risk is divided among the comparisons. It is doubled because only one side of an interval stops a trial.
        level = 1.0 - 2 * _RISK / (len(models) - 1)
        for number, blocks in latest.items():
            difference = loss_difference(blocks, latest[best], level=level)
            if difference is not None and difference.is_significant and difference.value > 0:
                self._gaps[number] = difference.value

        losers = []
        for number, gap in self._gaps.items():
            if number in previous_gaps:
                gain_per_doubling = previous_gaps[number] - gap
                if gap >= _DOUBLINGS * gain_per_doubling:
                    losers.append(number)
        return losers


class TrialMonitor(Protocol):
    """A thread-safe receiver of progress reports from the job configurations (trials) being compared."""

    def record(self, number: int, blocks: LossBlocks) -> None:
        """Report that a trial has reached an early-stopping check, with its loss sums so far."""
        ...

    def end_trial(self, number: int, *, at_end: bool) -> None:
        """Report that a trial has ended. `at_end` is True if it trained on the whole stream."""
        ...


class TrialPruner:
    """A TrialMonitor that stops the worse job configurations (trials) early, unless `keep_all` is set.

    settings: The number of trials.
    on_stop: Called with the number of a trial to stop. Set it before training starts.
    stopped: For each stopped trial, the loss sums of all trials that were running when it was stopped.
    """

    def __init__(self, settings: int, *, keep_all: bool) -> None:
        self.on_stop: Callable[[int], object] = lambda _: None
        self.stopped: dict[int, Mapping[int, LossBlocks]] = {}
        self._rule = None if keep_all else EarlyStopping()
        self._running = set(range(settings))
        # The reports of the undecided checks, by block size (which identifies the check) and then by trial number.
        self._snapshots: dict[int, dict[int, LossBlocks]] = {}
        self._lock = threading.Lock()

    def record(self, number: int, blocks: LossBlocks) -> None:
        """Record a trial's loss sums. Once all trials reach the same check, stop the losing ones."""
        if self._rule is None:
            return
        with self._lock:
            if number in self._running:
                self._snapshots.setdefault(blocks.records, {})[number] = blocks
                self._prune(self._rule)

    def end_trial(self, number: int, *, at_end: bool) -> None:
        # A trial that finished the stream has reported every check, and slower trials must still be compared with it.
        if at_end or self._rule is None:
            return
        with self._lock:
            self._running.discard(number)
            self._prune(self._rule)

    def _prune(self, rule: EarlyStopping) -> None:
        """Decide, in order, the checks that all running trials have reached. The caller must hold the lock."""
        for records in sorted(self._snapshots):
            reported = {
                n: blocks for n, blocks in self._snapshots[records].items() if n in self._running
            }
            if len(reported) < len(self._running):
                return
            del self._snapshots[records]
            if not reported:
                continue
            for number in rule.trials_to_stop(reported):
                self.stopped[number] = reported
                self._running.discard(number)
                self.on_stop(number)
