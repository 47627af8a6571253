"""Statistics of ids as inputs of a model: counts, rates and ages by window of event time, as they were just before each page.

A page is what somebody was shown at once. Its examples see nothing of what became of it, nor of each other. Training counts as it
goes; serving reads the same rows (ps.statistics) by the same kernels, and counts nothing.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.jit.decorators import BRIEF
from trilith.base.section import Duration, Name, Text, key, section
from trilith.model.features.statistic import VIEW, Counted, Statistic
from trilith.model.kernels import pages, tallies
from trilith.model.kernels.fids import cross_fids
from trilith.model.lookup import LookupBuilder
from trilith.ps.event_order import orders_of
from trilith.ps.kernels.tallies import MOST_TICK, TICK_S
from trilith.ps.statistics import LARGEST_NUMBER, Tally, parts_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.arrays import F32, F64, I64, U8, U32, U64, Bool
    from trilith.model.batch import Batch
    from trilith.model.features.rows import Rows
    from trilith.ps.kernels.tallies import TallyLayout

    # Rows of the table, float32[n, width], by id.
    Read = Callable[[U64], F32]
    # The ids of a feature by its name: one for each example, or a single one for all.
    Ids = Callable[[str], U64]

SUBJECT = "statistics"
# What a job file calls these.
VIEWS = "views"

_MEASURES = {
    "count": tallies.COUNT,
    "rate": tallies.RATE,
    "age": tallies.AGE,
    "since": tallies.SINCE,
    "mean": tallies.MEAN,
}
_CONTEXTS = {"": pages.PLAIN, "lead": pages.LEAD, "rank": pages.RANK, "size": pages.SIZE}
# Slots of the table that no feature has: of what all examples share, of pairs, and of what is acted on after what.
ALL_SLOT, PAIR_SLOT, AFTER_SLOT = 65_533, 65_534, 65_535
_IDENTITY = np.uint64((1 << 48) - 1)
EVERY_ID = np.uint64(ALL_SLOT << 48 | 1)
_TICK_US = 1_000_000 * TICK_S
_NO_PARTS = np.empty(0, np.uint32)
_NO_MEASURES = np.empty((0, 4), np.int64)
_NOTHING_COUNTED = np.empty((0, 0), np.float32)


@section
class StatisticsSection:
    """What the stream counts of ids, which the model is given beside them."""

    of: tuple[Name, ...] | None = key(
        "Features whose ids are counted; crosses count pairs. null: all that have one id for each example, and pairs of who looks and "
        "what is shown.",
        ["user", "item"],
        min_length=1,
        default=None,
    )
    windows: tuple[Duration, ...] = key(
        "Event time over which is counted, each an even number of seconds.",
        ["1h", "1d"],
        min_length=1,
        max_length=8,
        default=(600.0, 3_600.0, 86_400.0, 604_800.0),
    )
    count: tuple[Text, ...] | None = key(
        "What is measured of each id: `views` for how often and how lately it was shown, a label's name for how often and how lately "
        "that came of it, also as a share of the views. All are counted whichever are measured, so a store goes on when this changes. "
        "null: views and all labels.",
        ["views", "click"],
        min_length=1,
        default=None,
    )
    mean: tuple[Text, ...] = key(
        "Columns of numbers, such as ratings, whose mean over each window is given for each id; an id with few numbers is close to the "
        "mean of all. Records have the column, requests need none. A record without a number counts in no mean.",
        ["rating"],
        max_length=8,
        default=(),
    )


class Completed(NamedTuple):
    """inputs: float32[n, statistics]. fids: uint64[u], unique, and their rows as they are after the examples; counted: what these
    added to them. Both float32[u, width].
    """

    inputs: F32
    fids: U64
    rows: F32
    counted: F32


class _Seen(NamedTuple):
    """Examples in the order of the stream. pages: where they begin, and their end, int64[p + 1]. ticks, orders: int64[n]. happened:
    uint8[1 + labels, n]. parts: uint32, of their numbers.
    """

    pages: I64
    ticks: I64
    orders: I64
    happened: U8
    parts: U32


class _Known(NamedTuple):
    """Rows of what is counted of examples. places: int64[1 + counted, n], that of each id; -1: it has none. items: int64[n], 48 bits
    of what is shown, where that matters. fids: uint64[u], and rows: float32[u, width].
    """

    places: I64
    items: I64
    fids: U64
    rows: F32


@dataclass(frozen=True)
class Statistics:
    """The IDs that a job counts, and the model inputs that it derives from the counts.

    labels: the names of the counted labels. numbers: the columns whose means are taken.
    """

    counted: tuple[Counted, ...]
    inputs: tuple[Statistic, ...]
    labels: tuple[str, ...]
    windows_s: tuple[int, ...]
    numbers: tuple[str, ...] = ()

    @cached_property
    def tally(self) -> Tally:
        """How rows add up."""
        return Tally(1 + len(self.labels), self.windows_s, self.numbers)

    @cached_property
    def depend_on_slate(self) -> bool:
        """Whether a candidate's inputs depend on the other candidates of its slate."""
        return any(one.context for one in self.inputs)

    def numbers_of(self, rows: Rows) -> F64:
        """What is in the columns of numbers, float64[n, columns]; NaN: nothing. Rejects rows with anything else."""
        found = np.empty((rows.size, len(self.numbers)))
        for at, name in enumerate(self.numbers):
            numbers = rows.numbers(SUBJECT, name)
            found[:, at] = numbers.values
            if numbers.unreadable is not None:
                rows.reject(numbers.unreadable, SUBJECT, name, "is not a number")
            beyond = np.abs(numbers.values) > LARGEST_NUMBER
            rows.reject(beyond, SUBJECT, name, f"is beyond {LARGEST_NUMBER:g}")
        return found

    def complete(
        self,
        batch: Batch,
        groups: I64 | U64,
        read: Read,
        numbers: F64 | None = None,
        *,
        views: Bool | None = None,
        measures: bool = True,
    ) -> Completed:
        """The inputs of examples, and what they add to the rows. groups: n numbers, equal within a page. numbers: by numbers_of();
        None: there are none. views: bool[n], those that count as shown; None: all. measures: whether there are to be inputs.
        """
        n = batch.size
        begins, ticks = np.empty(n + 1, np.int64), np.empty(n, np.int64)
        # One kernel: numpy would let another thread have the interpreter at each step, and wait to get it back.
        count = tallies.outline(groups.view(np.uint64), batch.event_ts_us, begins, ticks)
        has_marks = any(one.after for one in self.counted)
        seen = _Seen(
            begins[:count],
            ticks,
            orders_of(batch.event_ts_us, batch.ranks) if has_marks else np.zeros(n, np.int64),
            self._happened(batch, views),
            _NO_PARTS if numbers is None else parts_of(numbers).reshape(-1),
        )
        known = self._look_up(
            n, lambda: seen, lambda name: batch.columns[name].fids, read, LookupBuilder({})
        )
        counted = np.zeros_like(known.rows)
        inputs = self._measure(seen, known, counted, self._measures if measures else _NO_MEASURES)
        return Completed(inputs, known.fids, known.rows, counted)

    def write_slates(
        self,
        out: F32,
        ids: Ids,
        now_us: int,
        read: Read,
        lookups: LookupBuilder,
        bounds: I64 | None = None,
    ) -> None:
        """Write the inputs of candidates into the last columns of out, float32[n, width]. Nothing is counted.

        bounds: where each slate begins, and the end of the last: int64[slates + 1]. None: all candidates are one slate.
        """
        n, tick = len(out), min(max(now_us // _TICK_US + 1, 1), MOST_TICK)

        def seen() -> _Seen:
            happened = np.zeros((1 + len(self.labels), n), np.uint8)
            slates = np.array([0, n]) if bounds is None else bounds
            return _Seen(slates, np.full(n, tick), np.zeros(n, np.int64), happened, _NO_PARTS)

        known = self._look_up(n, seen, ids, read, lookups)
        if out.size > BRIEF or bounds is not None:
            self.within(out)[:] = self._measure(seen(), known, _NOTHING_COUNTED, self._measures)
            return
        tallies.inputs_of_few(
            known.places,
            tick,
            _words(known.rows),
            self._layout,
            self._panes,
            self._measures,
            np.zeros(1 + len(self.labels) + len(self.numbers)),
            np.empty((len(self._measures), n), np.float32),
            self._contexts,
            np.empty(n, np.float32),
            out,
        )

    def _look_up(
        self, n: int, look: Callable[[], _Seen], ids: Ids, read: Read, lookups: LookupBuilder
    ) -> _Known:
        """The rows of all that is counted of n examples. look: says what is seen of these, where that matters."""
        plain = [one for one in self.counted if not one.after]
        fids = np.empty((1 + len(plain), n), np.uint64)
        fids[0] = EVERY_ID
        for at, one in enumerate(plain, 1):
            _write_fids(one, ids, fids[at])
        known, flat = lookups.unique(fids.reshape(-1))
        places, rows = flat.reshape(-1, n), read(known)
        after = next((one for one in self.counted if one.after), None)
        if after is None:
            return _Known(places, np.zeros(n, np.int64), known, rows)
        seen, (who, what) = look(), after.of
        shown = np.empty(n, np.uint64)
        shown[:] = ids(what)
        items = (shown & _IDENTITY).view(np.int64)
        last = np.empty(n, np.int64)
        marks, times, orders, lasts = np.empty((4, len(known)), np.int64)
        tallies.acted_on_last(
            places[1 + plain.index(Counted((who,)))],
            seen.pages,
            seen.ticks,
            seen.orders,
            seen.happened[1],
            items,
            _words(rows),
            self._layout,
            self._panes[-1],
            marks,
            times,
            orders,
            lasts,
            last,
        )
        pairs = np.empty(n, np.uint64)
        cross_fids(last.view(np.uint64), shown, np.uint64(AFTER_SLOT << 48), pairs)
        more, own = lookups.unique(pairs)
        own += len(known)
        own[last == 0] = -1
        return _Known(
            np.concatenate([places, own[None]]),
            items,
            np.concatenate([known, more]),
            np.concatenate([rows, read(more)]),
        )

    def _measure(self, seen: _Seen, known: _Known, counted: F32, measures: I64) -> F32:
        """The inputs, by some measures; the rows are moved on, and what that adds to them is noted in `counted`, if that has any."""
        measured = np.empty((len(measures), len(seen.ticks)), np.float32)
        tallies.measure(
            known.places,
            seen.pages,
            seen.ticks,
            seen.orders,
            seen.happened,
            seen.parts,
            known.items,
            _words(known.rows),
            _words(counted),
            self._layout,
            self._panes,
            measures,
            np.zeros(1 + len(self.labels) + len(self.numbers)),
            measured,
        )
        inputs = np.empty((measured.shape[1], len(self.inputs) if len(measures) else 0), np.float32)
        if len(measures):
            ordered = np.empty(measured.shape[1], np.float32)
            pages.within_pages(measured, seen.pages, self._contexts, ordered, inputs)
        return inputs

    @cached_property
    def _layout(self) -> TallyLayout:
        return self.tally.layout

    @cached_property
    def _panes(self) -> I64:
        return self.tally.panes

    def completed(self, batch: Batch, inputs: F32) -> Batch:
        """The batch with these for those of its statistics that nobody gave it."""
        dense = batch.dense.copy()
        own = self.within(dense)
        np.copyto(own, inputs, where=np.isnan(own))
        return replace(batch, dense=dense)

    def within(self, dense: F32) -> F32:
        """The statistics among dense inputs, whose last ones they are: float32[n, k], a view."""
        return dense[:, dense.shape[1] - len(self.inputs) :]

    @cached_property
    def names(self) -> tuple[str, ...]:
        """Of the inputs."""
        return tuple(one.name for one in self.inputs)

    def _happened(self, batch: Batch, views: Bool | None) -> U8:
        """uint8[1 + labels, n], whether each example was shown, and has each outcome."""
        happened = np.zeros((1 + len(self.labels), batch.size), np.uint8)
        happened[0] = 1 if views is None else views
        if batch.labels is not None:
            happened[1:] = (batch.labels.reshape(batch.size, -1) > 0).T
        return happened

    @cached_property
    def _measured(self) -> list[tuple[int, int, int, int]]:
        """Each measure once: number of the id, kind, outcome, window."""
        return [*dict.fromkeys(map(self._measure_of, self.inputs))]

    @cached_property
    def _measures(self) -> I64:
        return np.array(self._measured, np.int64).reshape(-1, 4)

    @cached_property
    def _contexts(self) -> I64:
        number = {measure: at for at, measure in enumerate(self._measured)}
        pairs = [(number[self._measure_of(one)], _CONTEXTS[one.context]) for one in self.inputs]
        return np.array(pairs, np.int64).reshape(-1, 2)

    def _measure_of(self, one: Statistic) -> tuple[int, int, int, int]:
        ordered = [*(c for c in self.counted if not c.after), *(c for c in self.counted if c.after)]
        outcomes = (VIEW, *self.labels)
        if one.measure == "mean":
            outcome = len(outcomes) + self.numbers.index(one.outcome)
        else:
            outcome = outcomes.index(one.outcome or VIEW)
        return (
            1 + ordered.index(one.of) if one.of.of else 0,
            _MEASURES[one.measure],
            outcome,
            self.windows_s.index(one.window_s) if one.window_s else 0,
        )


def believed(statistics: Statistics | None) -> tuple[str, ...]:
    """The columns that raw rows may have, and need not: what they say of statistics."""
    return () if statistics is None else statistics.names


def _write_fids(one: Counted, ids: Ids, out: U64) -> None:
    """out: the ids of one counted thing, uint64[n]."""
    first, *others = one.of
    out[:] = ids(first)
    for name in others:
        other = np.empty_like(out)
        other[:] = ids(name)
        cross_fids(out, other, np.uint64(PAIR_SLOT << 48), out)


def _words(rows: F32) -> U32:
    """Rows as kernels take them; a view."""
    return rows.reshape(-1).view(np.uint32)


def slots_of(counted: Sequence[Counted], slots: dict[str, int]) -> set[int]:
    """The slots of the table. slots: of features, by name."""
    single = {slots[one.of[0]] for one in counted if len(one.of) == 1}
    return {*single, ALL_SLOT, PAIR_SLOT, AFTER_SLOT}
