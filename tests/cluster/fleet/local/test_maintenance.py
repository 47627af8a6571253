"""Upkeep of the store beside what an operator does: nothing that is needed is ever deleted."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from tests.cluster.fleet.local.operated import Operated, result
from tests.e2e.plans import Job, plan_of
from trilith.base.clock import ManualClock
from trilith.base.errors import StoreUnavailableError
from trilith.cluster.coordinator.checkpointing.checkpoints import Checkpoints
from trilith.cluster.coordinator.operations import resharding
from trilith.cluster.fleet.local.run import LocalRun
from trilith.engine.checkpoint_store import CheckpointStore
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.resume import ResumeSpec
from trilith.ps.store.settings import KeepSection

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.job.plan import Plan

pytestmark = pytest.mark.system

_LONG_S = 60.0


def plan_keeping_one(job: Job) -> Plan:
    """Its plan, with a store that keeps the newest checkpoint only."""
    plan = plan_of(job)
    assert plan.store is not None
    return replace(plan, store=replace(plan.store, keep=KeepSection.only(checkpoints=1)))


@pytest.mark.parametrize("shards", [2, 3])
def test_pruning_keeps_the_checkpoint_that_a_run_resumes_from(shards: int, tmp_path: Path) -> None:
    """Blocks of the checkpoint asked for, or bases cut anew from it, before anything is learned."""
    job = Job("fm", shards=2, store=tmp_path / "store")
    Operated(job).run_to_end()
    whole = Operated(replace(job, store=None, shards=shards)).run_to_end()
    points = CheckpointCatalog(open_location(str(job.store))).checkpoints()
    asked_for = points[len(points) // 2]
    clock = ManualClock(1)
    plan = plan_keeping_one(replace(job, shards=shards))
    resume_from = ResumeSpec(asked_for.at.epoch)
    with LocalRun(plan, clock=clock, serve=False, resume_from=resume_from) as run:
        run.target.prune(dry_run=False)
        [left] = run.target.checkpoints()
        assert left.epoch > points[-1].at.epoch
        assert left.positions == asked_for.positions
        assert result(run, run.run()) == whole
    with LocalRun(plan, clock=clock, serve=False) as run:
        run.target.prune(dry_run=False)
        [left] = run.target.checkpoints()
        run.start_servers()
        assert run.digest() == whole["digest"]


def test_pruning_waits_for_resharding(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job = Job("fm", store=tmp_path / "store")
    whole = Operated(replace(job, store=None, shards=3)).run_to_end()
    threads: list[threading.Thread] = []
    reshard = CheckpointStore.reshard

    def prune_meanwhile(self: CheckpointStore, *args: Any) -> Any:
        chains = reshard(self, *args)
        thread = threading.Thread(target=lambda: run.run.target.prune(dry_run=False))
        thread.start()
        threads.append(thread)
        thread.join(0.05)
        assert thread.is_alive()
        return chains

    monkeypatch.setattr(CheckpointStore, "reshard", prune_meanwhile)
    run = Operated(job, {7: lambda run: run.target.reshard(3, dry_run=False)}, serve=True)
    found = run.run_to_end()
    assert not run.errors, run.errors
    [thread] = threads
    thread.join(_LONG_S)
    assert not thread.is_alive()
    assert found["examples"] == whole["examples"]
    again = Operated(replace(job, shards=3))
    assert again.run_to_end()["digest"] == found["digest"]


def test_base_snapshots_of_a_failed_resharding_are_never_reused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are written under a generation that nothing else is written at."""
    job = Job("counting", shards=2, store=tmp_path / "store", standbys=1)
    whole = Operated(replace(job, store=None, standbys=0)).run_to_end()

    def fail(*_: Any) -> Any:
        raise StoreUnavailableError("the disk is full; make room")

    monkeypatch.setattr(resharding, "_restore_new_shards", fail)
    run = Operated(
        job,
        {
            7: lambda run: run.target.reshard(3, dry_run=False),
            12: lambda run: run.target.failover(1),
        },
        serve=True,
    )
    found = run.run_to_end()
    assert list(run.errors) == [7]
    assert found == whole
    inventory = CheckpointCatalog(open_location(str(job.store))).take_inventory()
    assert len(inventory.bases) == 3
    newest = inventory.newest_manifest
    assert newest is not None
    named = {(chain.shard, at) for chain in newest.shards for at in chain.blocks}
    assert not named & inventory.bases.keys()
    monkeypatch.undo()
    assert Operated(job).run_to_end() == whole


def test_resharding_with_a_failed_commit_keeps_the_old_shards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = Job("counting", shards=2, store=tmp_path / "store")
    on_two, on_three = (Operated(replace(job, store=None, shards=n)).run_to_end() for n in (2, 3))

    def fail(_: Checkpoints) -> Any:
        raise StoreUnavailableError("the disk is full; make room")

    with monkeypatch.context() as patch:
        patch.setattr(Checkpoints, "commit_chains", fail)
        run = Operated(job, {7: lambda run: run.target.reshard(3, dry_run=False)}, serve=True)
        assert run.run_to_end() == on_two
    assert "the disk is full" in str(run.errors[7])
    assert Operated(replace(job, shards=3)).run_to_end() == on_three
