"""Causes are told before what comes of them, whatever goes wrong at once."""

from __future__ import annotations

from dataclasses import replace
from itertools import chain
from typing import get_args

from hypothesis import given
from hypothesis import strategies as st
from numpy.random import default_rng

from tests.cluster.status_page.synthetic import job_at
from trilith.cluster.coordinator.reports import LEVELS, GuardStatus, Kind, Level, Problem
from trilith.cluster.status_page.causes import CAUSES, sort_problems
from trilith.cluster.status_page.health import find_problems

WELL = job_at(900.0, default_rng(1))
FOUND = st.lists(st.tuples(st.sampled_from(get_args(Kind)), st.sampled_from(LEVELS)), max_size=12)


@given(FOUND)
def test_each_problem_is_listed_once_after_its_cause_and_names_it(
    found: list[tuple[Kind, Level]],
) -> None:
    problems = [
        Problem(level, f"{number}: {kind}", "a guess", kind)
        for number, (kind, level) in enumerate(found)
    ]
    reported = sort_problems(problems)
    texts = [problem.text for problem in reported]
    assert len(set(texts)) == len(texts)
    # What is left out was wanted so.
    missing = {problem.text: problem.kind for problem in problems if problem.text not in texts}
    assert set(missing.values()) <= set(CAUSES)
    for place, problem in enumerate(reported):
        if problem.cause:
            [cause] = [other for other in reported if other.text == problem.cause]
            assert reported.index(cause) < place
            assert LEVELS.index(cause.level) <= LEVELS.index(problem.level)
            assert problem.advice == ""
        else:
            assert problem.advice == "a guess"
    roots = [LEVELS.index(problem.level) for problem in reported if not problem.cause]
    assert roots == sorted(roots)


def test_no_problem_is_its_own_cause() -> None:
    for kind in CAUSES:
        reached, left = set[str](), list(CAUSES[kind])
        while left:
            cause = left.pop()
            if cause not in reached:
                reached.add(cause)
                left += CAUSES.get(cause, ())
        assert kind not in reached
    assert set(chain(CAUSES, *CAUSES.values())) <= set(get_args(Kind))


def test_hung_leader_is_the_cause_of_stale_weights_and_stalled_training() -> None:
    stalled = [replace(worker, stalled_s=12.0, stalled_at="push") for worker in WELL.workers]
    old = [
        replace(replica, status=replace(replica.status, age_s=12.0)) for replica in WELL.replicas
    ]
    away = {"shard-1.0": "no answer for 12 s"}
    job = replace(WELL, workers=stalled, replicas=old, absent=away)
    cause, *others = find_problems(job)
    assert cause.text == "shard-1.0, which leads shard 1, is down: no answer for 12 s"
    assert [problem.text for problem in others] == [
        "Training has stalled for 12 s, although the stream has more records",
        "The served weights are 12 s old",
    ]
    assert {problem.cause for problem in others} == {cause.text}


def test_stale_weights_are_not_reported_while_publishing_is_suspended() -> None:
    old = [
        replace(replica, status=replace(replica.status, age_s=90.0)) for replica in WELL.replicas
    ]
    for change in ({"paused": ("publishing",)}, {"guard": GuardStatus("holding", ("odd",))}):
        job = replace(WELL, replicas=old, status=replace(WELL.status, **change))
        assert [problem.kind for problem in find_problems(job)] in (["paused"], ["guard"])


def test_replica_stuck_on_a_hung_leader_does_not_blame_another_replica() -> None:
    """As where a machine stands still that has both."""
    behind = replace(WELL.replicas[0].status, last_error="shard 1 does not answer")
    away = {"shard-1.0": "no answer for 3 s", "replica-2": "no answer for 3 s"}
    job = replace(
        WELL, replicas=[replace(WELL.replicas[0], status=behind), *WELL.replicas[1:]], absent=away
    )
    causes = {problem.text: problem.cause for problem in find_problems(job)}
    assert "shard-1.0" in causes["Replica 0: shard 1 does not answer"]


def test_unrelated_processes_are_not_blamed_for_stale_weights() -> None:
    old = [
        replace(replica, status=replace(replica.status, age_s=12.0)) for replica in WELL.replicas
    ]
    away = {"shard-0.1": "no answer for 12 s", "replica-2": "no answer for 12 s"}
    job = replace(WELL, replicas=old, absent=away)
    assert {problem.cause for problem in find_problems(job)} == {""}
    both = replace(job, absent={**away, "shard-1.0": "no answer for 12 s"})
    causes = {problem.text: problem.cause for problem in find_problems(both)}
    assert "shard-1.0" in causes["The served weights are 12 s old"]
