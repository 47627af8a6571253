"""The checkpoint store of a running job: its lease, checkpoints and compaction.

The lease is the store's write lock. Its holder issues generations, or fencing tokens, which increase. If another
coordinator has taken the lease, `_lease.check()` raises FencedError, so it guards the writes of shared records.
A chain lists the files that restore one shard: a base snapshot and the blocks that follow it.
"""

from __future__ import annotations

import threading
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import replace
from os.path import relpath
from typing import TYPE_CHECKING

from xxhash import xxh3_64_digest

from trilith.base.errors import (
    FileMissingError,
    NoCheckpointError,
    StoreError,
    StoreUnavailableError,
)
from trilith.base.redaction import redact_url
from trilith.base.units import RoutineMessage
from trilith.engine.warm_start import write_warm_start
from trilith.model.recent_examples import write_recent_examples
from trilith.ps.block.block import Cursor
from trilith.ps.deletions import NO_DELETIONS
from trilith.ps.status import StoreStatus
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.description import describe_model
from trilith.ps.store.lifecycle.maintenance import Maintenance, MaintenancePolicy
from trilith.ps.store.merging.tasks import run_tasks_serially
from trilith.ps.store.names import ORIGIN
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.definition import Definition, write_definition
from trilith.ps.store.records.deletions import read_deletions, write_deletions
from trilith.ps.store.records.lease import StoreLease
from trilith.ps.store.records.lease_record import LeaseHolder
from trilith.ps.store.records.loop_history import LoopHistory, write_loop_history
from trilith.ps.store.records.serving_record import read_serving_record, write_serving_record
from trilith.ps.store.records.withdrawals import read_withdrawals, write_withdrawals
from trilith.ps.store.removals.skips import SkipHistory, read_skip_history, write_skip_history
from trilith.ps.store.resume import Restorer
from trilith.ps.store.writer import StoreWriter
from trilith.worker.accounting.state import WorkerState
from trilith.worker.errors import WorkerStateError
from trilith.worker.metrics.heads import read_metrics

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from trilith.base.arrays import U64
    from trilith.base.clock import Clock
    from trilith.engine.warm_start import WarmStart
    from trilith.model.recent_examples import RecentExamples
    from trilith.ps.deletions import Deletions
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.lifecycle.retention import PrunePlan
    from trilith.ps.store.manifest import Manifest, ShardChain
    from trilith.ps.store.merging.tasks import RunTasks
    from trilith.ps.store.records.partition_names import PartitionNames
    from trilith.ps.store.records.serving_record import ServingRecord
    from trilith.ps.store.settings import InitFromSection, StoreSection
    from trilith.ps.store.writer import WrittenEpoch
    from trilith.ps.stream import Positions
    from trilith.ps.withdrawals import Withdrawals

# How long close() waits for the background maintenance to end.
_CLOSE_S = 5.0
# A store call that takes longer is reported as unresponsive.
_TIMEOUT_S = 10.0


class CheckpointStore:
    """A running job's checkpoint store, locked against other writers until it is closed.

    Thread-safe after start_writer(), which must precede the first commit. `notify` receives messages for the user.
    """

    def __init__(
        self,
        job: str,
        plan: StoreSection,
        *,
        clock: Clock,
        notify: Callable[[str], None],
        successor: bool,
        is_current: Callable[[], bool] | None = None,
        is_replaced: bool = False,
        on_kept: Callable[[Positions], None] | None = None,
        run_tasks: RunTasks = run_tasks_serially,
    ) -> None:
        """Lock the checkpoint store for writing. Raises StoreInUseError, StoreUnavailableError, SpecError.

        See StoreLease for `successor` and `is_current`, LeaseHolder for `is_replaced`, and Maintenance for `on_kept`.
        `run_tasks` runs compaction and resharding.
        """
        self._plan = plan
        self._on_kept = on_kept
        self._run_tasks = run_tasks
        self._clock = clock
        self._notify = notify
        self._deletions = NO_DELETIONS
        self.location = open_location(plan.url)
        self._catalog = CheckpointCatalog(self.location)
        # Held while a manifest is read through the shared catalog.
        self._read_lock = threading.RLock()
        self._resources = ExitStack()

        # The checkpoint from which the job would resume, or None.
        self.newest: Manifest | None = None
        self._error: str | None = None
        self._failures_in_a_row = 0
        # Whether the last commit failed. Its manifest may be the newest in the store nevertheless.
        self.is_in_doubt = False

        # The start time of each store call in flight. It has no lock, because threads only append, remove and copy,
        # which are atomic.
        self._call_starts_s: list[float] = []
        # When the lease was last renewed, and when part of a checkpoint was last written.
        self._renewed_s = self._written_s = float("-inf")

        holder = LeaseHolder.for_this_process(job, is_replaced=is_replaced)
        # Readers of the store find this secret in the lease.
        self.admin_secret = holder.nonce
        self._lease = StoreLease(
            self.location,
            holder,
            clock,
            above=self._catalog.newest_cursor().generation,
            successor=successor,
            is_current=is_current,
        )
        # This coordinator's first fencing token, which lets shard servers reject older coordinators.
        self.term = self._lease.first_fencing_token
        self._resources.callback(self._release_lease)

    @property
    def url(self) -> str:
        return self.location.url

    @property
    def generation(self) -> int:
        """The most recently issued fencing token."""
        return self._lease.fencing_token

    def next_generation(self) -> int:
        """Issue a new, globally unique fencing token. Raises FencedError, StoreUnavailableError."""
        return self._lease.next_fencing_token()

    def renew_lease(self) -> None:
        """Renew the checkpoint store lock. Raises FencedError if another coordinator has taken over."""
        with self.timed_call():
            self._lease.renew()
            self._lease.check()
        self._renewed_s = self._clock.monotonic_s()

    def publish_admin_address(self, admin: str) -> None:
        """Publish the address of the job's admin service."""
        self._lease.renew(admin)

    def make_restorer(self) -> Restorer:
        """Return a new Restorer, which loads shards from checkpoints. Only one thread may use it."""
        # It gets its own catalog, because a long restore may hold the lock of the shared one.
        memory_bytes = self._plan.compact_after.memory_bytes
        catalog = CheckpointCatalog(self.location)
        return Restorer(self.location, catalog, self._notify, memory_bytes, self._run_tasks)

    def write_warm_start(self, start: WarmStart) -> Manifest:
        """Write a warm start's base snapshots without committing them. Raises SpecError, StoreError."""
        at = Cursor(self._catalog.newest_cursor().epoch + 1, self.generation)
        memory_bytes = self._plan.compact_after.memory_bytes
        return write_warm_start(start, self.location, at, self._notify, memory_bytes)

    def track_origin(self, wanted: InitFromSection, *, is_new: bool) -> tuple[str, ...]:
        """Save a digest of a new model's init_from, and return no messages.

        If the model is not new, init_from has no effect. Return one message, which is routine if the saved digest
        shows that the model came from the same init_from.
        """
        urls = {"@store": wanted.url, "@layers": wanted.state_dict, **(wanted.embeddings or {})}
        # Relative paths stay equal if the job's folder moves.
        paths = {
            name: relpath(f"/{url}", f"/{self._plan.url}")
            for name, url in sorted(urls.items())
            if url
        }
        origin = xxh3_64_digest(ascii((paths, wanted.checkpoint, wanted.resume)).encode())
        if is_new:
            self.location.write(ORIGIN, [origin])
            return ()
        with suppress(FileMissingError):
            if self.location.read(ORIGIN) == origin:
                return (RoutineMessage("init_from was applied earlier, and is not read again"),)
        return ("init_from is ignored, because it applies only to a store without a checkpoint",)

    def start_writer(
        self,
        specs: Sequence[ShardSpec],
        chains: Sequence[ShardChain],
        manifest: Manifest | None,
    ) -> None:
        """Prepare to write checkpoints that build on `manifest`. `chains` lists its files for each shard."""
        self.newest = manifest
        self._writer = StoreWriter(
            self.location,
            self._lease,
            specs[0].model,
            describe_model(specs),
            chains,
            clock=self._clock,
            restored=manifest,
        )
        # An adopted leader may save blocks of its earlier generation, which is at least that of its chain.
        generations = [self.term, *(chain.cursor.generation for chain in chains)]
        # The background compaction and pruning.
        self.maintenance = Maintenance(
            self.location,
            self._writer,
            MaintenancePolicy(
                self._plan.keep, self._plan.compact_after, unthinned_s=self._plan.unthinned_s
            ),
            clock=self._clock,
            restored=None if manifest is None else manifest.at,
            writing_since=min(generations),
            on_kept=self._on_kept,
            run_tasks=self._run_tasks,
        )
        self.maintenance.start()
        self._resources.callback(self.maintenance.close, _CLOSE_S)

    @property
    def chains(self) -> tuple[ShardChain, ...]:
        """The files (a base snapshot and later change blocks) from which each shard would be restored now."""
        return self._writer.chains

    def replace_chains(self, chains: Sequence[ShardChain]) -> None:
        """Replace each shard's list of checkpoint files for future checkpoints, as after resharding."""
        self._writer.replace_chains(chains)

    @contextmanager
    def timed_call(self) -> Iterator[None]:
        """Time a store call, so that status() can report the store as unresponsive."""
        since_s = self._clock.monotonic_s()
        self._call_starts_s.append(since_s)
        try:
            yield
        finally:
            self._call_starts_s.remove(since_s)

    def commit(self, written: WrittenEpoch) -> Manifest:
        """Commit a checkpoint. Raises FencedError, StoreUnavailableError, StoreError."""
        if written.worker and (ids := self._deletions.ids):
            written = replace(written, worker=without_deleted_groups(written.worker, ids))
        try:
            manifest = self._writer.commit(written)
        except StoreError as error:
            self.record_failure(str(error))
            self.is_in_doubt = True
            raise
        self._failures_in_a_row = 0
        self._error = None
        self.is_in_doubt = False
        self.newest = manifest
        self.maintenance.record(manifest)
        return manifest

    def record_write(self, ago_s: float) -> None:
        """Record that a shard or a resharding wrote part of a checkpoint `ago_s` seconds ago."""
        self._written_s = max(self._written_s, self._clock.monotonic_s() - ago_s)

    @property
    def since_write_s(self) -> float:
        """The time since the last recorded write, or infinity."""
        return self._clock.monotonic_s() - self._written_s

    def record_failure(self, error: str) -> None:
        self._failures_in_a_row += 1
        self._error = error

    def latest_manifest(self) -> Manifest | None:
        """Return the newest checkpoint's manifest, updated to use any files that compaction has merged."""
        newest = self.newest
        if newest is None:
            return None
        chains = self._writer.chains
        # The writer's chains can replace the manifest's only if each ends at the same block.
        writer_ends = [chain.cursor for chain in chains]
        manifest_ends = [chain.cursor for chain in newest.shards]
        return replace(newest, shards=chains) if writer_ends == manifest_ends else newest

    def saved_cursor(self, shard: int) -> Cursor:
        """Return the newest model version of a shard that is saved in the store."""
        return self._writer.chains[shard].cursor

    def require_store(self, requested: str) -> CheckpointStore:
        """Return this store. NoStore instead raises NoStoreError, which names the action `requested`."""
        del requested
        return self

    def without_damage(self, manifest: Manifest, damaged: set[str]) -> Manifest | None:
        """Return an equivalent manifest that avoids the damaged files, or None. Raises StoreUnavailableError."""
        with self._read_lock:
            return self._catalog.manifest_avoiding_damage(manifest, damaged)

    def resume_from(self, manifest: Manifest | None) -> None:
        """Set the checkpoint from which the job would resume. This writes nothing."""
        self.newest = manifest

    @contextmanager
    def open_catalog(self) -> Iterator[CheckpointCatalog]:
        with self._read_lock:
            yield self._catalog

    def manifest_at(self, epoch: int) -> Manifest:
        """Return the manifest of the checkpoint at a model version. Raises NoCheckpointError, StoreError."""
        with self._read_lock:
            return self._catalog.read_epoch(epoch)

    def require_checkpoint(self) -> Manifest:
        """Return the newest checkpoint. Raises NoCheckpointError."""
        if self.newest is None:
            raise NoCheckpointError(f"store {self.url} has no checkpoint yet")
        return self.newest

    def reshard(self, manifest: Manifest, shards: int, at: Cursor) -> tuple[ShardChain, ...]:
        """Rewrite a checkpoint for a new shard count, and return each new shard's files."""
        restorer = self.make_restorer()
        return restorer.reshard(manifest, shards, at, on_written=lambda: self.record_write(0.0))

    def prune(self, *, dry_run: bool) -> PrunePlan:
        """Delete checkpoints beyond the retention limits, synchronously. Raises StoreError, CorruptFileError."""
        return self.maintenance.prune_now(dry_run=dry_run)

    def compaction_canceled(self) -> AbstractContextManager[None]:
        """Cancel compaction, for an operation that replaces all base snapshots."""
        return self.maintenance.suspend_compaction()

    def maintenance_paused(self) -> AbstractContextManager[None]:
        """Pause compaction and pruning. Raises StoreUnavailableError if a running task takes too long to end."""
        return self.maintenance.paused()

    def status(self) -> StoreStatus:
        """Return the store's status without blocking. It is failing after two failures in a row, or during a stall."""
        newest = self.newest
        stored = self.maintenance.stored
        silence = self._stall_message()
        return StoreStatus(
            url=self.url,
            state="failing" if self._failures_in_a_row > 1 or silence else "ok",
            committed_epoch=None if newest is None else newest.at.epoch,
            committed_us=None if newest is None else newest.created_us,
            checkpoints=stored.checkpoint_count,
            stored_bytes=stored.bytes,
            compacting=self.maintenance.compacting,
            last_error=silence or self._error or self.maintenance.error,
        )

    def _stall_message(self) -> str | None:
        """Return an error message if a store call has been in flight for too long without progress."""
        now_s = self._clock.monotonic_s()
        # The duration of the oldest call in flight, or 0 if there is none.
        silent_s = now_s - min([now_s, *self._call_starts_s])
        if silent_s <= _TIMEOUT_S:
            return None
        # A recent renewal shows that the store responds, and a recent write that the checkpoint is progressing.
        if now_s - self._renewed_s <= _TIMEOUT_S:
            if now_s - self._written_s <= _TIMEOUT_S:
                return None
            return (
                f"a checkpoint has taken {silent_s:.0f} s so far, although the store responds; the job "
                "may be short of CPU, or the store may write slowly"
            )
        return (
            f"store {redact_url(self.url)} has not responded for {silent_s:.0f} s; check that it is "
            "reachable, and that the job is not short of CPU. Training continues, and saving "
            "resumes when the store responds"
        )

    def read_deletions(self) -> Deletions:
        self._deletions = read_deletions(self.location)
        return self._deletions

    def save_deletions(self, deletions: Deletions) -> Deletions:
        """Write the deletions, and return them as stored. Raises FencedError, StoreUnavailableError."""
        self._lease.check()
        stored = self._deletions = write_deletions(self.location, deletions, self.term)
        self._lease.check()  # a successor may have read the previous version
        return stored

    @property
    def deleted_ids(self) -> Mapping[str, U64]:
        """The deleted IDs by column, as they were last read or saved."""
        return self._deletions.ids

    def read_skip_history(self) -> SkipHistory:
        return read_skip_history(self.location)

    def save_skip_history(self, history: SkipHistory) -> SkipHistory:
        """Write the history of skipped ranges, and return it as stored. Raises FencedError, StoreUnavailableError."""
        self._lease.check()
        stored = write_skip_history(self.location, history, self.term)
        self._lease.check()  # a successor may have read the previous version
        return stored

    def save_recent_examples(self, sample: RecentExamples) -> None:
        """Replace the store's sample, leaving out `deleted_ids`. Raises FencedError, StoreUnavailableError."""
        self._lease.check()
        write_recent_examples(self.location, sample.without_deleted(self.deleted_ids))

    def read_serving_record(self) -> ServingRecord:
        """Read the record of the models that the job serves. Raises StoreError."""
        return read_serving_record(self.location)

    def save_serving_record(self, record: ServingRecord) -> None:
        """Write the record of the served models. Raises FencedError, StoreUnavailableError."""
        self._lease.check()
        write_serving_record(self.location, record)

    def save_partition_names(self, names: PartitionNames) -> None:
        """Write the names of a topic's partitions. Raises FencedError, StoreUnavailableError."""
        from trilith.ps.store.records.partition_names import write_partition_names

        self._lease.check()
        write_partition_names(self.location, names)

    def save_loop_history(self, history: LoopHistory) -> None:
        """Write the history of a job of tables alone. Raises FencedError, StoreUnavailableError."""
        self._lease.check()
        write_loop_history(self.location, history)
        self._lease.check()  # a successor may have read the previous one

    def read_withdrawals(self) -> Withdrawals:
        return read_withdrawals(self.location)

    def save_withdrawals(self, withdrawals: Withdrawals) -> Withdrawals:
        """Write the withdrawals, and return them as stored. Raises FencedError, StoreUnavailableError."""
        self._lease.check()
        stored = write_withdrawals(self.location, withdrawals, self.term)
        self._lease.check()  # a successor may have read the previous version
        return stored

    def save_definition(self, definition: Definition) -> None:
        write_definition(self.location, definition)

    def close(self) -> None:
        """Release the store. Idempotent."""
        self._resources.close()

    def _release_lease(self) -> None:
        try:
            self._lease.release()
        except StoreUnavailableError as error:
            self._notify(f"{error}; the store's lease is released when this process exits")


def without_deleted_groups(encoded: bytes, ids: Mapping[str, U64]) -> bytes:
    """Return an encoded WorkerState whose metrics lack these IDs, given by column. Their groups count as "(other)"."""
    with suppress(WorkerStateError):  # a rollback may copy an unreadable state
        state = WorkerState.decode(encoded)
        settings = state.metrics.get("spec", {})
        if ids.keys() & {*settings.get("group_by", ()), settings.get("user_column")}:
            metrics = read_metrics(state.metrics)
            if metrics.forget(ids):
                state = replace(state, metrics=metrics.to_dict())
        return state.encode()
    return encoded
