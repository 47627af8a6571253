"""Reshard, prune and export a store without a running job. Each operation holds the store's lease."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.errors import SpecError, StoreUnavailableError
from trilith.cluster.coordinator.reports import PruneReport, ReshardReport
from trilith.ps.block.block import Cursor
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.inventory import manifest_file_names
from trilith.ps.store.lifecycle.retention import prune as prune_store
from trilith.ps.store.manifest import encode_manifest
from trilith.ps.store.merging.reshard import reshard_bases
from trilith.ps.store.names import (
    BASES,
    BLOCKS,
    DELETIONS,
    IDENTITY,
    LEASES,
    LOCK,
    RECENT_EXAMPLES,
    RETIRED,
    SKIPS,
    WITHDRAWALS,
    manifest_name,
    retired_offset_files,
)
from trilith.ps.store.records.deletions import write_deletions
from trilith.ps.store.records.lease import acquire_lease, current_holder
from trilith.ps.store.records.lease_record import LeaseHolder
from trilith.ps.store.records.withdrawals import write_withdrawals
from trilith.ps.store.removals.skips import write_skip_history
from trilith.ps.store.removals.stored import read_removals

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.clock import Clock
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.records.lease import Lease
    from trilith.ps.store.settings import KeepSection

# Long enough to delete many files. A command killed on another machine blocks the store for this long; one
# killed on this machine does not block it.
_LEASE_S = 300.0

# Deleting this many manifests makes room for the lease records of one command.
_MANIFESTS_PER_LEASE = 4

# The same as a job's default for compaction.
_RESHARD_MEMORY_BYTES = 512 << 20

# The copy chunk size: large enough for an object store, and small enough for memory.
_PIECE_BYTES = 8 << 20

# The files that an interrupted copy leaves behind. They do not include a checkpoint.
_PARTS_OF_A_COPY = (
    IDENTITY,
    LOCK,
    RECENT_EXAMPLES,
    f"{LEASES}/",
    f"{BLOCKS}/",
    f"{BASES}/",
    f"{RETIRED}/",
    f"{WITHDRAWALS}/",
    f"{DELETIONS}/",
    f"{SKIPS}/",
)


@contextmanager
def hold_lease(location: Location, command: str, *, above: int = 0) -> Iterator[Lease]:
    """Acquire the write lease of a checkpoint store, with a fencing token greater than `above`.

    Raises StoreInUseError if another process holds the lease, or StoreUnavailableError.
    """
    holder = LeaseHolder.for_this_process(f"ps-admin {command}")
    with acquire_lease(
        location, holder, clock=SystemClock(), lease_s=_LEASE_S, above=above
    ) as lease:
        yield lease


def prune(location: Location, limits: KeepSection, *, dry_run: bool, clock: Clock) -> PruneReport:
    """Delete checkpoints beyond the retention limits. A dry run does not lock the store. Raises StoreError."""
    catalog = CheckpointCatalog(location)
    if dry_run:
        plan = prune_store(catalog, limits, now_us=clock.now_us(), dry_run=True)
    else:
        with ExitStack() as stack:
            above = catalog.newest_cursor().generation
            deleted_early: tuple[Cursor, ...] = ()
            try:
                stack.enter_context(hold_lease(location, "prune", above=above))
            except StoreUnavailableError:
                if current_holder(location, clock.now_us()) is not None:
                    raise  # a running job may need any checkpoint
                # The disk may be too full for the lease. Make room by deleting a few of the manifests that pruning
                # would delete anyway. That is safe without the lease, because it damages no other checkpoint.
                planned = prune_store(catalog, limits, now_us=clock.now_us(), dry_run=True)
                deleted_early = planned.checkpoints[:_MANIFESTS_PER_LEASE]
                location.delete([manifest_name(cursor) for cursor in deleted_early])
                stack.enter_context(hold_lease(location, "prune", above=above))
            plan = prune_store(catalog, limits, now_us=clock.now_us())
            plan = replace(plan, checkpoints=(*deleted_early, *plan.checkpoints))

    return PruneReport(
        dry_run=dry_run,
        checkpoints=tuple(cursor.epoch for cursor in plan.checkpoints),
        files=len(plan.files) + len(plan.leftovers),
        bytes=plan.bytes + plan.leftover_bytes,
        doubtful=plan.doubtful,
    )


def reshard(
    location: Location,
    newest_intact: Callable[[], Manifest],
    shards: int,
    *,
    dry_run: bool,
    clock: Clock,
    on_progress: Callable[[int, int], None],
) -> ReshardReport:
    """Write a copy of the checkpoint returned by `newest_intact` with a different number of shards.

    1. Take the store's lease.
    2. Write new base snapshots at an unused epoch.
    3. Check that the lease is still held.
    4. Write the manifest, from which the next run resumes.

    A crash before step 4 leaves only unreferenced files, which pruning removes. Raises SpecError, FencedError
    or StoreError.
    """
    began_s = clock.monotonic_s()
    newest = CheckpointCatalog(location).newest_cursor()
    if dry_run:
        cursor = Cursor(newest.epoch + 1, newest.generation + 1)
        return _reshard_report(newest_intact(), shards, cursor, seconds=0.0, dry_run=True)

    with hold_lease(location, "reshard", above=newest.generation) as lease:  # 1
        manifest = newest_intact()
        cursor = Cursor(CheckpointCatalog(location).newest_cursor().epoch + 1, lease.fencing_token)

        def on_bytes(done: int, total: int) -> None:
            lease.renew()
            on_progress(done, total)

        chains, written = reshard_bases(  # 2
            location,
            manifest,
            shards,
            cursor,
            memory_bytes=_RESHARD_MEMORY_BYTES,
            on_progress=on_bytes,
        )

        lease.check()  # 3
        resharded = replace(
            manifest, at=cursor, shards=chains, created_us=clock.now_us(), bytes_written=written
        )
        location.write(manifest_name(cursor), [encode_manifest(resharded)])  # 4
    return _reshard_report(manifest, shards, cursor, clock.monotonic_s() - began_s, dry_run=False)


def export(
    source: Location,
    manifest: Manifest,
    destination: Location,
    *,
    on_progress: Callable[[int, int], None],
) -> tuple[int, int]:
    """Copy a checkpoint to a new store, and return the number of files and bytes.

    1. Take the destination's lease.
    2. Copy the checkpoint's files, and the current removals and recent examples. If the store has deleted
       IDs, write each shard as a new base snapshot without them.
    3. Write the manifest.

    A copy interrupted before step 3 has no checkpoint and can be repeated. Raises SpecError if the
    destination is inside a store or is not empty, or StoreError.
    """
    # Imported lazily, because loading its kernels is too slow for the other commands.
    from trilith.model.recent_examples import read_intact_examples, write_recent_examples

    _check_destination(source, destination)
    # as_of() marks the IDs whose rows this checkpoint may still hold, so that a job purges them again.
    removals = read_removals(source)
    deletions = removals.deletions.as_of(manifest.at.epoch)
    names = (
        retired_offset_files(manifest.positions) if deletions.ids else manifest_file_names(manifest)
    )
    sizes = source.sizes(names)
    total = sum(sizes.values())
    done = 0

    with hold_lease(destination, "snapshot export", above=manifest.at.generation) as lease:  # 1
        # The copy's lists of removals start their own sequences of versions.
        if removals.skips.changes:
            write_skip_history(destination, replace(removals.skips, version=0), lease.fencing_token)
        withdrawals = removals.withdrawals
        if len(withdrawals.keys):
            write_withdrawals(destination, replace(withdrawals, version=0), lease.fencing_token)

        for name in names:  # 2
            with destination.writer(name) as out:
                for offset in range(0, sizes[name], _PIECE_BYTES):
                    piece = source.read_range(name, offset, _PIECE_BYTES)
                    out.write(piece)
                    done += len(piece)
                    lease.renew()
                    on_progress(done, total)

        if deletions.ids:
            from trilith.cluster.admin.offline.erasure import copy_without_deleted

            manifest = copy_without_deleted(source, manifest, destination, deletions, lease.renew)
            write_deletions(destination, replace(deletions, version=0), lease.fencing_token)
        examples = read_intact_examples(source).named_as(manifest.description)
        write_recent_examples(destination, examples)

        lease.check()
        encoded = encode_manifest(manifest)
        destination.write(manifest_name(manifest.at), [encoded])  # 3

    copied = destination.sizes(manifest_file_names(manifest))
    return len(copied) + 1, sum(copied.values()) + len(encoded)  # the manifest counts too


def _check_destination(source: Location, destination: Location) -> None:
    """Raise SpecError unless the destination is outside the source, and is empty or an interrupted copy."""
    if destination.is_within(source):
        raise SpecError(f"{destination.url} lies in a store; export to a new folder outside of it")
    names = [info.name for info in destination.list()]
    is_interrupted_copy = IDENTITY in names
    others = [
        name for name in names if not (is_interrupted_copy and name.startswith(_PARTS_OF_A_COPY))
    ]
    if others:
        raise SpecError(
            f"{destination.url} is not empty: it has {others[0]}; export to a new folder or URL"
        )


def _reshard_report(
    manifest: Manifest, shards: int, cursor: Cursor, seconds: float, *, dry_run: bool
) -> ReshardReport:
    return ReshardReport(
        dry_run=dry_run,
        shards_before=len(manifest.shards),
        shards_after=shards,
        epoch=cursor.epoch,
        generation=cursor.generation,
        rows=sum(manifest.rows.values()),
        seconds=seconds,
    )
