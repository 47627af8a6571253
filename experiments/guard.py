"""Test the guard on simulated months of traffic. It must accept clean streams and detect corrupted ones.

The script samples the per-window sums that workers would report, so a month takes seconds. Each seed gives a different
rate, daily and weekly cycle, trend, set of holidays and bursts, and fraction of new values.
"""

from __future__ import annotations

import argparse
import json
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from experiments.observed_stream import (
    COLUMNS,
    DAY_S,
    DAYS,
    POISONS,
    WINDOW_S,
    Season,
    Stream,
    season_of,
)
from experiments.report import show
from trilith.base.machine import available_cpus
from trilith.worker.guard.guard import Guard
from trilith.worker.guard.observation import Observation
from trilith.worker.guard.settings import GuardSection

if TYPE_CHECKING:
    from trilith.worker.guard.guard import Alarm

# 2024-01-01, a Monday.
BEGIN_S = 1_704_067_200.0
# Workers report twice a second; a tenth of a window is enough to see when an alarm comes.
LOOKS = 10


@dataclass(slots=True)
class Outcome:
    """seed, and what was wrong about it. alarms: false ones, as (day, figure). held_s: event time from the first bad example to
    the alarm; None: there was none. resumed_s: from the last bad one to the end of the alarm. let_go: whether it ended before.
    """

    seed: int
    poison: str = ""
    alarms: list[tuple[float, str]] = field(default_factory=list)
    held_s: float | None = None
    resumed_s: float | None = None
    let_go: bool = False
    metrics: tuple[str, ...] = ()


def clean_month(seed: int, season: Season | None = None, days: float = DAYS) -> Outcome:
    """A month without any fault; every fourth window is looked at before it is over, too."""
    stream, guard = Stream(season or season_of(seed), seed), Guard(COLUMNS, GuardSection(WINDOW_S))
    first, outcome = round(BEGIN_S / WINDOW_S), Outcome(seed)
    for window in range(round(days * DAY_S / WINDOW_S)):
        day = window * WINDOW_S / DAY_S
        moment = stream.at(day)
        alarms: tuple[Alarm, ...] = ()
        if window % 4:
            seen = stream.observe(moment, WINDOW_S)
        else:
            seen = stream.observe(moment, WINDOW_S / 4)
            alarms = guard.check_window(first + window, seen, 0.25)
            seen = seen.merged_with(stream.observe(moment, WINDOW_S * 3 / 4))
        alarms = alarms or guard.close_window(first + window, seen)
        if alarms:
            outcome.alarms += [(round(day, 3), alarm.figure) for alarm in alarms]
            guard.accept_as_normal()
    return outcome


def run_poisoned(
    task: tuple[int, str],
    season: Season | None = None,
    days: tuple[float, float] = (2, 5),
    warm_up_s: float = DAY_S,
    lasts_s: float = 7_200.0,
) -> Outcome:
    """So many good days, then bad data from any moment on, then as long good data again."""
    seed, name = task
    draw = np.random.default_rng([seed, 3])
    season = season or season_of(seed)
    # A window needs examples enough to say anything of them.
    season = replace(season, rate=max(season.rate, 5.0))
    stream, guard = Stream(season, seed), Guard(COLUMNS, GuardSection(WINDOW_S, warm_up_s))
    first, outcome = round(BEGIN_S / WINDOW_S), Outcome(seed, name)
    # What a stream is like changes from one look to the next.
    poll_s = WINDOW_S / LOOKS
    begin_s = round(draw.uniform(*days) * DAY_S / poll_s) * poll_s
    end_s = begin_s + lasts_s
    for window in range(round((end_s + lasts_s) / WINDOW_S)):
        seen = Observation.empty(COLUMNS)
        is_near = window * WINDOW_S > begin_s - 2 * WINDOW_S
        checks = LOOKS if is_near else 1
        for check in range(checks):
            at_s = window * WINDOW_S + check * WINDOW_S / checks
            moment = stream.at(at_s / DAY_S)
            if begin_s <= at_s < end_s:
                moment = POISONS[name](moment)
            seen = seen.merged_with(stream.observe(moment, WINDOW_S / checks))
            if check == checks - 1:
                alarms = guard.close_window(first + window, seen)
            else:
                alarms = guard.check_window(first + window, seen, (check + 1) / checks)
            now_s = at_s + WINDOW_S / checks
            if alarms and now_s <= begin_s:
                outcome.alarms += [(round(now_s / DAY_S, 3), alarm.figure) for alarm in alarms]
                guard.accept_as_normal()
            elif alarms and outcome.held_s is None:
                outcome.held_s, outcome.metrics = (
                    now_s - begin_s,
                    tuple(alarm.figure for alarm in alarms),
                )
            elif not alarms and outcome.held_s is not None and outcome.resumed_s is None:
                if now_s > end_s:
                    outcome.resumed_s = now_s - end_s
                else:
                    outcome.let_go = True
    return outcome


def parse_seed_range(text: str) -> range:
    """Of "begin:end"."""
    begin, end = text.split(":")
    return range(int(begin), int(end))


def main() -> None:
    """Run everything, two streams at a time."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--months", default="0:50", help="seed range for the clean months, as begin:end"
    )
    parser.add_argument(
        "--poisoned", default="0:5", help="seeds of the streams for each kind of corruption"
    )
    parser.add_argument(
        "--out", type=Path, default=Path("runs/experiments"), help="directory for the results"
    )
    options = parser.parse_args()
    with ProcessPoolExecutor(min(2, available_cpus())) as pool:
        months = list(pool.map(clean_month, parse_seed_range(options.months)))
        tasks = [(seed, name) for name in POISONS for seed in parse_seed_range(options.poisoned)]
        bad = list(pool.map(run_poisoned, tasks, chunksize=4))
    tripped = [month for month in months if month.alarms]
    print(f"clean months: {len(months)}, with a false alarm: {len(tripped)}")
    for month in tripped:
        print(f"  seed {month.seed}: {month.alarms[:5]}")
    rows = []
    for name in POISONS:
        own = [trial for trial in bad if trial.poison == name]
        held = [trial.held_s for trial in own if trial.held_s is not None]
        in_time = sum(held_s <= WINDOW_S for held_s in held)
        resumed = [trial.resumed_s for trial in own if trial.resumed_s is not None]
        rows.append(
            [
                name,
                f"{in_time} of {len(own)}",
                f"{np.median(held or [np.nan]):.0f} s",
                f"{max(held, default=np.nan):.0f} s",
                f"{len(resumed)}, {np.median(resumed or [np.nan]):.0f} s",
                sum(trial.let_go for trial in own),
            ]
        )
    show(
        ["poison", "held within a window", "median", "longest", "resumed", "released too early"],
        rows,
    )
    options.out.mkdir(parents=True, exist_ok=True)
    metrics = {
        "clean": [(trial.seed, trial.alarms) for trial in months],
        "poisoned": [
            (
                trial.poison,
                trial.seed,
                trial.held_s,
                trial.resumed_s,
                trial.let_go,
                trial.metrics,
                trial.alarms,
            )
            for trial in bad
        ],
    }
    (options.out / "guard.json").write_text(json.dumps(metrics, indent=1) + "\n")


if __name__ == "__main__":
    main()
