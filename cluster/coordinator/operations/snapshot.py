"""Snapshots: checkpoints of all shards at one position, kept under a name; and what is kept at all."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError, NoCheckpointError, SpecError
from trilith.cluster.coordinator.barrier import standstill
from trilith.cluster.coordinator.reports import Checkpoint, PruneReport, checkpoint_of
from trilith.cluster.coordinator.under_way import NOBODY
from trilith.ps.store.names import LAST_GOOD, is_snapshot_name
from trilith.ps.store.snapshots import create_snapshot as pin_snapshot
from trilith.ps.store.upkeep import PAUSE_TIMEOUT_S

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.checkpoint_store import CheckpointStore
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.job import Job
    from trilith.cluster.coordinator.under_way import Waiting
    from trilith.ps.store.catalog import Catalog
    from trilith.ps.store.manifest import Manifest

# What workers may take to come to rest; a batch takes a fraction of a second.
STANDSTILL_S = 60.0
_LOOK_S = 0.1


def prepare_snapshot(coordinator: Coordinator, name: str, asked: Waiting) -> None:
    """Refuse a name that cannot be given, and wait for the store, while other operations go on."""
    asked.waits_for("the store")
    check_name(coordinator.job.store.checkpoints("a snapshot"), name)
    await_checkpoint(coordinator, asked)


def create_snapshot(coordinator: Coordinator, name: str, asked: Waiting = NOBODY) -> Checkpoint:
    """Make a checkpoint, and keep it:

    1. refuse a name that cannot be given
    2. bring the workers to a standstill, with all shards at one position
    3. seal, save and commit; workers go on
    4. pin the checkpoint

    A crash before 4 leaves a checkpoint like others. It can be cancelled before 4. Raises NoStoreError, SpecError, JobBusyError,
    StoreError, ShardUnavailableError.
    """
    job = coordinator.job
    store = job.store.checkpoints("a snapshot")
    check_name(store, name)  # 1
    with standstill(job, "a snapshot", STANDSTILL_S, asked):  # 2
        manifest = commit_present(coordinator, asked, forced=True)  # 3
    asked.changes()
    return pin(store, name, manifest.at.epoch, job.clock)  # 4


def commit_present(
    coordinator: Coordinator, asked: Waiting = NOBODY, *, forced: bool = False
) -> Manifest:
    """A checkpoint of what all shards hold, while workers stand still: the newest, where nothing was
    learned since. Raises JobBusyError where shards turn out to stand apart, NoCheckpointError where
    nothing was ever learned, OperationCancelledError.
    """
    checkpoints = coordinator.checkpoints
    manifest = (
        checkpoints.commit_all(asked=asked)
        if forced
        else checkpoints.commit(whole=True, asked=asked)
    )
    if manifest is None:
        manifest = coordinator.job.store.checkpoints("a checkpoint").present()
    if not manifest.aligned:
        raise JobBusyError(
            f"at epoch {manifest.at.epoch} the shards do not stand at one position yet; try again"
        )
    return manifest


def listed(store: CheckpointStore) -> list[Checkpoint]:
    """Every checkpoint, oldest first. Raises StoreUnavailableError."""
    with store.reading() as catalog:
        return [checkpoint_of(point) for point in catalog.checkpoints()]


def check_name(store: CheckpointStore, name: str) -> None:
    """Refuse early a name that pin() would refuse. Raises SpecError, StoreUnavailableError."""
    if not is_snapshot_name(name):
        raise SpecError(
            f"a snapshot cannot be called {name!r}; use up to 100 letters, digits, dots and dashes"
        )
    if name == LAST_GOOD:
        raise SpecError(f"{name!r} is the name that the guard gives; choose another name")
    with store.reading() as catalog:
        if name in catalog.survey().pins:
            raise SpecError(f"there is a snapshot {name!r} already; choose another name")


def pin(store: CheckpointStore, name: str, epoch: int, clock: Clock) -> Checkpoint:
    """Keep under a name the checkpoint of an epoch, or the first after it.

    The store merges epochs where it cannot keep up; the first checkpoint after an epoch then has
    all it had, and more. Raises NoCheckpointError, StoreError.
    """
    with store.reading() as catalog:
        at = next((point.at for point in catalog.checkpoints() if point.at.epoch >= epoch), None)
        if at is None:
            raise NoCheckpointError(
                f"epoch {epoch} is not in store {store.url}; look at its status"
            )
        pin_snapshot(catalog, name, at, now_us=clock.now_us())
        return _named(catalog, name)


def await_checkpoint(coordinator: Coordinator, asked: Waiting) -> None:
    """Have a checkpoint under way end before workers stand still: the store may be slow, or not answer."""
    with coordinator.checkpoints.alone(asked):
        pass


def await_upkeep(job: Job, store: CheckpointStore, asked: Waiting) -> None:
    """Have a compaction under way end first: whoever holds upkeep up cannot be cancelled while it waits."""
    by_s = job.clock.monotonic_s() + PAUSE_TIMEOUT_S
    while store.status().compacting and job.clock.monotonic_s() < by_s:
        asked.waits_for("a compaction of the store to end")
        if job.lifecycle.stopped.wait(_LOOK_S):
            break
    asked.goes_on()


def pruned(store: CheckpointStore, *, dry_run: bool) -> PruneReport:
    """Delete what the plan does not keep. Raises StoreError, CorruptFileError."""
    found = store.prune(dry_run=dry_run)
    return PruneReport(
        dry_run=dry_run,
        checkpoints=[at.epoch for at in found.checkpoints],
        files=len(found.files) + len(found.leftovers),
        bytes=found.bytes + found.leftover_bytes,
        doubtful=found.doubtful,
    )


def _named(catalog: Catalog, name: str) -> Checkpoint:
    for point in catalog.checkpoints():
        if name in point.pinned_by:
            return checkpoint_of(point, name)
    raise NoCheckpointError(f"the checkpoint of snapshot {name!r} has been deleted meanwhile")
