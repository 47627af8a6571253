"""The memory estimate of `trilith job validate` matches the memory of a trained table."""

import pytest

from tests.e2e.jobs import write_job
from trilith.base.clock import ManualClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.facts import summarize_tables
from trilith.job.planner import resolve_plan

ROWS = 20_000


@pytest.mark.system
@pytest.mark.parametrize(
    "sections",
    [{}, {"train": {"grain": "batch"}}, {"tables": {"default": {"capacity_rows": ROWS}}}],
    ids=["per example", "in batches", "per example and full"],
)
def test_memory_estimate_is_accurate_to_one_byte_per_row(tmp_path, sections):
    lines = (f"{user},{user % 2}\n" for user in range(1, ROWS + 1))
    (tmp_path / "log.csv").write_text("user,click\n" + "".join(lines))
    job = write_job(
        tmp_path,
        source={"format": "csv", "path": "log.csv"},
        features=[{"name": "user", "kind": "categorical"}],
        label={"column": "click"},
        **sections,
    )
    plan = resolve_plan(load_job(job))
    [estimate] = summarize_tables(plan)
    with LocalRun(plan, clock=ManualClock(), serve=False) as run:
        progress = run.run()
    assert progress.rows == ROWS
    assert estimate.bytes_per_million / 1e6 == pytest.approx(progress.allocated_bytes / ROWS, abs=1)
