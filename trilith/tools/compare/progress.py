"""The progress line of a comparison, and a warning when memory runs low."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base import formatting
from trilith.base.machine import free_memory_fraction

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.clock import Clock
    from trilith.tools.compare.trials import TrialProgress

# With less free memory, the system may kill the process.
_LEAST_FREE = 0.08


class ComparisonProgress:
    """A reporter that shows the trials' progress every `every_s` seconds."""

    def __init__(
        self,
        show: Callable[[str], None],
        notify: Callable[[str], None],
        clock: Clock,
        every_s: float,
    ) -> None:
        self._show = show
        self._notify = notify
        self._clock = clock
        self._every_s = every_s
        self._began_s = self._reported_s = clock.monotonic_s()
        self._has_warned = False

    def record(self, trials: Sequence[TrialProgress]) -> None:
        """Show the progress if it is due, and warn once if memory is low."""
        now_s = self._clock.monotonic_s()
        if not self._has_warned and free_memory_fraction() < _LEAST_FREE:
            self._has_warned = True
            self._notify(
                f"less than {100 * _LEAST_FREE:.0f} % of the memory is free, and {len(trials)} models "
                "are still growing; press Ctrl-C to stop and keep the results so far, then compare "
                "fewer trials at a time"
            )
        if now_s - self._reported_s >= self._every_s:
            self._reported_s = now_s
            self._show(progress_line(trials, now_s - self._began_s))


def progress_line(trials: Sequence[TrialProgress], elapsed_s: float) -> str:
    learning = [trial for trial in trials if trial.is_learning]
    examples = min((trial.examples for trial in learning), default=0)
    parts = [
        f"{elapsed_s:.1f} s",
        f"{examples:,} examples",
        f"{len(learning)} of {len(trials)} trials running",
    ]
    known = [(trial.loss, trial.name) for trial in learning if trial.loss is not None]
    if known:
        loss, name = min(known)
        parts.append(f"best loss {formatting.format_metric(loss)}: {name}")
    return "  ".join(parts)
