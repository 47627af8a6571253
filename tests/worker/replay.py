"""What the stream counts of ids, from a plain list of pages: inputs of every example, and the rows in the end."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass, field
from functools import cache
from itertools import groupby
from typing import TYPE_CHECKING, Any

import numpy as np

from tests.ps.counter_reference import Event, Events
from trilith.model.features.statistic import VIEW
from trilith.model.features.statistics import ALL_SLOT, PAIR_SLOT
from trilith.model.fids import make_fid
from trilith.model.kernels.fids import cross_fids
from trilith.ps.kernels.counters import TICK_S

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from trilith.base.arrays import F32, U32
    from trilith.model.features.statistic import CounterKey, Statistic
    from trilith.model.features.statistics import Statistics

AFTER_SLOT = 65_535
IDENTITY = (1 << 48) - 1
ALL = ALL_SLOT << 48 | 1


@dataclass(frozen=True, slots=True)
class Example:
    """One thing shown. ids: by feature. labels, numbers: None where it has none. page: equal for what was shown at once."""

    time_s: int
    page: Any
    ids: dict[str, Any]
    labels: tuple[int | None, ...]
    numbers: tuple[float | None, ...] = ()

    @property
    def tick(self) -> int:
        return self.time_s // TICK_S + 1


@dataclass
class Replay:
    """slots: of features, by name."""

    statistics: Statistics
    slots: dict[str, int]
    known: dict[int, Events] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.known = defaultdict(lambda: Events(self.statistics.rule))

    def learn(self, examples: Iterable[Example]) -> F32:
        """Count all examples of a stream, and return the inputs that each sees: float32[n, inputs]."""
        seen = [
            self._page(list(page))
            for _, page in groupby(examples, key=lambda example: example.page)
        ]
        return np.concatenate([np.empty((0, len(self.statistics.inputs)), np.float32), *seen])

    def rows(self, now_s: int) -> dict[int, U32]:
        """Of ids that were seen within two of the longest windows, by fid."""
        keep_s = 2 * max(self.statistics.windows_s)
        return {
            key: events.row()
            for key, events in self.known.items()
            if events.last and events.last * TICK_S > now_s - keep_s
        }

    def _page(self, page: Sequence[Example]) -> F32:
        tick = page[0].tick
        own = [self._ids(example, tick) for example in page]
        inputs = [
            self._in_context([self._measure(statistic, ids, tick) for ids in own], statistic)
            for statistic in self.statistics.inputs
        ]
        self.count(page)
        return np.array(inputs, np.float32).T.reshape(len(page), -1)

    def count(self, page: Sequence[Example]) -> None:
        """Count what was shown at once."""
        own = [self._ids(example, page[0].tick) for example in page]
        has_marks = any(key.after for key in self.statistics.counted)
        for example, ids in zip(page, own, strict=True):
            event = Event(
                example.tick,
                tuple(bool(label) for label in example.labels),
                self._item(example),
                example.numbers,
                example.time_s % TICK_S * 1_000_000 << 39 if has_marks else 0,
            )
            for key in {ALL, *ids.values()} - {0}:
                self.known[key].events.append(event)

    def _ids(self, example: Example, tick: int) -> dict[CounterKey, int]:
        """The fid of each counted thing; 0: it has none."""
        found = {}
        for counted in self.statistics.counted:
            own = [make_fid(self.slots[name], example.ids[name]) for name in counted.of]
            if counted.after:
                mark = self.known[own[0]].last_acted_item(tick)
                found[counted] = crossed(mark, own[1], AFTER_SLOT) if mark else 0
            else:
                found[counted] = own[0] if len(own) == 1 else crossed(own[0], own[1], PAIR_SLOT)
        return found

    def _item(self, example: Example) -> int:
        after = [key for key in self.statistics.counted if key.after]
        if not after:
            return 0
        name = after[0].of[1]
        return make_fid(self.slots[name], example.ids[name]) & IDENTITY

    def _measure(self, statistic: Statistic, ids: dict[CounterKey, int], tick: int) -> float:
        events = self.known[ids[statistic.of]] if statistic.of.of else self.known[ALL]
        if statistic.of.of and ids[statistic.of] == 0:
            events = Events(self.statistics.rule)
        if statistic.measure == "mean":
            return self._mean(events, statistic, tick)
        outcome = [VIEW, *self.statistics.labels].index(statistic.outcome or VIEW)
        if statistic.measure == "age":
            return events.age(tick)
        if statistic.measure == "since":
            return events.since(tick, outcome)
        window_s = statistic.window_s or self.statistics.windows_s[0]
        found = events.window(tick, window_s, outcome)
        if statistic.measure == "count":
            return 1.0 + found
        longest = max(self.statistics.windows_s)
        views, acted = (self.known[ALL].window(tick, longest, index) for index in (0, outcome))
        usual = (acted + 1.0) / (max(views, acted) + 10.0)
        others = max(events.window(tick, window_s, 0) - found, 0.0)
        return (found + 10.0 * usual) / (others + 10.0 * (1.0 - usual))

    def _mean(self, events: Events, statistic: Statistic, tick: int) -> float:
        """As if there were ten more numbers, each the mean of all."""
        column = self.statistics.numbers.index(statistic.outcome)
        many, total = events.numbers(tick, statistic.window_s, column)
        longest = max(self.statistics.windows_s)
        of_all, total_of_all = self.known[ALL].numbers(tick, longest, column)
        if of_all:
            many, total = many + 10, total + 10 * total_of_all / of_all
        return float(total / many) if many else math.nan

    @staticmethod
    def _in_context(measured: list[float], statistic: Statistic) -> list[float]:
        context = statistic.context
        if context == "size":
            return [float(len(measured))] * len(measured)
        if statistic.measure != "mean":
            measured = [binary_logarithm(value) for value in measured]
        values = np.array(measured, np.float32).astype(float)
        if context == "lead":
            return list(values - values.mean())
        if context == "rank":
            return [
                ((values < value).sum() + (values == value).sum() / 2) / len(values)
                if value == value
                else value
                for value in values
            ]
        return list(values)


def binary_logarithm(positive: float) -> float:
    """Straight between two powers of 2, and 127 more than that of mathematics."""
    fraction, power = math.frexp(np.float32(positive))
    return 127 + power - 1 + 2 * fraction - 1


@cache
def crossed(left: int, right: int, slot: int) -> int:
    """The fid of a pair."""
    out = np.empty(1, np.uint64)
    cross_fids(
        np.array([left], np.uint64), np.array([right], np.uint64), np.uint64(slot << 48), out
    )
    return int(out[0])
