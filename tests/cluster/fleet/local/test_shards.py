"""Other shards take the place of those there are: resharding and failover."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from tests.cluster.fleet.local.operated import (
    Operated,
    bases_read,
    nth_checkpoint,
    positions,
    training_paused,
    wait_for_replicas,
    wait_until_paused,
)
from tests.e2e.plans import Job
from trilith.base.errors import NoStoreError, StoreUnavailableError
from trilith.ps.store.writer import StoreWriter

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.cluster.coordinator.reports import FailoverReport
    from trilith.cluster.fleet.local.run import LocalRun

pytestmark = pytest.mark.system


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(1, 3), (4, 2)])
def test_resharding_does_not_change_the_trained_model(
    before: int, after: int, tmp_path: Path
) -> None:
    job = Job("fm", shards=before, ttl_s=5, store=tmp_path / "store", standbys=1)
    whole = Operated(replace(job, store=None, shards=after, standbys=0)).run_to_end()
    run = Operated(job, {7: lambda run: run.target.reshard(after, dry_run=False)}, serve=True)
    with run.run:
        run.run.start_servers()
        run.learn()
        assert not run.errors, run.errors
        wait_for_replicas(run.run)
        [replica] = run.run.fleet.replica_processes
        assert replica.replica.shard_count == run.run.coordinator.job.shard_count == after
        digest, metrics = run.run.digest(), run.run.metrics.to_dict()
        assert run.run.progress().examples == whole["examples"]
    report = run.answers[7]
    assert (report.shards_before, report.shards_after) == (before, after)
    assert report.rows > 0
    assert metrics["total"].keys() == whole["metrics"]["total"].keys()
    # It goes on from there, on as many shards.
    assert Operated(replace(job, shards=after)).run_to_end()["digest"] == digest


def test_resharding_keeps_exact_counts(tmp_path: Path) -> None:
    job = Job("counting", store=tmp_path / "store")
    whole = Operated(replace(job, store=None, shards=3)).run_to_end()
    run = Operated(job, {7: lambda run: run.target.reshard(3, dry_run=False)}, serve=True)
    assert run.run_to_end() == whole
    assert not run.errors, run.errors


@pytest.mark.parametrize("kind", ["counting", "fm"])
def test_a_failover_loses_and_repeats_nothing(kind: str, tmp_path: Path) -> None:
    job = Job(kind, shards=3, sync_interval_s=0.1)
    whole = Operated(job).run_to_end()

    at = {8: lambda run: run.target.failover(1), 15: lambda run: run.target.failover(0)}
    with_standby = Operated(replace(job, standbys=1), at)
    assert with_standby.run_to_end() == whole
    reports: list[FailoverReport] = [with_standby.answers[number] for number in at]
    assert [report.source for report in reports] == ["standby", "standby"]
    assert reports[0].generation < reports[1].generation
    from_store = Operated(replace(job, store=tmp_path / "store"), at)
    assert from_store.run_to_end() == whole
    assert [from_store.answers[number].source for number in at] == ["store", "store"]
    neither = Operated(job, {8: lambda run: run.target.failover(1)})
    assert neither.run_to_end() == whole
    assert isinstance(neither.errors[8], NoStoreError)


def test_failover_from_the_store_works_after_versions_without_updates(tmp_path: Path) -> None:
    """They are not saved, so the shard that is restored stands behind them."""
    job = Job("counting", shards=2, store=tmp_path / "store")
    whole = Operated(replace(job, store=None)).run_to_end()
    bases: list[int] = []

    def fail_over(run: LocalRun) -> None:
        with training_paused(run):
            wait_until_paused(run)
            run.coordinator.checkpoints.commit()
            for _ in range(3):
                run.coordinator.checkpoints.seal()
            wait_for_replicas(run)
            [replica] = run.fleet.replica_processes
            bases.append(bases_read(replica))
            assert run.target.failover(1).source == "store"

    run = Operated(job, {8: fail_over}, serve=True)
    with run.run:
        run.run.start_servers()
        run.learn()
        assert not run.errors, run.errors
        wait_for_replicas(run.run)
        [replica] = run.run.fleet.replica_processes
        # Of the shard that was restored, once.
        assert [bases_read(replica) - 1] == bases
        assert replica.replica.stats().rows == run.run.progress().rows
        assert run.run.digest() == whole["digest"]
        status = run.run.target.status().store
        assert status is not None
        assert (status.state, status.last_error) == ("ok", None)
    assert Operated(job).run_to_end() == whole


@pytest.mark.parametrize("what", ["snapshot", "reshard", "rollback"])
def test_lagging_shard_catches_up_while_training_is_paused(
    what: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So that all stand at one position, as these operations need them to."""
    # Of several partitions it learns one after the other, which rows' times of last use tell.
    job = Job("counting", shards=2, partitions=1, store=tmp_path / "store")
    whole = Operated(replace(job, store=None, shards=3 if what == "reshard" else 2)).run_to_end()

    def operate(run: LocalRun) -> None:
        with training_paused(run):
            wait_until_paused(run)
            before, first = positions(run), nth_checkpoint(run, 0)
            with monkeypatch.context() as patch:
                patch.setattr(StoreWriter, "commit", fail)
                run.target.failover(0)
            saved = run.target.checkpoints()[-1].positions
            assert sum(saved.values()) < sum(before.values())
            if what == "reshard":
                run.target.reshard(3, dry_run=False)
            elif what == "rollback":
                report = run.target.rollback(first.epoch, {}, dry_run=False)
                run.target.rollback(report.from_epoch, {}, dry_run=False)
            together = run.target.create_snapshot("together")
            assert together.aligned
            assert together.positions == before

    run = Operated(job, {9: operate})
    assert run.run_to_end() == whole
    assert not run.errors, run.errors


def fail(*_: object) -> None:
    raise StoreUnavailableError("the disk is full; make room")
