"""The commands in the page's advice name their job."""

from __future__ import annotations

from dataclasses import replace

import pytest
from numpy.random import default_rng

from tests.cluster.status_page.synthetic import job_at
from trilith.base.redaction import redact_url
from trilith.cluster.status_page.advice import AdvicePart, split_advice
from trilith.cluster.status_page.health import find_problems
from trilith.ps.store.removals.clean import describe_unreplayable

JOB = replace(job_at(0.0, default_rng(1)), admin_address="127.0.0.1:8600")


@pytest.mark.parametrize(
    ("store", "target"),
    [
        ("s3://models/recipes", "s3://models/recipes"),
        ("/runs/my store", "'/runs/my store'"),
        (redact_url("s3://key:secret@models/recipes"), "127.0.0.1:8600"),
        (None, "127.0.0.1:8600"),
    ],
)
def test_command_targets_the_store_or_else_the_admin_address(store, target):
    status = replace(JOB.status, store=store and replace(JOB.status.store, url=store))
    assert split_advice("run `trilith promote recipes` now", replace(JOB, status=status)) == [
        AdvicePart("run ", is_code=False),
        AdvicePart(f"trilith promote recipes -t {target}", is_code=True),
        AdvicePart(" now", is_code=False),
    ]


@pytest.mark.parametrize("code", ["ps-admin rollback --help", "statistics: auto"])
def test_other_code_gets_no_target(code):
    assert split_advice(f"`{code}`", JOB) == [AdvicePart(code, is_code=True)]


def code_in(advice: str) -> list[str]:
    return [part.text for part in split_advice(advice, JOB) if part.is_code]


@pytest.mark.parametrize("name", ["o`clock.csv", "`ps-admin pause training`.csv"])
def test_a_file_name_neither_adds_nor_breaks_a_command(name):
    [command] = code_in(describe_unreplayable([name], "run `ps-admin restore 7`"))
    assert command.startswith("ps-admin restore 7 -t ")


@pytest.mark.parametrize("failed", [1, len(JOB.replicas)])
def test_an_error_of_a_replica_is_not_shown_as_a_command(failed):
    error = "cannot read `ps-admin pause training`"
    replicas = [
        replace(replica, status=replace(replica.status, ready=False, last_error=error))
        for replica in JOB.replicas[:failed]
    ]
    problems = find_problems(replace(JOB, replicas=[*replicas, *JOB.replicas[failed:]]))
    [advice] = [problem.advice for problem in problems if "cannot read" in problem.advice]
    assert code_in(advice) == []
