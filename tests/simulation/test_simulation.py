"""Seeded runs violate no invariant, replay exactly, and find bugs that are planted."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.simulation.planted import BUGS, PLANTED
from tests.simulation.run import run
from tests.simulation.search import SEARCHED, recorded_first, search

GROUPS, RUNS = 4, 50


@pytest.mark.parametrize("group", range(GROUPS))
def test_no_seed_violates_an_invariant(group):
    counts = Counter()
    for seed in range(group * RUNS, (group + 1) * RUNS):
        outcome = run(seed)
        assert outcome.violation is None, f"replay: python -m tests.simulation --seed {seed}"
        counts += outcome.counts
    # The runs must really have met faults and completed operations.
    expected = {"kill", "hang", "messages lost", "store operations failed", "rollback", "reshard"}
    expected |= {"scale", "pause", "alarm", "promote", "compact files", "full disk", "item call"}
    expected |= {"versions served with lagging layers", "autoscaling: add"}
    expected |= {"publications of layers", "batches replayed on the shards' layers"}
    assert expected | {"withdraw", "forget", "served versions checked"} <= counts.keys()


def test_a_seed_gives_the_same_trace_twice_and_other_seeds_do_not():
    first, again = ([run(seed) for seed in seeds] for seeds in (range(8), reversed(range(8))))
    assert [(result.events, result.digest) for result in first] == [
        (result.events, result.digest) for result in reversed(again)
    ]
    assert len({result.digest for result in first}) == len(first)


@pytest.mark.slow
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


def check_found(bug, seeds):
    found = search(bug, seeds)
    assert found is not None
    assert run(found.seed).violation is None, "the seed also fails without the bug"


# Only one is a unit test, because each has to search if its seeds are out of date.
@pytest.mark.parametrize(
    "bug",
    [pytest.param(bug, marks=[] if bug == "finished" else pytest.mark.system) for bug in BUGS],
)
def test_injected_bug_is_detected(bug):
    """If this is slow, the recorded seeds no longer find the bug: run `python -m tests.simulation --record`."""
    check_found(bug, recorded_first(bug))


@pytest.mark.more
@pytest.mark.parametrize("bug", PLANTED)
def test_search_from_seed_0_finds_an_injected_bug(bug):
    check_found(bug, SEARCHED)
