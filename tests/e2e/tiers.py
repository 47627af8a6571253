"""Create a base model and a job that trains on top of it, in one folder."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tests.e2e.jobs import job_text
from trilith.base.clock import SystemClock
from trilith.cluster.admin.offline import OfflineStore
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.plan import with_cli_overrides
from trilith.job.planner import resolve_plan
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.job.plan import Plan

WEEKLY = "weekly.yaml"
DEEP = {"kind": "deepfm", "dim": 4, "hidden": [8]}


def write_weekly(folder: Path, **changes: Any) -> Path:
    """The job that learns the base, into folder/weekly."""
    settings = {"job": "weekly", "admin": "off", "store": {"url": "weekly"}, "model": DEEP}
    file = folder / WEEKLY
    file.write_text(job_text(**{**settings, **changes}))
    return file


def train_base_model(folder: Path, examples: int) -> int:
    """Go on with the base up to so many examples, and make a snapshot of it: its number."""
    plan = with_cli_overrides(
        resolve_plan(load_job(folder / WEEKLY)), max_examples=examples, keep_going=False
    )
    with LocalRun(plan, clock=SystemClock(), serve=False) as run:
        run.run()
    url = str(folder / "weekly")
    OfflineStore.open(url).create_snapshot(f"after-{examples}")
    return newest_base_number(url)


def newest_base_number(url: str) -> int:
    """The number of the newest base in a store."""
    return max(
        snapshot.created_us for snapshot in CheckpointCatalog(open_location(url)).snapshots()
    )


def plan_on_base_model(folder: Path, **changes: Any) -> Plan:
    """The plan of a job over it, into folder/live."""
    settings = {"job": "live", "admin": "off", "store": {"url": "live"}, "base": {"job": WEEKLY}}
    file = folder / "live.yaml"
    file.write_text(job_text(**{**settings, **changes}))
    return resolve_plan(load_job(file))
