"""Invalid statistics settings are rejected with advice, and a store resumes after compatible changes."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

import pytest

from tests.e2e.jobs import job_text
from trilith.base.clock import ManualClock
from trilith.base.errors import IncompatibleModelError
from trilith.cluster.coordinator.checkpointing.recovery import check_plan
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import parse_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan
from trilith.ps.store.resume import ResumeSpec

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.job.plan import Plan

TIMELESS = {
    "source": {"format": "jsonl", "path": "none"},
    "label": {"column": "click"},
}
COUNTED = {"of": ["item"], "windows": ["1m", "1h"]}


def plan_of(store: Path, statistics: Any) -> Plan:
    return resolve_plan(
        parse_job(job_text(statistics=statistics, store={"url": str(store)}, admin="off"))
    )


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"statistics": {"windows": ["11s"]}}, "give an even number of seconds, 10 or more"),
        ({"statistics": {"windows": ["10.5s"]}}, "give an even number of seconds, 10 or more"),
        ({"statistics": {"windows": ["2s"]}}, "give an even number of seconds, 10 or more"),
        ({"train": {"passes": 2}}, "remove train.passes or this setting"),
        ({"train": {"replay": 0.5}}, "remove train.replay or this setting"),
        (TIMELESS, "add event_time: {column: ..., unit: s}"),
        ({"statistics": {"of": ["itm"]}}, "did you mean item?"),
        (
            {"negatives": {"draw": {"columns": ["item_id"]}}, **TIMELESS,
             "event_time": {"column": "ts"}, "label": None},
            "leave negatives.draw out",
        ),
    ],
)  # fmt: skip
def test_invalid_statistics_are_rejected(changes: dict[str, Any], said: str) -> None:
    with pytest.raises(JobFileError) as caught:
        resolve_plan(parse_job(job_text(**{"statistics": "auto", **changes})))
    assert "statistics" in str(caught.value)
    assert said in str(caught.value)


@pytest.mark.system
def test_a_store_rejects_changed_windows(tmp_path: Path) -> None:
    """Changed windows are rejected with the table's name. Turning statistics off or on is allowed."""
    store = tmp_path / "store"
    with LocalRun(plan_of(store, COUNTED), clock=ManualClock(1), serve=False) as run:
        run.run(threading.Event())
    other = plan_of(store, {**COUNTED, "windows": ["1m", "1d"]})
    with pytest.raises(IncompatibleModelError) as rejected:
        check_plan(other, ResumeSpec())
    assert any("@statistics" in line for line in rejected.value.differences)
    assert check_plan(plan_of(store, None), ResumeSpec()).plan is not None


@pytest.mark.system
def test_statistics_can_be_added_to_an_existing_store(tmp_path: Path) -> None:
    store = tmp_path / "store"
    with LocalRun(plan_of(store, None), clock=ManualClock(1), serve=False) as run:
        run.run(threading.Event())
    assert check_plan(plan_of(store, COUNTED), ResumeSpec()).changes
