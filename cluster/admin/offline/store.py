"""Direct access to a checkpoint store for ps-admin: find its job, read it, and change it offline."""

from __future__ import annotations

import logging
import os
import socket
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Self

from trilith.base.clock import SystemClock
from trilith.base.errors import CorruptFileError, FileMissingError, NoCheckpointError, SpecError
from trilith.base.rpc.addresses import host_of, is_loopback
from trilith.cluster.admin.offline.reports import ExportReport, SnapshotDeletion
from trilith.cluster.admin.presence import Presence
from trilith.cluster.admin.start_notice import read_start
from trilith.cluster.coordinator.reports import ForgetReport, LiftReport, summarize_checkpoint
from trilith.ps.features import resolve_fid, resolve_slot
from trilith.ps.store.catalog import CheckpointCatalog, check_is_store, find_manifest
from trilith.ps.store.location import DEADLINE_S, Location
from trilith.ps.store.names import IDENTITY, LAST_GOOD, is_snapshot_name
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.lease_record import active_lease, newest_lease, read_leases

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from trilith.base.clock import Clock
    from trilith.cluster.admin.offline.reports import ChangesReport, VerifyReport
    from trilith.cluster.coordinator.reports import Checkpoint, PruneReport, ReshardReport
    from trilith.ps.block.row_order import RowOrder
    from trilith.ps.status import InspectedRow, InspectedSlot
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.reading.diff import CheckpointDiff
    from trilith.ps.store.records.lease_record import LeaseHolder, LeaseRecord
    from trilith.ps.withdrawals import WithdrawalChange

    # Called with the current progress text.
    OnProgress = Callable[[str], None]

logger = logging.getLogger(__name__)

_US_PER_S = 1_000_000
# A new coordinator starts its admin service only after it has found the job's processes.
_COORDINATOR_START_S = 30.0
_CONNECT_S = 2.0


@dataclass(frozen=True)
class OfflineStore:
    """A checkpoint store opened directly by this process. Methods raise StoreError or SpecError.

    Pruning, resharding, deleting IDs and withdrawing items take the store's lease first, to exclude other writers.
    The arguments `which` and `at` select a checkpoint by its epoch or by the name of a snapshot.
    """

    location: Location
    clock: Clock
    deadline_s: float = DEADLINE_S

    @classmethod
    def open(cls, url: str, *, deadline_s: float | None = None) -> Self:
        """Open the store at a URL or path, which may also be the folder of Model.save().

        deadline_s: The limit for each request, except to a local folder.
        """
        wanted_s = DEADLINE_S if deadline_s is None else deadline_s
        return cls(open_location(_store_url(url), deadline_s=wanted_s), SystemClock(), wanted_s)

    def admin_address(self) -> str | None:
        """Return the admin address of the job that has locked the store, or None if no job is reachable."""
        lease = active_lease(self.location, self.clock.now_us())
        return None if lease is None or _is_unreachable(lease.holder) else lease.holder.admin

    def find(self) -> Presence:
        """Look for the admin service of the job that uses the store."""
        # The notice is read first, because a coordinator removes it only after it has published its address.
        start = read_start(self.location, self.clock.now_us())
        restarting = self.restart_message()
        lease = active_lease(self.location, self.clock.now_us())
        has_admin = restarting is None and lease is not None and lease.holder.admin is not None

        if start is not None and not has_admin:
            return Presence.starting(start)
        if restarting is not None:
            advice = "try again, or run the command that started the job, which attaches to it"
            return Presence(reason=f"{restarting}; {advice}", is_temporary=True)
        if lease is not None and has_admin and not _is_unreachable(lease.holder):
            return Presence(admin=lease.holder.admin, start=start)
        return Presence(reason=self._absence_reason(lease))

    def job_name(self) -> str | None:
        """Return the name of the job that is starting on the store or has used it last, or None."""
        start = read_start(self.location, self.clock.now_us())
        if start is not None:
            return start.job
        _, newest = newest_lease(self.location)
        return None if newest is None else newest.holder.who

    def is_stopped(self) -> bool:
        """Return whether a job has used the store, and none is running, starting or restarting on it."""
        now_us = self.clock.now_us()
        is_used = (
            read_start(self.location, now_us)
            or active_lease(self.location, now_us)
            or self.restart_message()
        )
        return not is_used and bool(read_leases(self.location))

    def restart_message(self) -> str | None:
        """Return a status message if the job's coordinator is being restarted, else None."""
        _, newest = newest_lease(self.location)
        may_connect = newest is not None and not _is_unreachable(newest.holder)
        return _coordinator_wait_message(newest, self.clock.now_us(), may_connect=may_connect)

    def _absence_reason(self, lease: LeaseRecord | None) -> str:
        """Return a message that explains why no job is reachable and what to do, given the active lease."""
        url = self.location.url
        if lease is not None and lease.holder.admin is not None:
            through_ray = ", or add --cluster auto" if lease.holder.is_replaced_on_failure else ""
            return (
                f"{lease.holder} is using store {url}, but its admin service is reachable on that "
                f"machine only; run ps-admin there{through_ray}"
            )
        if lease is not None:
            return (
                f"{lease.holder} is using store {url}, but has no admin service; add admin: ... to its "
                "job file, or stop the job and run the command on the store. If it is still starting, "
                "try again"
            )

        leases = read_leases(self.location)
        if not leases:
            return (
                f"no job runs on {url}, which is not a store: {self.location.explain_why_empty()}. Give "
                "--target the store of a job, or HOST:PORT of a running job"
            )
        last = leases[-1]
        idle_s = max(self.clock.now_us() - last.renewed_us, 0) / _US_PER_S
        return (
            f"no job runs on store {url}; it was last used by {last.holder.who} (process "
            f"{last.holder.pid} on {last.holder.host}), {_format_age(idle_s)} ago. To start a job from it, run "
            "trilith train JOB.yaml"
        )

    def checkpoints(self) -> list[Checkpoint]:
        check_is_store(self.location)
        return [
            summarize_checkpoint(info) for info in CheckpointCatalog(self.location).checkpoints()
        ]

    def manifest(self, which: str | None) -> Manifest:
        return find_manifest(self.location, which)

    def clean_manifest(self, which: str | None) -> Manifest:
        """Return a checkpoint that may leave the store, because it has trained on no skipped records."""
        from trilith.ps.store.lifecycle.choice import choose_checkpoint

        return choose_checkpoint(self.location, which, logger.warning)

    def verify(self, which: str | None, *, on_progress: OnProgress) -> VerifyReport:
        """Check the integrity of all files, or of one checkpoint's files.

        Raises NoCheckpointError, StoreUnavailableError, or CorruptFileError if the selected manifest is
        damaged.
        """
        from trilith.cluster.admin.offline.reports import build_verify_report
        from trilith.ps.store.reading.verify import verify_store

        check_is_store(self.location)
        only = None if which is None else CheckpointCatalog(self.location).find(which)
        on_bytes = _percent_reporter("verifying", on_progress)
        return build_verify_report(verify_store(self.location, only=only, on_progress=on_bytes))

    def inspect_fid(
        self, fid: int, table: str | None, feature: str | None = None, *, at: str | None
    ) -> list[InspectedRow]:
        """Look up a feature ID in the checkpoint `at` (default: the newest)."""
        from trilith.ps.store.reading.inspection import inspect_fid

        manifest = self.manifest(at)
        if feature is not None:
            fid, table = resolve_fid(manifest.description.features, feature, fid, table)
        return inspect_fid(self.location, manifest, fid, table)

    def inspect_slot(
        self,
        slot: int | str,
        table: str | None,
        rows: int,
        order: RowOrder = "seen",
        *,
        at: str | None,
    ) -> list[InspectedSlot]:
        """Summarize one feature's embeddings in the checkpoint `at` (default: the newest)."""
        from trilith.ps.store.reading.inspection import inspect_slot

        manifest = self.manifest(at)
        if isinstance(slot, str):
            slot, table = resolve_slot(manifest.description.features, slot, table)
        return inspect_slot(self.location, manifest, slot, table, rows=rows, order=order)

    def count_expired(self) -> dict[str, int]:
        """Return the number of expired rows per table in the newest checkpoint."""
        from trilith.ps.store.reading.inspection import count_expired

        return count_expired(self.location, self.manifest(None))

    def diff(self, before: str, after: str, *, on_progress: OnProgress) -> CheckpointDiff:
        from trilith.ps.store.reading.diff import diff_checkpoints

        return diff_checkpoints(
            self.location,
            self.manifest(before),
            self.manifest(after),
            on_progress=_percent_reporter("comparing", on_progress),
        )

    def prune(
        self,
        keep_checkpoints: int | None,
        keep_age_s: float | None,
        keep_bytes: int | None,
        *,
        dry_run: bool,
    ) -> PruneReport:
        """Delete checkpoints beyond any given limit, and files that no checkpoint needs."""
        from trilith.cluster.admin.offline.changes import prune
        from trilith.ps.store.settings import KeepSection

        check_is_store(self.location)
        keep = KeepSection.only(keep_checkpoints, keep_age_s, keep_bytes)
        keep.check()
        return prune(self.location, keep, dry_run=dry_run, clock=self.clock)

    def create_snapshot(self, name: str, which: str | None = None) -> Checkpoint:
        """Pin a checkpoint under a name. Safe while a job is running.

        `which` is an epoch or snapshot name, or None for the newest checkpoint. Raises NoCheckpointError.
        """
        from trilith.ps.store.lifecycle.snapshots import create_snapshot

        check_is_store(self.location)
        if not is_snapshot_name(name) or name == LAST_GOOD:
            raise SpecError(
                f"a snapshot cannot be called {name!r}; use up to 100 letters, digits, dots and dashes, "
                f"and not {LAST_GOOD}, which is reserved for the guard"
            )

        catalog = CheckpointCatalog(self.location)
        chosen = (
            catalog.newest_intact(warn=logger.warning)
            if which is None
            else catalog.read_by_name_or_epoch(which)
        )
        if chosen is None:
            raise NoCheckpointError(f"store {self.location.url} has no checkpoint to name yet")

        create_snapshot(catalog, name, chosen.at, now_us=self.clock.now_us())
        return next(
            summarize_checkpoint(checkpoint, name)
            for checkpoint in catalog.checkpoints()
            if checkpoint.at == chosen.at
        )

    def delete_snapshot(self, name: str, *, dry_run: bool) -> SnapshotDeletion:
        """Delete a named snapshot, which allows its checkpoint to be pruned. Safe while a job is running.

        Raises NoCheckpointError.
        """
        from trilith.ps.store.lifecycle.snapshots import delete_snapshot

        check_is_store(self.location)
        pinned = CheckpointCatalog(self.location).take_inventory().pins.get(name)
        delete_snapshot(self.location, name, dry_run=dry_run)
        return SnapshotDeletion(dry_run, name, None if pinned is None else pinned.epoch)

    def forget(self, feature: str, ids: Sequence[str], *, dry_run: bool = False) -> ForgetReport:
        """Add IDs to the store's deletions, and erase them from all its checkpoints and snapshots."""
        from trilith.cluster.admin.offline.changes import hold_lease
        from trilith.cluster.admin.offline.erasure import erase_deleted_ids
        from trilith.cluster.coordinator.deletion.deletion_requests import (
            remaining_data,
            resolve_ids,
        )
        from trilith.ps.store.records.definition import read_definition
        from trilith.ps.store.records.deletions import FIRST_EPOCH, read_deletions, write_deletions
        from trilith.ps.store.records.serving_record import read_serving_record
        from trilith.ps.store.removals.stored import read_removals, share_stored_removals

        location = self.location
        newest = self.manifest(None)
        try:
            definition = read_definition(location)
        except FileMissingError:  # an exported snapshot, or the store of an older release
            definition = None

        ids_by_column = resolve_ids(newest.description, feature, ids, definition)
        other_models = [source.name for source in read_serving_record(location).sources]

        is_erased = True
        if not dry_run:
            with hold_lease(location, "forget", above=newest.at.generation) as lease:
                listed = read_deletions(location).merged(read_removals(location).deletions.ids)
                deletions = listed.with_ids(ids_by_column)
                deletions = write_deletions(location, deletions, lease.fencing_token)
                is_erased = erase_deleted_ids(location, deletions, lease.renew)
                if is_erased:
                    erased = deletions.as_of(0).with_ids(deletions.ids, purged_at=FIRST_EPOCH)
                    write_deletions(location, erased, lease.fencing_token)
                lease.check()
            share_stored_removals(location, socket.gethostname())

        checkpoints = [] if is_erased else self.checkpoints()
        remaining = remaining_data(
            newest.description, feature, checkpoints, other_models, plan=None
        )
        count = sum(map(len, ids_by_column.values()))
        is_complete = is_erased and not dry_run
        return ForgetReport(dry_run, feature, count, is_complete, tuple(remaining))

    def change_withdrawals(self, change: WithdrawalChange) -> None:
        """Change the store's withdrawals, which frozen servers and the job's next run obey."""
        from trilith.cluster.admin.offline.changes import hold_lease
        from trilith.ps.store.records.withdrawals import read_withdrawals, write_withdrawals
        from trilith.ps.store.removals.stored import read_removals, share_stored_removals

        above = CheckpointCatalog(self.location).newest_cursor().generation
        with hold_lease(self.location, "withdraw", above=above) as lease:
            change = change._replace(now_us=self.clock.now_us())
            listed = read_withdrawals(self.location).merged(
                read_removals(self.location).withdrawals
            )
            withdrawals = listed.apply([change])
            write_withdrawals(self.location, withdrawals, lease.fencing_token)
            lease.check()
        share_stored_removals(self.location, socket.gethostname())

    def lift_skips(self, which: str, *, dry_run: bool) -> LiftReport:
        """Lift the skipped ranges that a checkpoint has trained on or has not reached, so that a job can start there."""
        from trilith.cluster.admin.offline.changes import hold_lease
        from trilith.ps.store.removals.clean import with_all_offsets
        from trilith.ps.store.removals.skips import write_skip_history
        from trilith.ps.store.removals.stored import read_removals, share_stored_removals

        location = self.location
        manifest = with_all_offsets(location, self.manifest(which))
        history = read_removals(location).skips.with_undated(self.manifest(None).skips)
        lifted = history.liftable_at(manifest)
        if not dry_run:
            above = CheckpointCatalog(location).newest_cursor().generation
            with hold_lease(location, "restore", above=above) as lease:
                history = history.with_lifted(lifted, self.clock.now_us())
                write_skip_history(location, history, lease.fencing_token)
                lease.check()
            share_stored_removals(location, socket.gethostname())
        return LiftReport(dry_run, manifest.at.epoch, lifted)

    def reshard(self, shards: int, *, dry_run: bool, on_progress: OnProgress) -> ReshardReport:
        """Write a copy of the newest checkpoint with a different number of shards."""
        from trilith.cluster.admin.offline.changes import reshard

        check_is_store(self.location)
        return reshard(
            self.location,
            lambda: self.manifest(None),
            shards,
            dry_run=dry_run,
            clock=self.clock,
            on_progress=_percent_reporter("writing", on_progress),
        )

    def export(self, which: str, destination: str, *, on_progress: OnProgress) -> ExportReport:
        """Copy a checkpoint to a new store and verify the copy."""
        from trilith.cluster.admin.offline.changes import export

        manifest = self.clean_manifest(which)
        copy = replace(self, location=open_location(destination, deadline_s=self.deadline_s))
        files, n_bytes = export(
            self.location,
            manifest,
            copy.location,
            on_progress=_percent_reporter("copying", on_progress),
        )

        verified = copy.verify(None, on_progress=on_progress)
        if verified.damaged:
            damaged = verified.damaged[0]
            raise CorruptFileError(copy.location.full_name(damaged.name), damaged.fault)
        return ExportReport(
            source=self.location.url,
            destination=copy.location.url,
            epoch=manifest.at.epoch,
            generation=manifest.at.generation,
            files=files,
            bytes=n_bytes,
        )

    def export_parquet(
        self, which: str, destination: str, *, on_progress: OnProgress, job: Path | None = None
    ) -> ExportReport:
        """Export a checkpoint as Parquet files. With a job file, also export the model as ONNX."""
        from trilith.cluster.admin.offline.parquet_export import export_parquet

        manifest = self.clean_manifest(which)
        onnx_files = None
        if job is not None:
            from trilith.cluster.admin.offline.onnx_export import build_onnx_files

            onnx_files = build_onnx_files(job, self.location, manifest)

        folder = open_location(destination, deadline_s=self.deadline_s)
        files, n_bytes = export_parquet(
            self.location,
            manifest,
            folder,
            on_progress=_percent_reporter("writing", on_progress),
            beside=onnx_files,
        )
        return ExportReport(
            source=self.location.url,
            destination=folder.url,
            epoch=manifest.at.epoch,
            generation=manifest.at.generation,
            files=files,
            bytes=n_bytes,
        )

    def export_changes(
        self,
        since: str | None,
        which: str | None,
        destination: str,
        *,
        features: Sequence[str] | None,
        all_names: bool,
        on_progress: OnProgress,
    ) -> ChangesReport:
        """Export the changes up to a checkpoint as Parquet files. See trilith.ChangeReader for the arguments.

        `since` may also be the folder of an earlier export.
        """
        from trilith.cluster.admin.offline.change_export import export_changes
        from trilith.cluster.admin.offline.change_source import ChangeSource
        from trilith.cluster.admin.offline.change_version import is_version

        start: str | Location | None = since
        if since is not None and not is_version(since):
            start = open_location(since, deadline_s=self.deadline_s)

        source = ChangeSource(self.location, features, all_names=all_names)
        folder = open_location(destination, deadline_s=self.deadline_s)
        return export_changes(source, start, which, folder, on_progress=on_progress)


def _store_url(target: str) -> str:
    """Return the subfolder in which Model.save() puts the store if the target has that, or else the target."""

    def is_store(folder: str) -> bool:
        return os.path.isfile(f"{folder}/{IDENTITY}")  # noqa: PTH113  # Path.is_file() can raise PermissionError

    inner = f"{target.rstrip('/')}/store"
    return inner if is_store(inner) and not is_store(target) else target


def _percent_reporter(what: str, on_progress: OnProgress) -> Callable[[int, int], None]:
    def on_bytes(done: int, total: int) -> None:
        on_progress(f"{what}, {done / max(total, 1):.0%}")

    return on_bytes


def _is_unreachable(holder: LeaseHolder) -> bool:
    """Return whether the admin service listens on the loopback address of another machine."""
    if holder.admin is None or holder.is_same_machine_and_boot():
        return False
    return is_loopback(host_of(holder.admin)) and holder.host != socket.gethostname()


def _format_age(seconds: float) -> str:
    for unit, length_s in (("days", 86_400), ("hours", 3_600), ("minutes", 60)):
        if seconds >= 2 * length_s:
            return f"{seconds / length_s:.0f} {unit}"
    return "a second" if round(seconds) == 1 else f"{seconds:.0f} seconds"


def _coordinator_wait_message(
    record: LeaseRecord | None, now_us: int, *, may_connect: bool
) -> str | None:
    """Return a progress message if the store's lock shows that a coordinator may soon be back, else None.

    Coordinators are not replaced in single-process jobs, after a clean exit, or once the lock has expired.
    Otherwise a coordinator is awaited if it has died, has only just started, or accepts no connections.
    `may_connect` allows probing the admin service of a coordinator on another machine.
    """
    if record is None or record.released or not record.holder.is_replaced_on_failure:
        return None

    holder = record.holder
    job = record.holder.who
    process = f"process {holder.pid} on {holder.host}"

    has_expired = now_us >= record.renewed_us + record.lease_us
    if has_expired:
        return None
    # A lease that is neither released nor expired is invalid only if its holder is known to have died.
    if not record.is_valid(now_us):
        return (
            f"the coordinator of {job} has died ({process}); Ray restarts it if its head node is up"
        )
    if holder.admin is None:
        is_new = now_us < record.taken_us + _COORDINATOR_START_S * _US_PER_S
        return f"the coordinator of {job} is starting ({process})" if is_new else None

    # is_running() gives None if this machine cannot see the holder's process.
    is_liveness_unknown = holder.is_running() is None
    if is_liveness_unknown and may_connect and not _accepts_connections(record):
        return f"the coordinator of {job} does not respond ({process}); it may be slow, cut off or restarting"
    return None


def _accepts_connections(record: LeaseRecord) -> bool:
    admin = record.holder.admin or ""
    host = host_of(admin)
    port = int(admin.rpartition(":")[2])
    try:
        socket.create_connection((host, port), _CONNECT_S).close()
    except OSError:
        return False
    return True
