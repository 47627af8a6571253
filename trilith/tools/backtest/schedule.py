"""Divide a log into retraining periods, and find the labels that are known at the start of each."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np

from trilith.base import formatting
from trilith.base.errors import ArgumentError
from trilith.base.units import format_duration
from trilith.job.errors import ClusterError

if TYPE_CHECKING:
    from trilith.base.arrays import I64

_US = 1_000_000
# Without --every, the period is the first of these that leaves _ENOUGH_PERIODS periods to score.
DEFAULT_PERIODS_S = (86_400, 21_600, 3_600, 600, 60, 10, 1)
_ENOUGH_PERIODS = 2
# A period is scored only if this many labels are known at its start.
LEAST_LABELS = 100
# An example is out of order if it follows one that is later by this share of a period (an hour of a day).
_SLACK = 1 / 24
# With a larger share of such examples, the online replay is too unrealistic to be compared.
_MOST_UNORDERED = 0.05


class ScheduleError(ClusterError, ArgumentError):
    """A log cannot be divided into retraining periods."""


@dataclass(frozen=True, slots=True)
class RetrainingPeriod:
    """The time from one retraining to the next. Both arrays hold row numbers of the log.

    known: The examples whose labels arrived before `begin_us`, in the order of arrival.
    scored: The examples of the period, in the order of event time.
    number: How many periods with examples come before this one.
    """

    begin_us: int
    known: I64
    scored: I64
    number: int


@dataclass(frozen=True, slots=True)
class Schedule:
    """The periods to score.

    total: The number of periods that have examples. usable: The number that could be scored.
    unordered: The number of examples that came after a much later example.
    """

    every_s: float
    periods: tuple[RetrainingPeriod, ...]
    total: int
    usable: int
    unordered: int


def build_schedule(
    event_us: I64, known_us: I64, behind_us: I64, every_s: float | None, max_periods: int
) -> Schedule:
    """Return the periods of a non-empty log, counted from its first event. Raises ScheduleError.

    event_us, known_us: The times of each event and of its label's arrival, in the order of training.
    behind_us: How far each example is behind an earlier one in the log.
    every_s: The length of a period, or None for a day, or less if the log is short.
    max_periods: If more periods can be scored, one is drawn from each of this many equal parts of the log.
    """
    by_event = np.argsort(event_us, kind="stable")
    by_arrival = np.argsort(known_us, kind="stable")
    events = event_us[by_event]
    arrivals = known_us[by_arrival]

    # Take the first length that gives enough usable periods, or else the last one.
    lengths_s = DEFAULT_PERIODS_S if every_s is None else (every_s,)
    for length_s in lengths_s:
        length_us = round(length_s * _US)
        # Only periods with events are listed. `numbers` counts lengths since the first event, and `starts` has the
        # index in `events` of the first event of each period.
        numbers, starts = np.unique((events - events[0]) // length_us, return_index=True)
        begins_us = events[0] + numbers * length_us
        # A label that arrives exactly at the start of a period is too late for it.
        known_counts = np.searchsorted(arrivals, begins_us, side="left")
        usable = np.flatnonzero(known_counts >= LEAST_LABELS)
        if len(usable) >= _ENOUGH_PERIODS:
            break

    unordered = int(np.count_nonzero(behind_us > _SLACK * length_us))
    if unordered > _MOST_UNORDERED * len(events):
        raise ScheduleError(
            f"the log is not in time order: {unordered:,} of {len(events):,} examples are over "
            f"{formatting.format_elapsed(_SLACK * length_s)} older than an earlier one, so the replay is not "
            "realistic; set source.order_by to the column of the event time"
        )
    if not len(usable):
        raise ScheduleError(_too_short_message(events, arrivals, length_s))

    ends = np.append(starts[1:], len(events))
    periods = tuple(
        RetrainingPeriod(
            begin_us=int(begins_us[period]),
            known=by_arrival[: known_counts[period]],
            scored=by_event[starts[period] : ends[period]],
            number=period,
        )
        for period in _stratified_sample(usable, max_periods)
    )
    return Schedule(length_s, periods, total=len(numbers), usable=len(usable), unordered=unordered)


def _stratified_sample(values: I64, most: int) -> list[int]:
    """Draw one value from each of `most` equal parts. A fixed stride could always hit the same weekday."""
    parts = min(most, len(values))
    cuts = np.arange(parts + 1) * len(values) // parts
    random = np.random.default_rng(0)
    return [int(values[random.integers(begin, end)]) for begin, end in pairwise(cuts)]


def _too_short_message(events: I64, arrivals: I64, every_s: float) -> str:
    """Explain why no period can be scored."""
    span = formatting.format_elapsed((events[-1] - events[0]) / _US)
    known = int(np.searchsorted(arrivals, events[-1]))
    if known < LEAST_LABELS:
        return (
            f"only {formatting.format_count(known, 'label')} arrived before the last event of the log, which "
            f"spans {span}, and retraining needs {LEAST_LABELS}; use a longer log, and check event_time "
            "and the label delay"
        )
    return (
        f"the log spans {span}, so no period of {format_duration(every_s)} starts after the first "
        f"{LEAST_LABELS} labels have arrived; use a longer log or a shorter --every"
    )
