"""A process is killed at each crash point of each protocol, and the job resumes with exact counts.

Each crash is the end of a process, so `make test-system` has a third of them. Those of the coordinator happen within one process as well
(tests/cluster/coordinator/test_crash_points.py), all of them each time.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import pytest

from tests.faults.crash_points import all_crash_points, crash_points_of
from tests.faults.jobs import write_job, write_stream
from tests.faults.killing import train_and_crash, train_uninterrupted
from tests.faults.trainee import equal_counts
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

pytestmark = pytest.mark.system

ALL = "TRILITH_FAULTS" in os.environ
OCCURRENCES = (1, 2) if ALL else (1,)
# Long enough that each step is come to; what is learned after the crash takes most of the time.
RECORDS = 12_000 if ALL else 2_000
OPERATED = 6_000 if ALL else 2_400
# What every run with a store goes through of itself. In one process no checkpoint waits for reports.
TRAINING = [
    point
    for point in crash_points_of("checkpoint", "save", "lease", "manifest", "compaction", "prune")
    if point != "checkpoint.wait_for_metrics"
]
OPERATIONS = [
    (operation, point)
    for operation, protocol in (
        ("snapshot", "pin"),
        ("rollback", "rollback"),
        ("reshard", "reshard"),
    )
    for point in crash_points_of(protocol)
]

EVERY = 1 if ALL else 3


def test_crash_points_have_unique_names() -> None:
    assert sorted(set(all_crash_points())) == sorted(all_crash_points())


def test_training_and_admin_operations_have_crash_points() -> None:
    assert len(TRAINING) >= 15
    assert len(OPERATIONS) >= 10


@pytest.mark.timeout(300)
@pytest.mark.parametrize("shards", [1, 4] if ALL else [2])
@pytest.mark.parametrize("point", TRAINING[::EVERY])
def test_a_crash_before_any_step_of_saving_loses_nothing(
    tmp_path: Path, point: str, shards: int, record_property: Callable[[str, object], None]
) -> None:
    stream = write_stream(tmp_path, seed=3, records=RECORDS, partitions=2)
    job = write_job(tmp_path, stream, model="counting", shards=shards, store=tmp_path / "store")
    crashes = sum(train_and_crash(job, point, occurrence) for occurrence in OCCURRENCES)
    assert crashes, "no run came to this step"
    record_property("crashes_between_steps", crashes)
    outcome = train_uninterrupted(job)
    assert equal_counts(outcome["counts"], stream.counts())
    assert outcome["examples"] == sum(map(len, stream.fids.values()))


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("operation", "point"),
    OPERATIONS[::EVERY],
    ids=[f"{what}-{point}" for what, point in OPERATIONS[::EVERY]],
)
def test_operations_are_atomic_under_crashes(
    tmp_path: Path, operation: str, point: str, record_property: Callable[[str, object], None]
) -> None:
    store = tmp_path / "store"
    stream = write_stream(tmp_path, seed=4, records=OPERATED, partitions=2)
    job = write_job(tmp_path, stream, model="counting", shards=2, store=store)
    # The snapshots on the way are what "snapshot" goes through; the others come to it once.
    assert train_and_crash(job, point, 1, operation), "the run did not come to this step"
    record_property("crashes_between_steps", 1)
    outcome = train_uninterrupted(job)
    catalog = CheckpointCatalog(open_location(str(store)))
    skips = catalog.read(catalog.checkpoints()[-1].at).skips
    assert equal_counts(outcome["counts"], stream.counts(skips))


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("operation", ["rollback", "reshard", "snapshot"])
def test_uninterrupted_operation_completes(tmp_path: Path, operation: str) -> None:
    store = tmp_path / "store"
    stream = write_stream(tmp_path, seed=5, records=OPERATED, partitions=2)
    job = write_job(tmp_path, stream, model="counting", shards=2, store=store)
    outcome = train_uninterrupted(job, operation)
    catalog = CheckpointCatalog(open_location(str(store)))
    manifests = [catalog.read(point.at) for point in catalog.checkpoints()]
    skips = manifests[-1].skips
    assert equal_counts(outcome["counts"], stream.counts(skips))
    if operation == "rollback":
        assert skips
    if operation == "reshard":
        assert 3 in {len(manifest.shards) for manifest in manifests}
