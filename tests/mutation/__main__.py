"""Measure how many one-line bugs the tests catch: `make mutation`. See CONTRIBUTING.md."""

from __future__ import annotations

import argparse
import os
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING

from tests.mutation.forks import Tests, collect_and_run, run_in_fork, warm_up
from tests.mutation.mutants import Mutant, imported_functions, random_mutants
from tests.mutation.source import PACKAGES, ROOT
from tests.mutation.trace import Trace, record
from tests.mutation.verdicts import Verdict, judge, judge_and_confirm, judge_at_import

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

# The packages' own tests, and a few quick others. Those marked `ray` or `slow` are left out.
TESTS = (
    *(f"{package.removeprefix('trilith/')}/test_*.py" for package in PACKAGES),
    "job/test_job_store.py",
    "e2e/changes/test_warm_start.py",
    "e2e/changes/test_earlier_stores.py",
    "e2e/sources/test_unusable_data.py",
)


def traced_files() -> list[Path]:
    return [path for pattern in TESTS for path in sorted((ROOT / "tests").glob(pattern))]


def judge_all(mutants: list[Mutant], limit_s: float) -> list[Verdict]:
    """Judge the mutants, and print each verdict."""

    def chosen(trace: Trace, mutant: Mutant) -> dict[str, float]:
        return {name: trace.cpu_s[name] for name in trace.tests_for(mutant.statement)}

    def in_functions(tests: Tests) -> Iterator[Verdict]:
        if not tests.is_complete:
            raise SystemExit("some tests cannot be collected; run pytest on them to see why")
        warm_up()
        record(tests)
        trace, functions = Trace(traced_files()), imported_functions()
        for mutant in mutants:
            if mutant.statement.function:
                mutate = partial(mutant.patch_functions, functions[mutant.path])
                verdict = judge_and_confirm(
                    partial(judge, tests), chosen(trace, mutant), limit_s, mutate
                )
                yield _print_verdict(mutant, verdict)

    verdicts = list(run_in_fork(lambda: collect_and_run(map(str, traced_files()), in_functions)))
    trace = Trace(traced_files())
    for mutant in mutants:
        if not mutant.statement.function:
            verdict = judge_and_confirm(
                judge_at_import, chosen(trace, mutant), limit_s, mutant.patch_import
            )
            verdicts.append(_print_verdict(mutant, verdict))
    return verdicts


def _print_verdict(mutant: Mutant, verdict: Verdict) -> Verdict:
    outcome = "caught" if verdict.test else "SURVIVED"
    print(f"{outcome} {mutant.path}:{mutant.line}: {verdict.detail}", flush=True)
    print(mutant.describe(), flush=True)
    return verdict


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    parser.add_argument("--seed", type=int, required=True, help="the seed of the sample")
    parser.add_argument("--mutants", type=int, default=60, help="the size of the sample")
    parser.add_argument(
        "--limit",
        type=float,
        default=10.0,
        help="CPU seconds of tests after which a mutant has survived",
    )
    options = parser.parse_args()
    os.environ["OPENBLAS_NUM_THREADS"] = "1"
    mutants = list(islice(random_mutants(options.seed), options.mutants))
    verdicts = judge_all(mutants, options.limit)
    if len(verdicts) < len(mutants):
        raise SystemExit("the run is incomplete; see the error above")
    caught = sum(verdict.test is not None for verdict in verdicts)
    print(f"seed {options.seed}: {caught} of {len(mutants)} mutants were caught")


if __name__ == "__main__":
    main()
