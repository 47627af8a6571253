"""Create named snapshots of a running job, and list and prune its checkpoints."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING

from trilith.base.crash_points import crash_point
from trilith.base.errors import JobBusyError, NoCheckpointError, SpecError
from trilith.cluster.coordinator.checkpointing.barrier import paused_workers
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER
from trilith.cluster.coordinator.reports import Checkpoint, PruneReport, summarize_checkpoint
from trilith.ps.store.lifecycle.maintenance import PAUSE_TIMEOUT_S
from trilith.ps.store.lifecycle.snapshots import create_snapshot as pin_snapshot
from trilith.ps.store.names import LAST_GOOD, is_snapshot_name

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.engine.checkpoint_store import CheckpointStore
    from trilith.ps.store.catalog import CheckpointCatalog
    from trilith.ps.store.manifest import Manifest

# How long workers may take to pause. A batch usually takes a fraction of a second.
PAUSE_WORKERS_S = 60.0
_POLL_S = 0.1


def prepare_snapshot(coordinator: Coordinator, name: str, requested: WaitReporter) -> None:
    """Validate a snapshot name, and wait for any checkpoint in progress without blocking other operations."""
    requested.report_waiting("the store")
    check_snapshot_name(coordinator.job.store.require_store("a snapshot"), name)
    await_checkpoint(coordinator, requested)


def create_snapshot(
    coordinator: Coordinator, name: str, requested: WaitReporter = NO_REPORTER
) -> Checkpoint:
    """Commit a checkpoint and keep it as a named snapshot.

    1. Validate the name.
    2. Pause the workers with all shards at the same stream offsets.
    3. Commit the checkpoint, then resume the workers.
    4. Pin the checkpoint. A crash or cancellation before this leaves an ordinary checkpoint.

    Raises NoStoreError, SpecError, JobBusyError, StoreError, ShardUnavailableError.
    """
    job = coordinator.job
    store = job.store.require_store("a snapshot")
    crash_point("snapshot.check_name")
    check_snapshot_name(store, name)

    with ExitStack() as pins:
        crash_point("snapshot.pause")
        with paused_workers(job, "a snapshot", PAUSE_WORKERS_S, requested):
            crash_point("snapshot.commit")
            manifest = commit_current_state(coordinator, requested, forced=True)
            pins.enter_context(store.maintenance.pin_checkpoint(manifest.at))
        requested.mark_uncancelable()
        crash_point("snapshot.pin")
        return pin_checkpoint(store, name, manifest.at.epoch, job.clock)


def commit_current_state(
    coordinator: Coordinator, requested: WaitReporter = NO_REPORTER, *, forced: bool = False
) -> Manifest:
    """Return a checkpoint of the shards' current state. The workers must be paused.

    Unless `forced`, reuses the newest checkpoint if nothing changed. Raises JobBusyError if the shards'
    stream offsets differ, NoCheckpointError if nothing was ever trained, or OperationCancelledError.
    """
    checkpoints = coordinator.checkpoints
    if forced:
        manifest: Manifest | None = checkpoints.commit_all(is_served=True, requested=requested)
    else:
        manifest = checkpoints.commit(whole=True, requested=requested)
    if manifest is None:
        manifest = coordinator.job.store.require_store("a checkpoint").require_checkpoint()

    if not manifest.aligned:
        raise JobBusyError(
            "the shards have trained up to different stream offsets at model version "
            f"{manifest.at.epoch}; try again"
        )
    return manifest


def list_checkpoints(store: CheckpointStore) -> list[Checkpoint]:
    """Return all checkpoints, oldest first. Raises StoreUnavailableError."""
    with store.open_catalog() as catalog:
        return [summarize_checkpoint(checkpoint) for checkpoint in catalog.checkpoints()]


def check_snapshot_name(store: CheckpointStore, name: str) -> None:
    """Raise SpecError if a snapshot name is invalid, reserved or taken. Raises StoreUnavailableError."""
    if not is_snapshot_name(name):
        raise SpecError(
            f"a snapshot cannot be called {name!r}; use up to 100 letters, digits, dots and dashes"
        )
    if name == LAST_GOOD:
        raise SpecError(
            f"the snapshot name {name!r} is reserved for the anomaly guard; choose another name"
        )
    with store.open_catalog() as catalog:
        if catalog.has_snapshot(name):
            raise SpecError(f"snapshot {name!r} already exists; choose another name")


def pin_checkpoint(store: CheckpointStore, name: str, epoch: int, clock: Clock) -> Checkpoint:
    """Create a named snapshot of the first checkpoint at or after model version `epoch`.

    Not every model version has a checkpoint. Raises NoCheckpointError, StoreError.
    """
    with store.open_catalog() as catalog:
        at = next(
            (checkpoint.at for checkpoint in catalog.checkpoints() if checkpoint.at.epoch >= epoch),
            None,
        )
        if at is None:
            raise NoCheckpointError(
                f"store {store.url} has no checkpoint at or after model version {epoch}; check its status"
            )
        with store.maintenance.pin_checkpoint(at):
            pin_snapshot(catalog, name, at, now_us=clock.now_us())
        return _find_snapshot(catalog, name)


def await_checkpoint(coordinator: Coordinator, requested: WaitReporter) -> None:
    """Wait for any checkpoint in progress. Call this before pausing workers, to keep the pause short."""
    with coordinator.checkpoints.block_checkpoints(requested):
        pass


def await_maintenance(
    job: CoordinatorContext, store: CheckpointStore, requested: WaitReporter
) -> None:
    """Wait for a running compaction of the store to finish. The wait can be canceled."""
    deadline_s = job.clock.monotonic_s() + PAUSE_TIMEOUT_S
    while store.status().compacting and job.clock.monotonic_s() < deadline_s:
        requested.report_waiting("a compaction of the store to end")
        if job.lifecycle.stopped.wait(_POLL_S):
            break
    requested.end_wait()


def prune_store(store: CheckpointStore, *, dry_run: bool) -> PruneReport:
    pruned = store.prune(dry_run=dry_run)
    return PruneReport(
        dry_run=dry_run,
        checkpoints=[at.epoch for at in pruned.checkpoints],
        files=len(pruned.files) + len(pruned.leftovers),
        bytes=pruned.bytes + pruned.leftover_bytes,
        doubtful=pruned.doubtful,
    )


def _find_snapshot(catalog: CheckpointCatalog, name: str) -> Checkpoint:
    for checkpoint in catalog.checkpoints():
        if name in checkpoint.pinned_by:
            return summarize_checkpoint(checkpoint, name)
    raise NoCheckpointError(f"the checkpoint of snapshot {name!r} was deleted in the meantime")
