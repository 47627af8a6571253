"""What an operator does to a run besides: pauses, snapshots, looking at it."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from tests.cluster.fleet.local.operated import (
    Operated,
    bases_read,
    nth_checkpoint,
    positions,
    served_cursors,
    training_paused,
    wait_for_replicas,
    wait_until_paused,
)
from tests.conditions import until
from tests.e2e.plans import TABLE, Job
from trilith.base.errors import JobBusyError, NoStoreError, NotLeadingError, SpecError
from trilith.cli.progress_line import format_run_state
from trilith.ps.admission import AdmitAfter
from trilith.ps.store.resume import ResumeSpec

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.cluster.coordinator.reports import Checkpoint
    from trilith.cluster.fleet.local.run import LocalRun
    from trilith.worker.metrics.progress import RunProgress

pytestmark = pytest.mark.system


def test_operator_actions_are_logged(tmp_path: Path) -> None:
    def operate(run: LocalRun) -> None:
        target = run.target
        with training_paused(run):
            early = nth_checkpoint(run, 2).epoch
            target.rollback(early, {}, dry_run=True)
            target.rollback(early, {"synthetic-0": ((2_000, 2_100),)}, dry_run=False)
            target.rollback(early, {}, dry_run=False, lifts=True)
            target.create_snapshot("monday")
            target.reshard(3, dry_run=False)
            target.failover(1)
            target.prune(dry_run=True)
            target.prune(dry_run=False)
            target.expire()
            with pytest.raises(SpecError):
                target.failover(9)

    run = Operated(Job("fm", shards=2, store=tmp_path / "store"), {9: operate})
    run.run_to_end()
    assert not run.errors, run.errors
    lines = [line for line in run.said if line.startswith("operator: ")]
    expected = (
        r"pause training: paused",
        r"rollback to epoch \d: went back from epoch \d+ to \d, continues .* skips synthetic-0:2000-2100",
        r"restore to epoch \d: .* skips nothing, no longer skips synthetic-0:2000-2100",
        r"snapshot monday: epoch \d+, [\d,]+ rows",
        r"reshard to 3: from 2 to 3 shards with [\d,]+ rows, continues as epoch \d+, generation \d+",
        r"failover of shard 1: restored from the store at epoch \d+, generation \d+",
        r"prune: \d+ checkpoints and \d+ files deleted, \d+ bytes",
        rf"expire: freed 0 rows of {TABLE}",
        r"failover of shard 9: failed: there is no shard 9; the job has shards 0 to 2",
        r"resume training: resumed",
    )
    assert len(lines) == len(expected), lines
    for line, pattern in zip(lines, expected, strict=True):
        assert re.fullmatch(rf"operator: {pattern} \(\d+\.\d\d s\)", line), line


def test_store_readers_do_not_block_a_restore(tmp_path: Path) -> None:
    def read(run: LocalRun) -> None:
        with training_paused(run):
            store = run.coordinator.job.store.require_store("a test")
            run.coordinator.checkpoints.commit()
            with store.open_catalog():
                assert run.target.failover(0).source == "store"

    run = Operated(Job("fm", store=tmp_path / "store"), {9: read})
    run.run_to_end()
    assert not run.errors, run.errors


def test_replaced_leader_rejects_publish_and_worker_calls() -> None:
    def fail_over(run: LocalRun) -> None:
        leaders, term = run.coordinator.job.leaders, run.coordinator.job.term
        before = leaders.leader_of(1)
        assert before is not None
        old = run.fleet.connect(before.leader, 2)
        run.target.failover(1)
        after = leaders.leader_of(1)
        assert after is not None
        assert after.instance is not before.instance
        until(lambda: before.instance.port.hello().role == "following", "it stands by")
        with pytest.raises(NotLeadingError):
            old.positions()
        with pytest.raises(NotLeadingError):
            before.instance.port.seal(term, 10**6, 0)

    run = Operated(Job("counting", shards=2, standbys=1), {8: fail_over})
    run.run_to_end()
    assert not run.errors, run.errors


# What the command shows meanwhile: a state, and whether there is a rate.
PAUSED = {"training": ("paused", False), "publishing": ("training, publishing paused", True)}


def progress_summary(progress: RunProgress) -> tuple[str, bool]:
    return format_run_state(progress), progress.examples_per_s is not None


@pytest.mark.parametrize("what", ["training", "publishing"])
def test_pausing_does_not_change_the_trained_model(what: str, tmp_path: Path) -> None:
    # With a store, a pause of publishing commits a checkpoint, which lets the worker finish the stream.
    job = Job("fm", shards=2, store=tmp_path / "store" if what == "training" else None)
    whole = Operated(replace(job, store=None)).run_to_end()
    seen: list[int] = []

    def pause(run: LocalRun) -> None:
        run.target.pause(what)  # type: ignore[arg-type]
        run.target.pause(what)  # type: ignore[arg-type]
        if what == "training":
            wait_until_paused(run)
        for _ in range(3):
            # It answers while it is paused, too.
            assert run.target.tables()[0].rows > 0
            assert run.target.status().paused == (what,)
            assert progress_summary(run.progress()) == PAUSED[what]
            seen.append(sum(positions(run).values()))
        run.target.resume(what)  # type: ignore[arg-type]

    run = Operated(job, {6: pause}, serve=True)
    assert run.run_to_end() == whole
    assert not run.errors
    if what == "training":
        assert len(set(seen)) == 1
    assert run.run.target.status().paused == ()


def test_replica_catches_up_on_unpublished_updates_in_one_block() -> None:
    def pause(run: LocalRun) -> list[tuple[int, int]]:
        run.target.pause("publishing")
        [replica] = run.fleet.replica_processes
        until(lambda: not run.coordinator.job.publishing.is_enabled, "it is told")
        return served_cursors(replica.replica)

    def resume(run: LocalRun) -> None:
        [replica] = run.fleet.replica_processes
        with training_paused(run):
            wait_until_paused(run)
            before, bases = served_cursors(replica.replica), bases_read(replica)
            sealed = run.coordinator.checkpoints.seal()
            assert served_cursors(replica.replica) == before
            [status] = run.target.status().replicas
            assert status.age_s is not None
            run.target.resume("publishing")
            wait_for_replicas(run)
            assert all(epoch >= sealed for _, epoch in served_cursors(replica.replica))
            assert bases_read(replica) == bases

    run = Operated(Job("fm", shards=2), {3: pause, 15: resume}, serve=True)
    with run.run:
        run.run.start_servers()
        run.learn()
    assert not run.errors, run.errors


def test_snapshot_is_aligned_and_retained(tmp_path: Path) -> None:
    job = Job("fm", shards=2, store=tmp_path / "store")

    def snapshot(run: LocalRun) -> Checkpoint:
        run.target.pause("training")
        point = run.target.create_snapshot("monday")
        for name in ("monday", "../monday"):
            with pytest.raises(SpecError):
                run.target.create_snapshot(name)
        run.target.resume("training")
        return point

    run = Operated(
        job, {5: snapshot, 9: lambda run: run.target.create_snapshot("tuesday")}, stop_at=2_000
    )
    whole = Operated(replace(job, store=None)).run_to_end()
    assert run.run_to_end() == whole
    assert run.errors.keys() <= {9}  # the run may have ended before
    point = run.answers[5]
    assert point.pinned_by == "monday"
    assert point.aligned
    found = Operated(job, resume_from=ResumeSpec(point.epoch))
    assert f"resumed at epoch {point.epoch}" in found.said[-1]
    assert found.run_to_end() == whole


def test_operator_can_inspect_tables_rows_and_slots() -> None:
    job = Job("fm", shards=2, ttl_s=50, admission=AdmitAfter(2))

    def look(run: LocalRun) -> None:
        target = run.target
        target.pause("training")
        [table] = target.tables()
        assert (table.name, table.width) == (TABLE, 5)
        assert table.rows == sum(table.rows_by_shard) > 0
        assert "ttl 50s, admitted after 2" in table.slots[1]
        [slot] = target.inspect_slot(1, None, 3)
        assert slot.rows > len(slot.examples) == 3
        first = slot.examples[0]
        assert first.present
        assert first.last_seen_s == slot.newest_seen_s
        [row] = target.inspect_fid(first.fid, TABLE)
        assert row == first
        assert row.expires_s == slot.newest_seen_s + 50  # type: ignore[operator]
        [missing] = target.inspect_fid((1 << 48) + (1 << 40), None)
        assert not missing.present
        assert missing.occurrences == 0
        assert missing.weights == [0.0] * 5
        with pytest.raises(SpecError, match="no table has slot 77"):
            target.inspect_fid(77 << 48, None)
        assert target.expire()[TABLE] >= 0
        target.resume("training")
        status = target.status()
        assert (status.job, status.state, len(status.shards)) == ("test", "training", 2)

    run = Operated(job, {12: look})
    run.run_to_end()
    assert not run.errors, run.errors


def test_store_operations_report_that_the_job_has_no_store() -> None:
    requested = {
        2: lambda run: run.target.checkpoints(),
        3: lambda run: run.target.create_snapshot("x"),
        4: lambda run: run.target.rollback(1, {}, dry_run=False),
        5: lambda run: run.target.prune(dry_run=True),
        6: lambda run: run.target.reshard(2, dry_run=False),
    }
    run = Operated(Job("fm"), requested)
    run.run_to_end()
    assert {type(error) for error in run.errors.values()} == {NoStoreError}
    assert len(run.errors) == 5


def test_finished_run_rejects_operations_promptly() -> None:
    run = Operated(Job("fm", records=600))
    run.run_to_end()
    with pytest.raises(JobBusyError):
        run.run.target.tables()
    assert run.run.target.status().state == "finished"
