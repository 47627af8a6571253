"""Going on from a store: as if the run had never been interrupted."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

from tests.cluster.fleet.local.operated import Operated
from tests.e2e.plans import Job, plan_of
from trilith.base.clock import ManualClock
from trilith.base.errors import IncompatibleModelError, NoCheckpointError, StoreInUseError
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ps.admission import AdmitAfter
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.resume import ResumeSpec

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system


JOBS = {
    "logistic by example": Job(grain="example"),
    "logistic by example, rare fids, expiring": Job(
        grain="example", ttl_s=5, admission=AdmitAfter(3)
    ),
    "fm, expiring, rare fids": Job("fm", ttl_s=5, admission=AdmitAfter(2)),
    "fm, four shards, expiring, rare fids": Job("fm", shards=4, ttl_s=5, admission=AdmitAfter(2)),
    "deepfm": Job("deepfm"),
    "deepfm, four shards, three partitions": Job("deepfm", shards=4, partitions=3),
    "deepfm, two passes": Job("deepfm", passes=2, records=3_000, ttl_s=8),
    "logistic by example, replay": Job(grain="example", partitions=1, replay=0.2),
    "counting, bad records": Job("counting", shards=2, malformed_share=0.05),
}


def run_for(
    job: Job, batches: int | None = None, resume_from: ResumeSpec | None = None
) -> tuple[dict[str, Any], list[str]]:
    """What a run of so many batches (None: to the end) comes to, and what it said."""
    run = Operated(job, stop_at=batches, resume_from=resume_from)
    return run.run_to_end(), run.said


@pytest.mark.parametrize("name", JOBS)
def test_repeatedly_resumed_run_matches_an_uninterrupted_run(name: str, tmp_path: Path) -> None:
    whole, _ = run_for(JOBS[name])
    job = replace(JOBS[name], store=tmp_path / "store")
    rng = np.random.default_rng(7)
    for attempt in range(2):
        _, encoded = run_for(job, int(rng.integers(3, 10)))
        assert any("resumed at epoch" in line for line in encoded) == (attempt > 0)
    found, encoded = run_for(job)
    assert found == whole
    # And once more, with nothing left to learn.
    again, encoded = run_for(job)
    assert again == whole
    assert any("resumed at epoch" in line for line in encoded)
    assert "6,000 examples" in encoded[0] or whole["examples"] != 6_000


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(1, 4), (4, 1), (3, 2)])
def test_a_run_resumes_on_another_number_of_shards(before: int, after: int, tmp_path: Path) -> None:
    job = Job("counting", shards=before, store=tmp_path / "store", ttl_s=None)
    whole, _ = run_for(replace(job, store=None, shards=after))
    run_for(job, 7)
    found, encoded = run_for(replace(job, shards=after))
    assert found["digest"] == whole["digest"]
    assert found["metrics"] == whole["metrics"]
    assert any("resumed at epoch" in line for line in encoded)
    # It is restored on as many shards from now on.
    again, _ = run_for(replace(job, shards=after))
    assert again["digest"] == whole["digest"]
    back, _ = run_for(job)
    assert back["digest"] == run_for(replace(job, store=None))[0]["digest"]


def test_run_can_resume_from_an_earlier_checkpoint(tmp_path: Path) -> None:
    job = Job("fm", shards=2, store=tmp_path / "store")
    whole, _ = run_for(replace(job, store=None))
    run_for(job, 12)
    points = CheckpointCatalog(open_location(str(job.store))).checkpoints()
    assert len(points) > 5
    early = points[3]
    found, encoded = run_for(job, resume_from=ResumeSpec(early.at.epoch))
    assert f"resumed at epoch {early.at.epoch}," in encoded[-1]
    assert found == whole
    with pytest.raises(NoCheckpointError, match="epoch 999"):
        run_for(job, resume_from=ResumeSpec(999))


def test_run_resumes_from_a_non_local_store() -> None:
    job = Job("fm", shards=2, store="memory://trilith-test-resume")
    whole, _ = run_for(replace(job, store=None))
    run_for(job, 5)
    found, encoded = run_for(job)
    assert found == whole
    assert "resumed at epoch" in encoded[-1]


def test_store_allows_only_one_writer(tmp_path: Path) -> None:
    plan = plan_of(Job(store=tmp_path / "store"))
    with (
        LocalRun(plan, clock=ManualClock(1), serve=False),
        pytest.raises(StoreInUseError, match="test"),
    ):
        LocalRun(plan, clock=ManualClock(1), serve=False)
    LocalRun(plan, clock=ManualClock(1), serve=False).close()


def test_resuming_a_changed_job_reports_the_differences(tmp_path: Path) -> None:
    job = Job("logistic", store=tmp_path / "store")
    run_for(job, 3)
    other = replace(job, kind="fm")
    with pytest.raises(IncompatibleModelError) as rejected:
        run_for(other)
    assert rejected.value.differences
    assert any("table embedding: width is 5" in line for line in rejected.value.differences)
    names = tuple(sorted({line.split(":")[0].split()[-1] for line in rejected.value.differences}))
    found, _ = run_for(other, 3, resume_from=ResumeSpec(reset=names))
    assert found["examples"] == 6 * 256
    assert run_for(other)[0]["examples"] == 6_000


def test_corrupt_checkpoint_is_skipped(tmp_path: Path) -> None:
    job = Job("fm", shards=2, store=tmp_path / "store")
    whole, _ = run_for(replace(job, store=None))
    run_for(job, 12)
    newest = max((tmp_path / "store" / "blocks" / "shard-0001").iterdir())
    damaged = bytearray(newest.read_bytes())
    damaged[len(damaged) // 2] ^= 1
    newest.write_bytes(damaged)
    found, encoded = run_for(job)
    assert any(newest.name in line for line in encoded)
    assert found == whole


def test_store_without_an_intact_checkpoint_is_not_reset(tmp_path: Path) -> None:
    job = Job("fm", store=tmp_path / "store")
    run_for(job, 3)
    for file in (tmp_path / "store" / "commits").iterdir():
        file.write_bytes(file.read_bytes()[:-1])
    with pytest.raises(NoCheckpointError, match="fully readable"):
        run_for(job)
