"""Upkeep of a store: what holds it back, what pruning leaves, how failures are told."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from tests.conditions import until
from tests.ps.shards import SPEC, make_push
from tests.ps.store.models import commit
from trilith.base.clock import ManualClock, SystemClock
from trilith.base.errors import FencedError, StoreUnavailableError
from trilith.ps.block.block import Cursor
from trilith.ps.net.stored_blocks import StoredBlocks
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.description import describe_model
from trilith.ps.store.inventory import manifest_file_names
from trilith.ps.store.lifecycle import maintenance as maintenance_module
from trilith.ps.store.lifecycle.maintenance import Maintenance, MaintenancePolicy, StoreUsage
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.merging import compaction
from trilith.ps.store.merging.tasks import run_tasks_serially
from trilith.ps.store.names import BASES, block_name, manifest_name, merged_block_cursor
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.restore import restore_shards
from trilith.ps.store.reading.verify import verify_store
from trilith.ps.store.records.lease import acquire_lease
from trilith.ps.store.records.lease_record import LeaseHolder
from trilith.ps.store.settings import CompactSection, KeepSection
from trilith.ps.store.writer import StoreWriter

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from trilith.ps.store.location import FileInfo, Location

pytestmark = pytest.mark.system

DEADLINE_S = 60.0
KEEP_ALL = MaintenancePolicy(
    compact_after=CompactSection(blocks=1 << 30, share=1e9), prune_checkpoints=1 << 30
)


class Saved:
    """A shard that learns, its checkpoints, and their maintenance."""

    def __init__(self, url: str, policy: MaintenancePolicy = KEEP_ALL) -> None:
        self.location = open_location(url)
        self.lease = acquire_lease(
            self.location, LeaseHolder.for_this_process("test"), clock=SystemClock(), lease_s=60.0
        )
        self.shard = Shard(ShardSpec("m", SPEC.tables, SPEC.dense, 0, 9))
        self.shard.promote(self.lease.fencing_token)
        self.clock = ManualClock(1)
        chains = [ShardChain(0, None, ())]
        described = describe_model([self.shard.spec])
        self.writer = StoreWriter(
            self.location, self.lease, "m", described, chains, clock=self.clock
        )
        self.maintenance = Maintenance(self.location, self.writer, policy, clock=self.clock)
        self.maintenance.start()

    def save(self, epochs: int) -> None:
        """Learn and save so many epochs."""
        for _ in range(epochs):
            step = self.shard.cursor.epoch
            self.shard.push(make_push(5, step, step + 1))
            block = self.shard.seal(self.clock.now_us())
            self.maintenance.record(commit(self.writer, self.location, [block]))


@pytest.fixture
def saved(tmp_path: Path) -> Iterator[Saved]:
    made = Saved(str(tmp_path))
    yield made
    made.maintenance.close(DEADLINE_S)
    made.lease.release()


def bases(location: Location) -> list[str]:
    return [info.name for info in location.list(BASES)]


def test_no_compaction_or_pruning_runs_while_maintenance_is_paused(saved: Saved) -> None:
    saved.save(3)
    done: list[str] = []

    def compact() -> None:
        saved.maintenance.compact_now()
        done.append("compacted")

    def prune() -> None:
        saved.maintenance.prune_now(dry_run=False)
        done.append("pruned")

    threads = [threading.Thread(target=what) for what in (compact, prune)]
    with saved.maintenance.paused():
        for thread in threads:
            thread.start()
        with (
            pytest.raises(
                StoreUnavailableError, match="compaction or pruning did not finish within"
            ),
            saved.maintenance.paused(0.05),
        ):
            pass
        assert done == []
        assert bases(saved.location) == []
        # What deletes nothing need not wait.
        assert saved.maintenance.prune_now(dry_run=True).checkpoints == ()
        saved.save(1)  # commits go on
    for thread in threads:
        thread.join(DEADLINE_S)
    assert sorted(done) == ["compacted", "pruned"]
    assert len(bases(saved.location)) == 1


def test_abandoned_compaction_leaves_no_files_and_is_retried(tmp_path, monkeypatch):
    began, resumed = threading.Event(), threading.Event()

    def slow(*arguments, **options):
        began.set()
        resumed.wait(DEADLINE_S)
        return compaction.compact(*arguments, **options)

    monkeypatch.setattr(maintenance_module, "compact", slow)
    saved = Saved(str(tmp_path), replace(KEEP_ALL, compact_after=CompactSection(blocks=3)))
    try:
        saved.save(3)
        assert began.wait(DEADLINE_S)
        with saved.maintenance.suspend_compaction():
            resumed.set()
            with saved.maintenance.paused():
                assert not [path for path in (tmp_path / BASES).rglob("*") if path.is_file()]
                assert saved.maintenance.error is None
        saved.save(1)
        until(lambda: bases(saved.location))
    finally:
        saved.maintenance.close(DEADLINE_S)
        saved.lease.release()


def test_fenced_writer_deletes_nothing(tmp_path: Path) -> None:
    policy = MaintenancePolicy(keep=KeepSection.only(checkpoints=1), prune_checkpoints=1 << 30)
    saved = Saved(str(tmp_path), policy)
    saved.save(3)
    successor = acquire_lease(
        saved.location,
        LeaseHolder.for_this_process("another"),
        clock=SystemClock(),
        lease_s=60.0,
        takeover=True,
    )
    with pytest.raises(FencedError):
        saved.maintenance.prune_now(dry_run=False)
    assert [point.at for point in CheckpointCatalog(saved.location).checkpoints()] == [
        Cursor(epoch, 1) for epoch in (1, 2, 3)
    ]
    saved.maintenance.close(DEADLINE_S)
    successor.release()


def retrying_policy(policy: MaintenancePolicy, first_s: float) -> MaintenancePolicy:
    """Compaction after every commit."""
    return replace(policy, compact_after=CompactSection(blocks=1), retry_first_s=first_s)


def test_failed_compaction_is_not_retried_at_every_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    tried: list[int] = []

    def fail(*_: object, **__: object) -> int:
        tried.append(1)
        raise ZeroDivisionError("a defect")

    monkeypatch.setattr(maintenance_module, "compact", fail)
    others = _compaction_threads()
    saved = Saved(str(tmp_path), retrying_policy(KEEP_ALL, first_s=1e6))
    saved.save(1)
    until(lambda: saved.maintenance.error is not None)
    saved.save(10)
    assert len(tried) == 1
    assert saved.maintenance.error == "compaction failed: ZeroDivisionError: a defect"
    assert len([record for record in caplog.records if record.exc_info]) == 1
    saved.maintenance.close(DEADLINE_S)  # which the wait does not hold up
    assert not _compaction_threads() - others


def test_each_failure_kind_is_reported_once_and_pruning_continues(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    errors: list[Exception] = [
        StoreUnavailableError("no room"),
        ZeroDivisionError("a defect"),
        *(StoreUnavailableError("still no room") for _ in range(5)),
    ]
    compact = compaction.compact
    is_full = threading.Event()

    def sometimes(*args: Any, **kwargs: Any) -> int:
        if is_full.is_set():
            raise StoreUnavailableError("no room")
        if errors:
            raise errors.pop(0)
        return compact(*args, **kwargs)

    monkeypatch.setattr(maintenance_module, "compact", sometimes)
    policy = replace(KEEP_ALL, keep=KeepSection.only(checkpoints=2), prune_checkpoints=5)
    saved = Saved(str(tmp_path), retrying_policy(policy, first_s=1e-4))
    saved.save(1)
    until(lambda: not errors and saved.maintenance.error is None)
    reported = [record.getMessage() for record in caplog.records if "failed" in record.getMessage()]
    assert [message.split(";")[0] for message in reported] == [
        "compaction failed: no room",
        "compaction failed: ZeroDivisionError: a defect",
    ]
    is_full.set()
    saved.save(20)
    until(lambda: len(CheckpointCatalog(saved.location).checkpoints()) < 8)
    saved.maintenance.close(DEADLINE_S)


def test_only_large_compactions_are_delegated_to_the_fleet(saved: Saved) -> None:
    handed = []

    def run(location: Location, tasks: Any, _: object = None) -> list[Any]:
        handed.extend(map(str, tasks))
        return run_tasks_serially(location, tasks)

    for in_place_bytes, wanted in ((1 << 30, []), (1_000, ["compacting shard 0"])):
        saved.save(3)
        policy = replace(KEEP_ALL, in_place_bytes=in_place_bytes)
        restarted = Maintenance(
            saved.location, saved.writer, policy, clock=saved.clock, run_tasks=run
        )
        restarted.stored.recount(saved.location)
        restarted.compact_now()
        assert handed == wanted
        assert saved.writer.chains[0].blocks == ()


def test_retry_delay_doubles_up_to_a_minute(saved: Saved) -> None:
    maintenance = saved.maintenance
    delays = []
    for failures in range(1, 10):
        maintenance._failures_in_a_row = failures
        delays.append(maintenance._retry_delay_s())
    assert delays == [1, 2, 4, 8, 16, 32, 60, 60, 60]


def test_store_usage_is_known_at_startup_and_after_pruning(tmp_path: Path) -> None:
    policy = replace(KEEP_ALL, keep=KeepSection.only(checkpoints=2))
    saved = Saved(str(tmp_path), policy)
    saved.save(6)
    written = saved.maintenance.stored.bytes
    assert saved.maintenance.stored.checkpoint_count == 6
    # A later run, and one that has pruned.
    location = saved.location
    chains = [ShardChain(0, None, ())]
    described = describe_model([saved.shard.spec])
    writer = StoreWriter(location, saved.lease, "m", described, chains, clock=saved.clock)
    later = Maintenance(location, writer, KEEP_ALL, clock=saved.clock)
    later.start()
    until(lambda: later.stored.checkpoint_count == 6)
    assert later.stored.bytes == bytes_in(location) >= written > 0
    later.close(DEADLINE_S)
    saved.maintenance.prune_now(dry_run=False)
    stored = saved.maintenance.stored
    assert (stored.checkpoint_count, stored.bytes) == (2, bytes_in(location))
    saved.save(1)
    assert stored.checkpoint_count == 3
    saved.maintenance.close(DEADLINE_S)


@pytest.mark.parametrize("listed", [0, 1, 2])
def test_store_usage_counts_a_checkpoint_committed_during_a_recount_once(
    location: Location, monkeypatch: pytest.MonkeyPatch, listed: int
) -> None:
    """listed: how many of its files, the blocks first, were there when the listing was made."""
    usage, at = StoreUsage(), Cursor(2, 1)
    for name in (block_name(0, at), manifest_name(at))[:listed]:
        location.write(name, [bytes(100)])
    files = location.list()

    def listing() -> Sequence[FileInfo]:
        usage.add(at, 100)
        return files

    monkeypatch.setattr(location, "list", listing)
    usage.recount(location)
    assert (usage.checkpoint_count, usage.bytes) == (1, max(listed, 1) * 100)


def test_store_usage_counts_blocks_listed_before_their_commit_once(location: Location) -> None:
    usage, at = StoreUsage(), Cursor(2, 1)
    location.write(block_name(0, at), [bytes(100)])
    usage.recount(location)
    usage.add(at, 100)
    assert (usage.checkpoint_count, usage.bytes) == (1, 100)


def bytes_in(location: Location) -> int:
    return sum(info.size for info in location.list())


def _compaction_threads() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name == "compact"}


def test_small_changes_are_merged_without_rewriting_the_model(saved: Saved) -> None:
    saved.save(3)
    saved.maintenance.compact_now()
    location, catalog, [base] = (
        saved.location,
        CheckpointCatalog(saved.location),
        bases(saved.location),
    )
    after = CompactSection(blocks=10, share=1_000)
    policy = MaintenancePolicy(KeepSection.only(checkpoints=12), after, compact_least_bytes=1)
    [follower] = restore_shards(location, catalog.newest_intact(), [saved.shard.spec])
    feed = StoredBlocks(location, model="m", clock=saved.clock, poll_every_s=0)
    for step in range(40):
        saved.save(1)
        newest = catalog.newest_intact()
        assert len(newest.shards[0].blocks) <= 10
        restarted = Maintenance(location, saved.writer, policy, clock=saved.clock)
        restarted._refresh_usage()
        restarted.record(newest)
        restarted._run_due_operations()
        assert (restarted.error, bases(location)) == (None, [base])
        for block in feed.read(0, 1, follower.cursor) if step % 13 == 0 else ():
            follower.apply(block)
    assert all(
        checkpoint.whole and not checkpoint.faults
        for checkpoint in verify_store(location).checkpoints
    )
    *_, merged = (name for name in manifest_file_names(newest) if name.endswith(".merged"))
    for manifest in (newest, catalog.manifest_avoiding_damage(newest, [merged])):
        [restored] = restore_shards(location, manifest, [saved.shard.spec])
        assert restored.digest() == follower.digest() == saved.shard.digest()


def test_block_merging_has_bounded_write_amplification() -> None:
    sizes: dict[Cursor, int] = {}
    written = 0
    for epoch in range(1, 86_400):
        sizes[Cursor(epoch, 1)] = 1
        if len(sizes) >= 300:
            runs = compaction.group_blocks_to_merge(
                ShardChain(0, None, (*sizes,)), [*sizes.values()], 10_000
            )
            written += sum(sizes[at] for run in runs if len(run) > 1 for at in run)
            sizes = {
                merged_block_cursor(run[-1]) if run[1:] else run[0]: sum(map(sizes.get, run))
                for run in runs
            }
            assert len(sizes) <= 30
            assert max(sizes.values()) <= 10_000
    assert written <= 5 * 86_400
