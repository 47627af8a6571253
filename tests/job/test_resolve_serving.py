"""The choice of `trilith serve` between serving from threads and from a child process."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.e2e.jobs import TORCH, job_text
from trilith.job import parse_job
from trilith.job.opening.serving import threaded_serving_reason


def reason_for_threads(**changes):
    return threaded_serving_reason(
        parse_job(job_text(**changes), file="job.yaml", folder=Path()).settings
    )


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"serve": {"processes": 1}}, "serve.processes"),
        ({"serve": {"parts": 2}}, "serve.parts"),
        ({"base": {"job": "weekly.yaml"}}, "base model"),
        ({"computed": {"band": {"function": "a:b", "of": {"price": "number"}}}}, "computed"),
        ({"model": TORCH}, "PyTorch"),
        ({"serve": {"modules": ["next:Ranker"]}}, "PyTorch"),
        ({"features": [{"name": "title", "kind": "text"}]}, "text encoder"),
    ],
)
def test_serving_falls_back_to_threads_with_a_reason_if_processes_are_unsupported(
    changes, reason
) -> None:
    assert reason in reason_for_threads(**changes)


def test_serving_defaults_to_a_child_process_if_memfd_is_available(monkeypatch) -> None:
    assert reason_for_threads() == ""
    monkeypatch.delattr(os, "memfd_create", raising=False)  # as in conda-forge's Python
    assert reason_for_threads() == ""
    monkeypatch.setattr("trilith.base.system.IS_LINUX", False)
    assert "shared memory" in reason_for_threads()
