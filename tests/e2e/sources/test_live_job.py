"""A job on a live source trains on new records, discovers new partitions, and stops on request."""

from __future__ import annotations

import json
import threading
from typing import TYPE_CHECKING

import pytest

from tests.e2e.jobs import job_text, write_job
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job, parse_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from trilith.worker.metrics.progress import RunProgress

LABEL = {"column": "click"}
TIMED = {"column": "ts", "unit": "s"}


def lines(first: int, last: int) -> str:
    """Records of these numbers."""
    records = (
        {"ts": 1_700_000_000 + n, "user_id": n % 7, "item_id": n % 5, "click": int(n % 3 == 0)}
        for n in range(first, last)
    )
    return "".join(json.dumps(record) + "\n" for record in records)


def append(path: Path, first: int, last: int) -> None:
    with path.open("a") as file:
        file.write(lines(first, last))


def run_until(job: Path, steps: dict[int, Callable[[], None]], last: int) -> RunProgress:
    """Run a job; once it has learned so many examples, do this; end it after `last`."""
    stop = threading.Event()
    left = dict(steps)

    def look(progress: RunProgress) -> None:
        for examples in [threshold for threshold in left if progress.examples >= threshold]:
            left.pop(examples)()
        if progress.examples >= last:
            stop.set()

    plan = resolve_plan(load_job(job))
    with LocalRun(plan, clock=SystemClock(), serve=False, on_progress=look) as run:
        return run.run(stop)


@pytest.mark.slow
def test_appended_lines_and_new_files_are_trained_on_and_a_rerun_resumes(tmp_path: Path) -> None:
    log = tmp_path / "events" / "a.jsonl"
    log.parent.mkdir()
    append(log, 0, 100)
    job = write_job(
        tmp_path,
        source={"format": "jsonl", "path": "events", "follow": True},
        event_time=TIMED,
        label=LABEL,
        store={"url": "store"},
    )
    found = run_until(
        job,
        {
            100: lambda: append(log, 100, 150),
            150: lambda: append(log.with_name("b.jsonl"), 150, 400),
        },
        400,
    )
    assert found.examples == 400
    append(log, 400, 410)
    assert run_until(job, {}, 410).examples == 410


@pytest.mark.parametrize(
    ("sections", "message"),
    [
        ({"order_by": "ts"}, r"source\.order_by: .*cannot be sorted"),
        ({}, r"train\.passes: .*no end"),
    ],
)
def test_settings_that_need_a_finite_stream_are_rejected(
    tmp_path: Path, sections: dict[str, str], message: str
) -> None:
    append(tmp_path / "a.jsonl", 0, 10)
    source = {"format": "jsonl", "path": "a.jsonl", "follow": True, **sections}
    text = job_text(source=source, label=LABEL, train={"passes": 2})
    with pytest.raises(JobFileError, match=message):
        resolve_plan(parse_job(text, file="job.yaml", folder=tmp_path))
