"""Run a mutant's tests, and decide whether they catch it."""

from __future__ import annotations

import signal
import time
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING

from tests.mutation.forks import Tests, collect_and_run, run_in_fork

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

# A test hangs if it uses this much CPU time and a multiple of its traced time, or if it waits this long.
_HANG_CPU_S = 5.0
_HANG_MULTIPLE = 5
_HANG_S = 90.0


@dataclass(frozen=True)
class Verdict:
    """`test` is the test that failed or hung, or None if the mutant survived."""

    test: str | None
    detail: str


def judge(
    tests: Tests, cpu_s: dict[str, float], limit_s: float, mutate: Callable[[], None]
) -> Verdict:
    """Run tests in the order of `cpu_s`, until one fails or they have used `limit_s` of CPU time."""

    def run() -> Iterator[tuple[str, str]]:
        mutate()
        began_s = time.process_time()
        for name, following in pairwise([*(name for name in cpu_s if name in tests.items), None]):
            if time.process_time() - began_s > limit_s:
                return
            yield name, "hangs or crashes"
            signal.setitimer(signal.ITIMER_PROF, _HANG_CPU_S + _HANG_MULTIPLE * cpu_s[name])
            has_passed, _ = tests.run(name, following)
            yield name, "passes" if has_passed else "fails"
            if not has_passed:
                return

    outcomes = {}
    try:
        for name, outcome in run_in_fork(run, _HANG_S):
            outcomes[name] = outcome  # noqa: PERF403
    except TimeoutError:
        pass  # the last outcome says so
    for name, outcome in outcomes.items():
        if outcome != "passes":
            return Verdict(name, f"{name} {outcome}")
    return Verdict(None, f"{len(outcomes)} of {len(cpu_s)} tests ran and passed")


def judge_at_import(cpu_s: dict[str, float], limit_s: float, mutate: Callable[[], None]) -> Verdict:
    """Judge a mutant in code that runs at import. The calling process must not have imported Trilith."""
    files, total_s = {}, 0.0
    for name, took_s in cpu_s.items():
        if total_s <= 2 * limit_s:  # traced times are longer
            files[name.partition("::")[0]] = None
        total_s += took_s

    def work(tests: Tests) -> Iterator[Verdict]:
        if tests.is_complete:
            yield judge(tests, cpu_s, limit_s, lambda: None)

    def run() -> list[Verdict]:
        mutate()
        return collect_and_run(files, work)

    if not files:
        return Verdict(None, "no test uses the module")
    return next(iter(list(run_in_fork(run))), Verdict(next(iter(cpu_s)), "an import fails"))


def judge_and_confirm(
    judge_with: Callable[[dict[str, float], float, Callable[[], None]], Verdict],
    cpu_s: dict[str, float],
    limit_s: float,
    mutate: Callable[[], None],
) -> Verdict:
    """Judge a mutant, and count a failure only if the test alone fails with the mutant and passes without it."""
    verdict = judge_with(cpu_s, limit_s, mutate)
    if verdict.test is None:
        return verdict
    alone = partial(judge_with, {verdict.test: cpu_s[verdict.test]}, _HANG_S)
    if alone(mutate).test is not None and alone(lambda: None).test is None:
        return verdict
    others = {name: took_s for name, took_s in cpu_s.items() if name != verdict.test}
    return judge_and_confirm(judge_with, others, limit_s, mutate)
