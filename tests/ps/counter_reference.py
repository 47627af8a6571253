"""Rows of tallies from a plain list of events: what ps.kernels.counters must come to, however it got there."""

from __future__ import annotations

from dataclasses import dataclass, field
from fractions import Fraction
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.kernels.counters import TICK_S

if TYPE_CHECKING:
    from trilith.base.arrays import U32
    from trilith.ps.state.counters import WindowedCounters

NEVER_S = 1 << 24
UNITS = 1 << 40


@dataclass(frozen=True, slots=True)
class Event:
    """That an id was seen at a tick, with what came of it. outcomes: bool by label. item: what was shown, as 48 bits. numbers: by
    column; None: there is none. order: see ps.event_order.
    """

    tick: int
    outcomes: tuple[bool, ...] = ()
    item: int = 0
    numbers: tuple[float | None, ...] = ()
    order: int = 0


@dataclass
class Events:
    """All that ever happened to one id."""

    counter: WindowedCounters
    events: list[Event] = field(default_factory=list)

    def current_status(self, tick: int) -> int:
        """The time that counts on a page of a tick: an id knows no earlier one than that of its last event."""
        return max(tick, self.last)

    @property
    def last(self) -> int:
        return max((event.tick for event in self.events), default=0)

    def panes(self, now: int, window_s: int, outcome: int) -> tuple[int, int]:
        """How often something happened in the pane that a tick lies in, and in the one before."""
        size = window_s // TICK_S
        found = [0, 0]
        for event in self.events:
            behind = (now - 1) // size - (event.tick - 1) // size
            if behind <= 1 and (outcome == 0 or event.outcomes[outcome - 1]):
                found[behind] += 1
        return found[0], found[1]

    def window(self, tick: int, window_s: int, outcome: int) -> float:
        """How often it happened in the window that ends on a page."""
        now, size = self.current_status(tick), window_s // TICK_S
        newest, before = self.panes(now, window_s, outcome)
        return newest + (1.0 - (now - 1) % size / size) * before

    def sums(self, now: int, window_s: int, column: int) -> list[tuple[int, int]]:
        """How many numbers there were, and how many units they make, in the pane that a tick lies in and in the one before."""
        size = window_s // TICK_S
        found = [(0, 0), (0, 0)]
        for event in self.events:
            behind, number = (now - 1) // size - (event.tick - 1) // size, event.numbers[column]
            if behind <= 1 and number is not None:
                many, total = found[behind]
                found[behind] = many + 1, total + round(Fraction(number) * UNITS)
        return found

    def numbers(self, tick: int, window_s: int, column: int) -> tuple[Fraction, Fraction]:
        """How many numbers there were in the window that ends on a page, and their sum."""
        now, size = self.current_status(tick), window_s // TICK_S
        (many, total), (many_before, before) = self.sums(now, window_s, column)
        left = 1 - Fraction((now - 1) % size, size)
        return many + left * many_before, (total + left * before) / UNITS

    def remembered(self, now: int, outcome: int = 0) -> list[Event]:
        """The events with an outcome in two panes of the longest window."""
        size = max(self.counter.windows_s) // TICK_S
        return [
            event
            for event in self.events
            if (now - 1) // size - (event.tick - 1) // size <= 1
            and (outcome == 0 or event.outcomes[outcome - 1])
        ]

    def age(self, tick: int) -> float:
        """One and the seconds since it was first seen."""
        known = self.remembered(self.current_status(tick))
        return _since(tick, min(event.tick for event in known)) if known else NEVER_S

    def since(self, tick: int, outcome: int) -> float:
        """One and the seconds since an outcome."""
        known = self.remembered(self.current_status(tick), outcome)
        return _since(tick, max(event.tick for event in known)) if known else NEVER_S

    def last_acted_item(self, tick: int) -> int:
        """The item that it acted on last; 0: none."""
        return self._last_action(tick).item

    def _last_action(self, tick: int) -> Event:
        known = self.remembered(self.current_status(tick), 1) if self.counter.outcomes > 1 else []
        return max(reversed(known), key=lambda event: (event.tick, event.order), default=Event(0))

    def row(self) -> U32:
        """The words of its row."""
        last, longest = self.last, max(self.counter.windows_s) // TICK_S
        outcomes = range(self.counter.outcomes)
        firsts = [0, 0]
        for event in sorted(self.remembered(last), key=lambda event: event.tick, reverse=True):
            firsts[(last - 1) // longest - (event.tick - 1) // longest] = event.tick
        times = [
            max((o.tick for o in self.remembered(last, outcome)), default=0) for outcome in outcomes
        ]
        mark, order = self.last_acted_item(last), self._last_action(last).order
        counts = []
        for window_s in self.counter.windows_s:
            counts += [
                count for outcome in outcomes for count in self.panes(last, window_s, outcome)
            ]
            for column in range(len(self.counter.numbers)):
                newest, before = (_parts(*pane) for pane in self.sums(last, window_s, column))
                counts += [part for both in zip(newest, before, strict=True) for part in both]
        return np.array(
            [
                last,
                *firsts,
                *times,
                mark & 0xFFFFFF,
                mark >> 24,
                *counts,
                order & 0x3FFFFFFF,
                order >> 30,
            ],
            dtype=np.uint32,
        )


def _parts(many: int, total: int) -> list[int]:
    """Words of 30 bits, the lowest first."""
    total %= 1 << 120
    return [
        *(many >> shift & 0x3FFFFFFF for shift in (0, 30)),
        *(total >> shift & 0x3FFFFFFF for shift in (0, 30, 60, 90)),
    ]


def _since(tick: int, before: int) -> float:
    return min(1.0 + max(tick - before, 0) * TICK_S, NEVER_S)
