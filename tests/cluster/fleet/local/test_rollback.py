"""Going back to a checkpoint, and leaving out what was bad."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.cluster.fleet.local.operated import (
    Operated,
    bases_read,
    nth_checkpoint,
    rows_of,
    training_paused,
    wait_for_replicas,
)
from tests.conditions import until
from tests.e2e.plans import TABLE, Job
from trilith.base.errors import SpecError
from trilith.ps.admission import AdmitAfter

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.cluster.coordinator.reports import Checkpoint, RollbackReport
    from trilith.cluster.fleet.local.run import LocalRun

pytestmark = pytest.mark.system

BAD = {"synthetic-0": ((700, 1_100),), "synthetic-1": ((900, 901),)}
JOBS = {
    "counting": Job("counting", shards=2),
    "logistic by example": Job(grain="example"),
    "fm, expiring": Job("fm", shards=2, ttl_s=5),
    "fm, rare fids": Job("fm", admission=AdmitAfter(2)),
    "deepfm, four shards": Job("deepfm", shards=4),
    "deepfm, two passes": Job("deepfm", passes=2, records=3_000),
}


def last_good_checkpoint(run: LocalRun) -> int:
    """The newest checkpoint in front of everything that is to be left out."""
    good = [
        point.epoch
        for point in run.target.checkpoints()
        if all(point.positions.get(name, 0) <= BAD[name][0][0] for name in BAD)
    ]
    return good[-1]


def roll_back(run: LocalRun) -> RollbackReport:
    with training_paused(run):
        return run.target.rollback(last_good_checkpoint(run), dict(BAD), dry_run=False)


@pytest.mark.slow
@pytest.mark.parametrize("name", JOBS)
def test_rollback_with_a_skip_range_equals_a_run_without_those_records(
    name: str, tmp_path: Path
) -> None:
    job = replace(JOBS[name], store=tmp_path / "store")
    clean = Operated(replace(job, store=None), skips=dict(BAD)).run_to_end()
    run = Operated(job, {11: roll_back}, serve=True)
    found = run.run_to_end()
    assert not run.errors, run.errors
    report = run.answers[11]
    assert found == clean
    assert report.to_epoch < report.from_epoch < report.epoch
    assert report.rows_changed > 0
    assert report.skips == BAD
    assert run.run.target.status().skips == BAD
    # The range stays out, and so does everything after it.
    again = Operated(job).run_to_end()
    assert again == clean


@pytest.mark.slow
@pytest.mark.parametrize("between", ["compaction", "resharding", "failover", "pruning"])
def test_rollback_works_across_compaction_resharding_failover_and_pruning(
    between: str, tmp_path: Path
) -> None:
    job = Job("counting", shards=2, store=tmp_path / "store", standbys=1)
    clean = Operated(replace(job, store=None, standbys=0), skips=dict(BAD)).run_to_end()

    def do(run: LocalRun) -> None:
        with training_paused(run):
            if between == "compaction":
                run.coordinator.job.store.require_store("a test").maintenance.compact_now()
            elif between == "resharding":
                run.target.reshard(3, dry_run=False)
            elif between == "failover":
                run.target.failover(1)
            else:
                for file in sorted((tmp_path / "store" / "commits").iterdir())[3:-1]:
                    file.unlink()
                run.target.prune(dry_run=False)

    run = Operated(job, {9: do, 14: roll_back}, serve=True)
    found = run.run_to_end()
    assert not run.errors, run.errors
    if between == "resharding":
        whole = Operated(
            replace(job, store=None, standbys=0, shards=3), skips=dict(BAD)
        ).run_to_end()
        assert found == whole
        job = replace(job, shards=3)
    else:
        assert found == clean
    assert Operated(job).run_to_end() == found


def test_a_replica_that_was_ahead_follows_a_rollback(tmp_path: Path) -> None:
    job = Job("fm", shards=2, ttl_s=20, store=tmp_path / "store")
    bases: list[int] = []

    def back(run: LocalRun) -> RollbackReport:
        wait_for_replicas(run)
        bases.extend(map(bases_read, run.fleet.replica_processes))
        return roll_back(run)

    run = Operated(job, {11: back}, serve=True, stop_at=16)
    with run.run:
        run.run.start_servers()
        run.learn()
        wait_for_replicas(run.run)
        [replica] = run.run.fleet.replica_processes
        assert [bases_read(replica)] == bases
        for rows in rows_of(run.run, TABLE):
            found = replica.replica.read({TABLE: rows.fids.copy()})
            assert found.rows[TABLE].tobytes() == rows.weights.tobytes()
            assert found.unknown == {TABLE: 0}
        assert replica.replica.stats().rows == run.run.progress().rows
    assert not run.errors


def test_rollback_can_be_undone(tmp_path: Path) -> None:
    job = Job("fm", shards=2, store=tmp_path / "store")
    whole = Operated(replace(job, store=None)).run_to_end()
    reports: list[RollbackReport] = []

    def back(run: LocalRun) -> None:
        with training_paused(run):
            reports.append(run.target.rollback(nth_checkpoint(run, 1).epoch, {}, dry_run=False))

    def forward(run: LocalRun) -> None:
        reports.append(run.target.rollback(reports[0].from_epoch, {}, dry_run=False))

    run = Operated(job, {9: back, 12: forward})
    found = run.run_to_end()
    assert not run.errors, run.errors
    assert found == whole


def test_dry_run_reports_the_effect_of_a_rollback(tmp_path: Path) -> None:
    job = Job("fm", store=tmp_path / "store")

    def dry_run(run: LocalRun) -> RollbackReport:
        with training_paused(run):
            return run.target.rollback(nth_checkpoint(run, 1).epoch, dict(BAD), dry_run=True)

    dry = Operated(job, {9: dry_run})
    whole = Operated(replace(job, store=None)).run_to_end()
    assert dry.run_to_end() == whole
    assert not dry.errors, dry.errors
    report = dry.answers[9]
    assert report.dry_run
    assert report.to_epoch < report.from_epoch
    assert report.rows_changed > 0


def first_bad_checkpoint(run: LocalRun) -> Checkpoint:
    """The oldest checkpoint that has learned some of what is to be left out."""
    return next(
        point
        for point in run.target.checkpoints()
        if any(point.positions.get(name, 0) > BAD[name][0][0] for name in BAD)
    )


@pytest.mark.parametrize("dry_run", [True, False])
def test_records_that_the_checkpoint_has_trained_on_cannot_be_skipped(
    dry_run: bool, tmp_path: Path
) -> None:
    job = Job("fm", shards=2, store=tmp_path / "store")

    chosen: list[tuple[int, Checkpoint]] = []

    def ask(run: LocalRun) -> None:
        with training_paused(run):
            good, bad = last_good_checkpoint(run), first_bad_checkpoint(run)
            chosen.append((good, bad))
            run.target.rollback(bad.epoch, dict(BAD), dry_run=dry_run)

    run = Operated(job, {14: ask})
    whole = Operated(replace(job, store=None)).run_to_end()
    assert run.run_to_end() == whole
    error = run.errors[14]
    assert isinstance(error, SpecError), error
    [(good, bad)] = chosen
    assert f"checkpoint {bad.epoch} has already trained" in str(error)
    partition = next(name for name in BAD if bad.positions[name] > BAD[name][0][0])
    assert f"of {partition}, where the checkpoint is at {bad.positions[partition]:,}" in str(error)
    assert f"roll back to checkpoint {good}," in str(error)


@pytest.mark.parametrize("dry_run", [True, False])
def test_unknown_partition_cannot_be_skipped(dry_run: bool, tmp_path: Path) -> None:
    job = Job("fm", passes=2, records=3_000, store=tmp_path / "store")

    def ask(run: LocalRun) -> None:
        with training_paused(run):
            run.target.rollback(
                nth_checkpoint(run, 1).epoch, {"synthetic-7": ((700, 800),)}, dry_run=dry_run
            )

    run = Operated(job, {9: ask})
    run.run_to_end()
    known = "synthetic-0, synthetic-1, synthetic-0#1, synthetic-1#1"
    with pytest.raises(SpecError, match=rf"no partition 'synthetic-7'.*choose from {known}"):
        raise run.errors[9]


def test_records_trained_on_in_an_earlier_pass_cannot_be_skipped(tmp_path: Path) -> None:
    job = Job("fm", passes=2, records=3_000, store=tmp_path / "store")

    def ask(run: LocalRun) -> None:
        with training_paused(run):
            newest = run.target.checkpoints()[-1]
            assert "synthetic-0#1" in newest.positions
            run.target.rollback(newest.epoch, {"synthetic-0": ((700, 800),)}, dry_run=False)

    run = Operated(job, {18: ask})
    run.run_to_end()
    with pytest.raises(
        SpecError, match="700 to 800 of synthetic-0, where the checkpoint is at 1,500"
    ):
        raise run.errors[18]


def test_skip_is_undone_by_lifting_it(tmp_path: Path) -> None:
    """To a point at which the range had been learned, or from which it is read again."""
    job = Job("counting", shards=2, store=tmp_path / "store")
    whole = Operated(replace(job, store=None)).run_to_end()

    def back_and_again(run: LocalRun) -> list[RollbackReport]:
        run.target.pause("training")
        try:
            good = last_good_checkpoint(run)
            first = run.target.rollback(good, dict(BAD), dry_run=False)
            dry = run.target.rollback(good, {}, dry_run=True, lifts=True)
            before = run.target.rollback(good, {}, dry_run=False, lifts=True)
            again = run.target.rollback(good, dict(BAD), dry_run=False)
            # What left the range out may be gone back to with it.
            after = run.target.rollback(again.epoch, dict(BAD), dry_run=False)
            learned = run.target.rollback(first.from_epoch, {}, dry_run=False, lifts=True)
        finally:
            run.target.resume("training")
        return [dry, before, after, learned]

    run = Operated(job, {14: back_and_again}, serve=True)
    found = run.run_to_end()
    assert not run.errors, run.errors
    assert found == whole
    dry, before, after, learned = run.answers[14]
    for report in (dry, before, learned):
        assert (report.skips, report.learned_again) == ({}, BAD)
    assert (after.skips, after.learned_again) == (BAD, {})
    assert run.run.target.status().skips == {}


def test_skipped_range_can_be_repeated_in_a_later_rollback(tmp_path: Path) -> None:
    job = Job("counting", shards=2, store=tmp_path / "store")
    more = {"synthetic-1": ((2_800, 2_900),)}
    both = {**BAD, "synthetic-1": (*BAD["synthetic-1"], *more["synthetic-1"])}
    clean = Operated(replace(job, store=None), skips=both).run_to_end()

    def again(run: LocalRun) -> RollbackReport:
        with training_paused(run):
            newest = run.target.checkpoints()[-1]
            assert newest.positions["synthetic-0"] > BAD["synthetic-0"][0][1]
            return run.target.rollback(newest.epoch, both, dry_run=False)

    run = Operated(job, {9: roll_back, 22: again})
    found = run.run_to_end()
    assert not run.errors, run.errors
    assert found == clean
    assert run.answers[22].skips == both


def test_rollback_after_the_end_of_the_stream_retrains_to_the_end(tmp_path: Path) -> None:
    """After the end of the stream, a rollback has it read again."""
    job = Job("counting", shards=2, store=tmp_path / "store")
    clean = Operated(replace(job, store=None), skips=dict(BAD)).run_to_end()
    run = Operated(job)
    stop = threading.Event()
    reports: list[RollbackReport] = []

    def operate() -> None:
        target = run.run.target
        until(lambda: target.status().state == "finished", "the end of the stream")
        reports.append(roll_back(run.run))
        until(lambda: run.run.progress().examples == clean["examples"], "it is learned again")
        until(lambda: target.status().state == "finished", "the end of the stream")
        stop.set()

    thread = threading.Thread(target=operate)
    thread.start()
    with run.run:
        run.run.run(stop, hold=True)
        thread.join(60)
        assert run.run.digest() == clean["digest"]
    assert len(reports) == 1
    assert np.isfinite(reports[0].seconds)
