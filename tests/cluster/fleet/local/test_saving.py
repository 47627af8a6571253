"""Saving beside training: a store that fails, one that is taken over, and epochs of nothing."""

from __future__ import annotations

import itertools
import threading
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from tests.cluster.fleet.local.operated import Operated, training_paused, wait_until_paused
from tests.conditions import until
from tests.e2e.plans import Job, plan_of
from trilith.base.clock import ManualClock, SystemClock
from trilith.base.errors import FencedError, StoreUnavailableError
from trilith.cluster.coordinator.checkpointing import checkpoints, cuts
from trilith.cluster.coordinator.schedule import IntervalTimer
from trilith.cluster.errors import UnsavedError
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.lease import acquire_lease
from trilith.ps.store.records.lease_record import LeaseHolder
from trilith.ps.store.writer import StoreWriter
from trilith.worker.accounting.state import read_worker_state

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ps.status import StoreStatus

pytestmark = pytest.mark.system


def store_status(run: LocalRun) -> StoreStatus:
    status = run.target.status().store
    assert status is not None
    return status


def test_training_continues_during_a_store_outage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = Job("fm", shards=2, store=tmp_path / "store")
    whole = Operated(replace(job, store=None)).run_to_end()
    commit, failing = StoreWriter.commit, threading.Event()
    failed: list[int] = []

    def sometimes(self: StoreWriter, written: Any) -> Any:
        if failing.is_set():
            failed.append(written.at)
            raise StoreUnavailableError("the disk is full; make room")
        return commit(self, written)

    monkeypatch.setattr(StoreWriter, "commit", sometimes)

    def fail(run: LocalRun) -> None:
        failing.set()

    def look(run: LocalRun) -> StoreStatus:
        # Batches may be learned faster than checkpoints are due.
        until(lambda: len(failed) > 1, "the store fails twice")
        status = store_status(run)
        failing.clear()
        return status

    run = Operated(job, {4: fail, 15: look})
    assert run.run_to_end() == whole
    status = run.answers[15]
    assert (status.state, status.last_error) == ("failing", "the disk is full; make room")
    assert len(failed) > 1
    # What could not be saved then was saved later.
    again = Operated(job)
    assert "6,000 examples" in again.said[-1]
    assert again.run_to_end() == whole


def test_store_failure_is_reported_once_and_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts: list[Any] = []

    def fail(self: StoreWriter, written: Any) -> Any:
        attempts.append(written)
        raise StoreUnavailableError("the disk is full; make room")

    encoded: list[str] = []
    job = Job("fm", records=None, store=tmp_path / "store", commit_every_s=0.01)
    stop = threading.Event()
    with LocalRun(plan_of(job), clock=SystemClock(), serve=False, notify=encoded.append) as run:
        monkeypatch.setattr(StoreWriter, "commit", fail)

        def wait() -> None:
            until(lambda: len(attempts) > 5, "it is tried again")
            stop.set()

        thread = threading.Thread(target=wait)
        thread.start()
        with pytest.raises(UnsavedError, match="the disk is full"):
            run.run(stop)
        thread.join()
        assert store_status(run).state == "failing"
    reported = [line for line in encoded if "the disk is full" in line]
    assert reported == [
        "the disk is full; make room; training continues, and saving will be retried",
    ]


def test_a_run_that_has_been_replaced_stops(tmp_path: Path) -> None:
    job = Job("fm", store=tmp_path / "store", records=None, commit_every_s=0.05)

    def take_over(run: LocalRun) -> None:
        acquire_lease(
            open_location(str(tmp_path / "store")),
            LeaseHolder.for_this_process("another"),
            clock=SystemClock(),
            lease_s=60.0,
            takeover=True,
        )

    run = Operated(job, {4: take_over})
    with pytest.raises(FencedError, match="taken over"):
        run.run_to_end()
    assert run.run.target.status().state == "failed"


def test_model_versions_without_updates_create_no_checkpoints(tmp_path: Path) -> None:
    job = Job("fm", shards=2, store=tmp_path / "store")
    counts: list[int] = []

    def be_quiet(run: LocalRun) -> None:
        with training_paused(run):
            wait_until_paused(run)
            for forced in (False, False, True):
                for _ in range(5):
                    run.coordinator.checkpoints.seal()
                if forced:
                    run.target.create_snapshot("asked-for")
                else:
                    run.coordinator.checkpoints.commit()
                counts.append(len(run.target.checkpoints()))

    run = Operated(job, {8: be_quiet})
    whole = Operated(replace(job, store=None)).run_to_end()
    assert run.run_to_end() == whole
    assert not run.errors, run.errors
    first, second, asked_for = counts
    assert (second, asked_for) == (first, first + 1)
    assert Operated(job).run_to_end() == whole


@pytest.mark.slow
def test_checkpoints_follow_the_configured_interval(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Epochs every few milliseconds, a checkpoint every 300."""
    is_due, due_s = IntervalTimer.is_due, list[float]()

    def recorded(self: IntervalTimer, now_s: float) -> bool:
        found = is_due(self, now_s)
        if found:
            due_s.append(now_s)
        return found

    monkeypatch.setattr(IntervalTimer, "is_due", recorded)
    job = Job("fm", records=None, store=tmp_path / "store", sync_interval_s=0.0, commit_every_s=0.3)
    stop = threading.Event()
    with LocalRun(plan_of(job), clock=SystemClock(), serve=True) as run:

        def look() -> None:
            until(
                lambda: len(made := run.target.checkpoints()) >= 5 and made[-1].epoch > 20, "some"
            )
            stop.set()

        thread = threading.Thread(target=look)
        thread.start()
        run.run(stop)
        thread.join()
        digest = run.digest()
    points = CheckpointCatalog(open_location(str(job.store))).checkpoints()
    assert len(points) <= len(due_s) + 1  # with the one at the end
    assert min(b - a for a, b in itertools.pairwise(due_s)) >= 0.1
    with LocalRun(plan_of(job), clock=ManualClock(1), serve=False) as again:
        again.start_servers()
        assert again.digest() == digest


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_checkpoints_are_aligned_at_batch_boundaries(workers: int, tmp_path: Path) -> None:
    """So a job that goes on from it ends in the same bytes as one that was never interrupted."""
    job = Job(
        "fm", shards=4, records=None, batch_size=16, workers=workers,
        store=tmp_path / "store", commit_every_s=0.01, sync_interval_s=0.01,
    )  # fmt: skip
    stop, catalog = threading.Event(), CheckpointCatalog(open_location(str(job.store)))
    with LocalRun(plan_of(job), clock=SystemClock(), serve=True) as run:
        run.start_servers()

        def look() -> None:
            until(lambda: len(catalog.checkpoints()) > 10, "there are some")
            stop.set()

        thread = threading.Thread(target=look)
        thread.start()
        run.run(stop)
        thread.join()
    manifests = [catalog.read(point.at) for point in catalog.checkpoints()]
    assert all(manifest.aligned for manifest in manifests)
    for manifest in manifests:
        state = read_worker_state(manifest)
        assert (state.positions if state else {}) == manifest.positions


def test_last_checkpoint_includes_all_counted_examples(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Though the one before it could not wait for the last batch to be counted."""
    monkeypatch.setattr(checkpoints, "_COUNTED_S", 0.01)
    monkeypatch.setattr(cuts, "_PAUSE_POLLS", 1)
    job = Job("fm", store=tmp_path / "store", commit_every_s=3_600.0)
    batches = 0

    def observe(*_: object) -> None:
        nonlocal batches
        batches += 1
        if batches == 24:
            assert run.coordinator.checkpoints.commit() is not None

    with LocalRun(plan_of(job), clock=SystemClock(), serve=False, on_batch=observe) as run:
        run.run()
    newest = CheckpointCatalog(open_location(str(job.store))).newest_intact()
    assert newest is not None
    state = read_worker_state(newest)
    assert state is not None
    assert state.examples == 6_000
    assert state.positions == newest.positions
