"""Run many seeds on several cores, and summarize what they covered."""

from __future__ import annotations

import gc
import multiprocessing
import os
import sys
import time
from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from tests.simulation.balance.planted import planted_loss
from tests.simulation.balance.run import run_balance
from tests.simulation.planted import planted_bug
from tests.simulation.run import run
from tests.unsynced import disable_fsync

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from multiprocessing.pool import Pool

    from tests.simulation.run import Outcome

_PROGRESS_S = 10.0
_PORTION = 2_000
# The seed, its violation, its counts and its CPU seconds.
_Result = tuple[int, str | None, Counter[str], float]


@dataclass
class Sweep:
    """The results of a range of seeds. `violations` has a message for each failing seed."""

    first_seed: int
    is_balance: bool = False
    runs: int = 0
    seconds: float = 0.0
    cpu_seconds: float = 0.0
    violations: dict[int, str] = field(default_factory=dict)
    counts: Counter[str] = field(default_factory=Counter)

    def __str__(self) -> str:
        lines = [
            (
                f"{self.runs:,} simulated runs from seed {self.first_seed} in {self.seconds:.0f} s "
                f"({self.runs / self.seconds:.1f} a second, {self.runs / self.cpu_seconds:.1f} a CPU "
                f"second): {len(self.violations)} violations"
            ),
            *(f"  {name:<32}{count:>14,}" for name, count in sorted(self.counts.items())),
            *(f"seed {seed}: {message}" for seed, message in self.violations.items()),
        ]
        if self.violations:
            command = "python -m tests.simulation" + " --balance" * self.is_balance
            lines.append(f"replay one: {command} --seed {min(self.violations)}")
        return "\n".join(lines)


def sweep(
    seeds: range,
    budget_s: float = float("inf"),
    bug: str | None = None,
    *,
    is_balance: bool = False,
) -> Sweep:
    """Run the seeds in order, until they or the time budget are used up. See run_seed() for the other arguments."""
    found, began_s = Sweep(seeds.start, is_balance), time.monotonic()
    reported_s = began_s
    processes = len(os.sched_getaffinity(0))
    with multiprocessing.get_context("spawn").Pool(processes, _prepare) as pool:
        for seed, message, counts, cpu_s in _results(pool, partial(_run, bug, is_balance), seeds):
            now_s = time.monotonic()
            found.runs, found.seconds = found.runs + 1, now_s - began_s
            found.cpu_seconds += cpu_s
            found.counts += counts
            if message is not None:
                found.violations[seed] = message
            if now_s - reported_s >= _PROGRESS_S:
                reported_s = now_s
                print(f"{found.runs:,} runs, {len(found.violations)} violations", file=sys.stderr)
            if found.seconds >= budget_s:
                break
    return found


def _results(pool: Pool, run_one: Callable[[int], _Result], seeds: range) -> Iterator[_Result]:
    """Submit the seeds in portions: a pool would queue all of them at once."""
    for first in range(0, len(seeds), _PORTION):
        yield from pool.imap(run_one, seeds[first : first + _PORTION])


def _prepare() -> None:
    disable_fsync()
    gc.collect()
    gc.freeze()  # so that collections need not visit the imported modules


def run_seed(seed: int, bug: str | None, *, is_balance: bool) -> Outcome:
    """Simulate the control plane, or the records of a closed loop if `is_balance`. bug: The name of one to plant."""
    simulate, plant = (run_balance, planted_loss) if is_balance else (run, planted_bug)
    with nullcontext() if bug is None else plant(bug):
        return simulate(seed)


def _run(bug: str | None, is_balance: bool, seed: int) -> _Result:
    began_s = time.process_time()
    outcome = run_seed(seed, bug, is_balance=is_balance)
    message = None if outcome.violation is None else str(outcome.violation)
    return seed, message, outcome.counts, time.process_time() - began_s
