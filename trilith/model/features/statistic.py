"""Statistic features, which are model inputs such as counts and rates computed per ID from the stream."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Literal

import numpy as np

from trilith.base.section import section
from trilith.base.units import format_duration
from trilith.model.columns.numbers import parse_numbers
from trilith.model.features.feature import DenseFeature

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.model.features.rows import InputRows

Measure = Literal[
    "count",
    "rate",
    "age",
    "since",
    "mean",
    "odds",
    "any positive",
    "any negative",
    "seen",
    "shrunk odds",
]
Context = Literal["", "lead", "rank", "size"]
# The outcome that every example has: the item was shown.
VIEW = "view"


@dataclass(frozen=True, slots=True)
class CounterKey:
    """The ID feature, or pair of ID features, by which a statistic is grouped.

    If `after` is True, `of` is (user, item), and counts are grouped by the user's last acted-on item and the
    shown item.
    """

    of: tuple[str, ...]
    after: bool = False

    @property
    def name(self) -> str:
        """The key's name, such as "user & item", which is the prefix of its statistics' names."""
        return (" > " if self.after else " & ").join(self.of)


@cache
def _statistic_name(of: CounterKey, outcome: str, measure: str, window_s: int, context: str) -> str:
    """Return a statistic's name. It is cached because every batch needs all names."""
    window = format_duration(window_s) if window_s else ""
    return " ".join(part for part in (of.name, outcome, measure, window, context) if part)


@section
class Statistic(DenseFeature):
    """A model input computed from the stream, such as an item's click rate over the last hour.

    `outcome` is VIEW, a label or an averaged column. A record column with the statistic's name overrides it.

    `window_s` is 0 if the measure has no window. `context` selects the plain value (""), its lead or rank among the
    items of the slate, or the size of the slate.
    """

    kind = "statistic"
    reads = "values"

    of: CounterKey
    measure: Measure
    outcome: str = ""
    window_s: int = 0
    context: Context = ""

    @property
    def name(self) -> str:
        """The statistic's name, such as "item click rate 1h rank"."""
        return _statistic_name(self.of, self.outcome, self.measure, self.window_s, self.context)

    @property
    def normalised(self) -> bool:
        return True

    @property
    def neutral_input(self) -> float:
        return float("nan")

    def checkpointed_settings(self) -> dict[str, str]:
        after = ("after",) if self.of.after else ()
        return {"scale": "learned", "ids": ", ".join((*self.of.of, *after))}

    def extract(self, rows: InputRows) -> F32:
        """Return the statistic's logged values from the rows, with NaN where it must still be computed."""
        column = rows.optional_column(self.name, self.name)
        if column is None:
            return np.full(rows.size, np.nan, np.float32)
        # The job's own missing-value markers do not apply to logged statistics.
        numbers = parse_numbers(column)
        with np.errstate(over="ignore"):
            values = numbers.values.astype(np.float32)
        bad = np.isinf(values)
        if numbers.unreadable is not None:
            bad |= numbers.unreadable
        if bad.any():
            rows.reject(bad, self.name, self.name, "is no finite number")
        return values
