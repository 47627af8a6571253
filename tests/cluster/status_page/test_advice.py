"""The commands in the page's advice name their job."""

from __future__ import annotations

from dataclasses import replace

import pytest
from numpy.random import default_rng

from tests.cluster.status_page.synthetic import job_at
from trilith.base.redaction import redact_url
from trilith.cluster.status_page.advice import AdvicePart, split_advice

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
