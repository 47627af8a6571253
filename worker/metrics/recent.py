"""One label's metrics in the newest windows of event time, overall and for each slice."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.worker.metrics.groups import GroupedSums
from trilith.worker.metrics.number_sums import NumberSums
from trilith.worker.metrics.scored_examples import ScoredExamples
from trilith.worker.metrics.sums import ScoreSums
from trilith.worker.metrics.user_auc import LEAST_CAPACITY, UserSample

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from trilith.base.arrays import U64
    from trilith.worker.metrics.spec import MetricsSpec

# Two windows make up the recent period, and two more the earlier one.
KEPT_WINDOWS = 4
# A column has at most this many slices beside "(other)", which bounds the status and the series in Prometheus.
MOST_SLICES = 200
# The capacity of the sample of users of the whole run, and of a period of several windows.
MOST_USER_CELLS = KEPT_WINDOWS * LEAST_CAPACITY
# Examples are buffered and added this many at a time, for speed.
_ADDED_TOGETHER = 8_192
# The index of the only row in the sums of all examples.
_FIRST = np.zeros(1, np.int64)


class PeriodSums:
    """The sums of one or more windows. Unlike those of a closed window, they can be merged without losing the AUC.

    latest_us: The latest event time of the examples.
    """

    def __init__(self, spec: MetricsSpec, user_cells: int = LEAST_CAPACITY) -> None:
        self._user_column = spec.user_column
        self.latest_us = 0
        self.overall: Any = NumberSums(1) if spec.of_numbers else ScoreSums(1, spec.window_bins)
        capacity = min(spec.group_capacity, MOST_SLICES)
        bins = None if spec.of_numbers else spec.group_bins
        self.groups = {column: GroupedSums(capacity, bins) for column in spec.group_by}
        self.users = UserSample(user_cells) if spec.measures_users else None

    def add(self, examples: ScoredExamples) -> None:
        self.latest_us = max(self.latest_us, int(examples.event_ts_us.max()))
        self.overall.add(examples.logits, examples.targets, weights=examples.weights)
        for column, sums in self.groups.items():
            sums.update(
                examples.groups[column], examples.logits, examples.targets, examples.weights
            )
        if self.users is not None:
            self.users.add(examples)

    def merge(self, other: PeriodSums) -> None:
        self.latest_us = max(self.latest_us, other.latest_us)
        self.overall.add_rows(other.overall, _FIRST, _FIRST)
        for column, sums in self.groups.items():
            sums.merge(other.groups[column])
        if self.users is not None and other.users is not None:
            self.users.merge(other.users)

    def forget(self, ids: Mapping[str, U64]) -> bool:
        """Remove the deleted IDs, which are given by column. Return whether there were any."""
        changes = [self.groups[column].forget(ids[column]) for column in ids.keys() & self.groups]
        if self.users is not None and self._user_column and self._user_column in ids:
            changes.append(self.users.forget(ids[self._user_column]))
        return any(changes)

    def to_dict(self) -> dict[str, Any]:
        return {
            "latest_us": self.latest_us,
            "overall": self.overall.to_dict(),
            "groups": {column: sums.to_dict() for column, sums in self.groups.items()},
            "users": None if self.users is None else self.users.to_dict(),
        }

    def load(self, state: Mapping[str, Any]) -> None:
        self.latest_us = int(state["latest_us"])
        self.overall.load(state["overall"])
        for column, sums in self.groups.items():
            sums.load(state["groups"][column])
        if self.users is not None:
            self.users.load(state["users"])


class RecentWindows:
    """The sums of the KEPT_WINDOWS newest windows that have examples, by number (event time // window length).

    These windows never close. An example counts in its window however late it arrives, so a kept window has all its
    examples, for any order and any number of workers. If the spec has no windows, the window 0 has all examples.
    """

    def __init__(self, spec: MetricsSpec) -> None:
        self.spec = spec
        self._pending: list[ScoredExamples] = []
        self._pending_size = 0
        # A window is in one or both of these. Most readers of a saved state need no window, and most updates change
        # only one, so windows are decoded and encoded on demand.
        self._decoded: dict[int, PeriodSums] = {}
        self._encoded: dict[int, Mapping[str, Any]] = {}

    def update(self, examples: ScoredExamples) -> None:
        """Add examples, whose arrays must not change afterward."""
        if not len(examples.logits):
            return
        self._pending.append(examples)
        self._pending_size += len(examples.logits)
        if self._pending_size >= _ADDED_TOGETHER:
            self._flush()

    def numbers(self) -> list[int]:
        """Return the numbers of the kept windows in ascending order."""
        self._flush()
        return sorted({*self._decoded, *self._encoded})

    def examples(self, number: int) -> int:
        """Return the number of examples in a window, or 0 if it is not kept."""
        return int(self._window(number).overall.examples[0]) if number in self.numbers() else 0

    def overlaid_with(self, other: RecentWindows) -> RecentWindows:
        """Return a copy in which the other's windows replace those with the same numbers."""
        windows = self.to_dict()
        windows |= {key: window for key, window in other.to_dict().items() if key in windows}
        overlaid = RecentWindows(self.spec)
        overlaid.load(windows)
        return overlaid

    def combine(self, numbers: Collection[int]) -> PeriodSums:
        """Return the sums of these kept windows."""
        self._flush()
        period = PeriodSums(self.spec, MOST_USER_CELLS)
        for number in sorted(numbers):
            period.merge(self._window(number))
        return period

    def merge(self, other: RecentWindows) -> None:
        self._flush()
        for number in self._keep_newest(other.numbers()):
            self._window_to_change(number).merge(other._window(number))

    def forget(self, ids: Mapping[str, U64]) -> bool:
        """Remove the deleted IDs, which are given by column. Return whether there were any."""
        changes = [self._window_to_change(number).forget(ids) for number in self.numbers()]
        return any(changes)

    def to_dict(self) -> dict[str, Any]:
        numbers = self.numbers()
        for number in numbers:
            if number not in self._encoded:
                self._encoded[number] = self._decoded[number].to_dict()
        # The keys of a saved state must be strings.
        return {str(number): self._encoded[number] for number in numbers}

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore the result of to_dict() into this empty object."""
        self._encoded = {int(number): window for number, window in state.items()}

    def _flush(self) -> None:
        if not self._pending:
            return
        examples = ScoredExamples.concatenate(self._pending)
        self._pending = []
        self._pending_size = 0

        first = int(examples.event_ts_us.min()) // self.spec.window_us
        last = int(examples.event_ts_us.max()) // self.spec.window_us
        if first == last:  # the usual case
            for number in self._keep_newest([last]):
                self._window_to_change(number).add(examples)
            return

        numbers = examples.event_ts_us // self.spec.window_us
        for number in self._keep_newest(np.unique(numbers)[-KEPT_WINDOWS:].tolist()):
            self._window_to_change(number).add(examples.select(numbers == number))

    def _keep_newest(self, arriving: Collection[int]) -> list[int]:
        """Drop the windows that the arriving ones displace, and return the arriving ones that are new enough to keep."""
        numbers = sorted({*self._decoded, *self._encoded, *arriving})
        for number in numbers[:-KEPT_WINDOWS]:
            self._decoded.pop(number, None)
            self._encoded.pop(number, None)
        return [number for number in numbers[-KEPT_WINDOWS:] if number in arriving]

    def _window(self, number: int) -> PeriodSums:
        if number not in self._decoded:
            window = PeriodSums(self.spec)
            if number in self._encoded:
                window.load(self._encoded[number])
            self._decoded[number] = window
        return self._decoded[number]

    def _window_to_change(self, number: int) -> PeriodSums:
        window = self._window(number)
        self._encoded.pop(number, None)
        return window
