"""Seeded runs violate no invariant, replay exactly, and find bugs that are planted."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.simulation.invariants import BARRIER, FENCED, FINISHED, ONE_LEADER, RESTORES
from tests.simulation.planted import planted
from tests.simulation.run import run

GROUPS, RUNS = 4, 50
# A planted bug must be found within this many seeds. The search starts at 0 and ends at the first violation.
SEARCHED = 2_000


@pytest.mark.parametrize("group", range(GROUPS))
def test_no_seed_violates_an_invariant(group):
    counts = Counter()
    for seed in range(group * RUNS, (group + 1) * RUNS):
        outcome = run(seed)
        assert outcome.violation is None, f"replay: python -m tests.simulation --seed {seed}"
        counts += outcome.counts
    # The runs must really have met faults and completed operations.
    expected = {"kill", "hang", "messages lost", "store operations failed", "rollback", "reshard"}
    assert expected <= counts.keys()


def test_a_seed_gives_the_same_trace_twice_and_other_seeds_do_not():
    first, again = ([run(seed) for seed in seeds] for seeds in (range(8), reversed(range(8))))
    assert [(one.events, one.digest) for one in first] == [
        (one.events, one.digest) for one in reversed(again)
    ]
    assert len({one.digest for one in first}) == len(first)


@pytest.mark.system
def test_a_seed_replays_in_a_process_with_other_string_hashes():
    seed = 14
    replayed = subprocess.check_output(
        [sys.executable, "-m", "tests.simulation", "--seed", str(seed)],
        cwd=Path(__file__).parents[2],
        env={**os.environ, "PYTHONHASHSEED": "12345"},
        text=True,
    )
    outcome = run(seed)
    assert replayed.splitlines() == [*outcome.events, f"trace {outcome.digest}"]


@pytest.mark.parametrize(
    ("bug", "invariant"),
    [
        ("finished", FINISHED),
        pytest.param("election", ONE_LEADER, marks=pytest.mark.slow),
        pytest.param("commit", RESTORES, marks=pytest.mark.slow),
        pytest.param("fencing", FENCED, marks=pytest.mark.slow),
        pytest.param("barrier", BARRIER, marks=pytest.mark.slow),
        pytest.param("resharding", None, marks=pytest.mark.slow),  # it breaks several
    ],
    ids=lambda value: str(value).split()[0],
)
def test_a_planted_bug_is_found(bug, invariant):
    with planted(bug):
        found = next((one for one in map(run, range(SEARCHED)) if one.violation), None)
    assert found is not None
    assert found.violation is not None
    assert invariant in (None, found.violation.invariant)
    assert run(found.seed).violation is None, "the seed also fails without the bug"
