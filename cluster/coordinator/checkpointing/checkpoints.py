"""Create model versions and checkpoints. Shard leaders save their changes, then the coordinator commits.

A checkpoint needs worker state (offsets and metrics) that matches its weights. If the fleet `stops_at_checkpoints`, a
cut (cuts.py) gives that state. Otherwise training continues, and the commit waits for the metrics to catch up.

Large dense layers are part of only some model versions. `Layers` flags name their readers: SERVED for replicas, SAVED
for standbys and the store, and OMITTED for neither. None in place of the flags means that every version has the
layers. A worker may keep such layers, so a version that needs them is cut after that worker has published them. They
are saved only if all shards have them in one version.

`whole` means that a checkpoint must include every shard.
"""

from __future__ import annotations

import threading
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.crash_points import crash_point
from trilith.base.errors import (
    BlockGapError,
    FileMissingError,
    NonFiniteWeightsError,
    NotLeadingError,
    NotSharedError,
    PsError,
    ShardUnavailableError,
    StaleTermError,
    StoreError,
    error_signature,
)
from trilith.cluster.coordinator.checkpointing.barrier import have_equal_offsets, poll_leaders
from trilith.cluster.coordinator.checkpointing.cuts import Cut, Cutter
from trilith.cluster.coordinator.checkpointing.layer_schedule import LayerSchedule
from trilith.cluster.coordinator.checkpointing.layer_versions import (
    LeftOutCheckpoints,
    find_layer_keeper,
    is_one_version,
)
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER
from trilith.cluster.coordinator.pace import heartbeat_interval_s, is_throttled
from trilith.cluster.coordinator.state.leaders import make_deadline_extender
from trilith.ingest.sources.ordering.passes import strip_pass_suffix
from trilith.ps.shard.layer_sync import Layers, layer_bytes, layer_interval_s
from trilith.ps.store.names import parse_shard_number
from trilith.ps.store.writer import WrittenEpoch
from trilith.worker.accounting.state import read_worker_state

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from contextlib import AbstractContextManager

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.cluster.coordinator.state.leaders import ShardLeader
    from trilith.engine.checkpoint_store import CheckpointStore
    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.server.port import SavedBlock
    from trilith.ps.store.manifest import Manifest, Skips

# How long sealing and saving may go without progress.
_SEAL_S = 10.0
_SAVE_S = 120.0
# How long a checkpoint waits for the workers to report their metrics for it.
_COUNTED_S = 2.0
# How often a caller that waits for another checkpoint reports the wait.
_POLL_S = 0.1
# After a checkpoint of this size, an extra call makes the leaders free its blocks. Otherwise their next save does.
_RELEASE_BYTES = 16 << 20


@dataclass(slots=True)
class _SavedBlocks:
    """The model updates that the shard leaders saved for one checkpoint, by shard.

    sealed: The version that each leader has sealed for the checkpoint.
    """

    epoch: int
    leaders: dict[int, ShardLeader]
    sealed: dict[int, Cursor] = field(default_factory=dict)
    blocks: dict[int, SavedBlock] = field(default_factory=dict)
    cut: Cut = field(default_factory=Cut)

    def heads(self) -> dict[int, Block]:
        """Return the block header of each shard that had changes to save."""
        return {shard: saved.head for shard, saved in self.blocks.items() if not saved.quiet}

    def ends_early(self) -> bool:
        """Return whether some shard has not saved the version that it sealed, because that one lacks its layers."""
        return any(saved.head.cursor != self.sealed[shard] for shard, saved in self.blocks.items())


class _LayerSync(NamedTuple):
    """The readers that get the layers with a version, and whether the schedule wants them even without readers."""

    readers: Layers | None
    is_due: bool = False


class Checkpoints:
    """Creates model versions and commits checkpoints, on schedule or on request. Thread-safe.

    suspect: Called with a shard whose leader failed a request.
    restore: Called with a shard that must be restored, because its updates do not continue the saved ones.
    milestone: Returns a value that changes whenever replicas need the newest layers at once, or None if they must wait.
    """

    def __init__(
        self,
        job: CoordinatorContext,
        suspect: Callable[[int], None],
        restore: Callable[[int], None],
        milestone: Callable[[], object] = lambda: None,
    ) -> None:
        self._job = job
        self._suspect = suspect
        self._restore = restore
        self._milestone = milestone

        specs = job.layout.specs
        every_s = layer_interval_s(specs, job.plan.serve.layer_sync_interval_s)
        # This is None if every model version has the layers.
        self._layers = None if every_s is None else LayerSchedule(layer_bytes(specs), every_s)

        # `_commit_lock` is held for a whole checkpoint. It is reentrant, so that an operation which blocks checkpoints
        # can commit its own. A checkpoint takes `_seal_lock` after it, which keeps other seals out of its cut.
        self._commit_lock = threading.RLock()
        self._seal_lock = threading.Lock()
        # By shard: the row count of each table at the last save, and the last error since that save.
        self._rows: dict[int, Mapping[str, int]] = {}
        self._last_errors: dict[int, str] = {}
        # The signature of the error with which seals are failing, or None.
        self._last_seal_error: str | None = None
        self.cutter = Cutter(job)
        # Whether the last checkpoint was left out, because a shard or its layers must first catch up.
        self.awaits_layers = False
        self.left_out = LeftOutCheckpoints(job)
        # The number of seals so far, and the monotonic time of the last one.
        self.seals = 0
        self.sealed_s = job.clock.monotonic_s()

    @property
    def paces_layers(self) -> bool:
        """Whether only some model versions have the layers."""
        return self._layers is not None

    @property
    def _store(self) -> CheckpointStore:
        return self._job.store.require_store("a checkpoint")

    @contextmanager
    def block_checkpoints(self, requested: WaitReporter = NO_REPORTER) -> Iterator[None]:
        """Wait for any running checkpoint, then block new ones. Raises OperationCancelledError."""
        while not self._commit_lock.acquire(timeout=_POLL_S):
            requested.report_waiting("the current checkpoint to be saved")
        try:
            requested.end_wait()
            yield
        finally:
            self._commit_lock.release()

    def seal(self, deadline_s: float = _SEAL_S, layers: Layers = Layers.OMITTED) -> int:
        """Create a model version on every shard that has a leader, and return its number.

        Shards that do not respond in time are skipped. Training continues meanwhile.
        layers: The readers that get large layers even if they are not due.
        """
        with self._sealing_lock():
            sync = self._add_due_layers(layers)
            readers = sync.readers
            has_large_layers = readers is not None and readers != Layers.OMITTED
            if has_large_layers:  # they take longer to seal
                deadline_s = max(deadline_s, _SEAL_S)
            epoch = self._job.epochs.next_epoch()
            try:
                self._cut_if_needed(epoch, sync, stops_workers=False)
                self._seal_shards("seal", deadline_s, epoch, readers)
            except Exception as error:
                self._log_failed_seal(error)
                raise
            self._last_seal_error = None
            return epoch

    def _log_failed_seal(self, error: Exception) -> None:
        """Log an unexpected error once per series. The PsErrors of a seal end the job, which reports them."""
        fault = f"{type(error).__name__}: {error}"
        if not isinstance(error, PsError) and error_signature(fault) != self._last_seal_error:
            self._last_seal_error = error_signature(fault)
            self._job.notify(f"no new model version was created; will retry: {fault}")

    def _add_due_layers(self, layers: Layers) -> _LayerSync:
        """Decide who gets the layers with the next version, besides the readers `layers`."""
        job = self._job
        if self._layers is None:
            return _LayerSync(readers=None)

        milestone = self._milestone()
        is_due = False
        if milestone is not None:  # None means that replicas must wait for the layers
            now_s = job.clock.monotonic_s()
            # Only readers need the frequent syncs of a young model.
            has_readers = job.fleet.replicas or job.has_standbys
            examples = job.members.progress()[0] if has_readers else 0
            is_due = self._layers.begin_if_due(now_s, examples, milestone)
        if is_due:
            layers |= Layers.SERVED
            if job.has_standbys:
                layers |= Layers.SAVED
        # Without replicas, drop SERVED.
        return _LayerSync(layers if job.fleet.replicas else layers & Layers.SAVED, is_due)

    def _cut_if_needed(self, epoch: int, sync: _LayerSync, *, stops_workers: bool) -> Cut:
        """Cut a version if `stops_workers` is set, or if a worker may keep layers that must be published now."""
        # Without readers, a publication still limits the training that a failure of the worker loses.
        needs_layers = bool(sync.readers) or sync.is_due
        keeper = find_layer_keeper(self._job) if needs_layers else None
        if keeper is None and not stops_workers:
            return Cut()

        cut = self.cutter.cut(epoch, sync.readers, keeper)
        if cut.lacks_layers and self._layers is not None:
            self._layers.record_failure(self._job.clock.monotonic_s())
        return cut

    def commit(
        self,
        *,
        whole: bool = False,
        is_served: bool = False,
        is_wanted: Callable[[bool], bool] = lambda _: True,
        requested: WaitReporter = NO_REPORTER,
    ) -> Manifest | None:
        """Commit a checkpoint of the updates since the last checkpoint.

        1. Create a model version on all shards, between two batches if the workers pause for checkpoints.
        2. Have all shard leaders write their unsaved changes in parallel. Save the recent examples if they are due.
        3. If the workers did not pause, wait briefly for their metrics.
        4. Commit under the store's lock. A crash or cancellation before this leaves only unreferenced files.

        whole: Raise a shard's error, such as ShardUnavailableError. Otherwise that shard keeps its stored state.
            If the model has large layers, all shards then do.
        is_served: Give replicas the large layers at once.
        is_wanted: Called after step 3, with whether the metrics arrived in time.

        Returns None if nothing changed, the shards have no common version of large layers, or `is_wanted` returns
        False. Raises FencedError, StaleTermError, StoreError, OperationCancelledError.
        """
        with self.block_checkpoints(requested), self._store.timed_call():
            saved = self._seal_and_save(whole=whole, requested=requested, is_served=is_served)
            if not self._has_usable_layers(saved, whole=whole):
                return None
            # If the outcome of the previous commit is unknown, commit even without changes.
            if not saved.heads() and not self._store.is_in_doubt:
                return None

            worker_state, has_metrics = self._worker_state_for(saved)
            if not is_wanted(has_metrics):
                return None

            self._drop_replaced_blocks(saved, whole=whole)
            if not self._has_usable_layers(saved, whole=whole):
                return None
            crash_point("checkpoint.commit")
            return self._commit(saved, worker_state, self._job.ownership.skips)

    def commit_all(
        self,
        *,
        worker: bytes | None = None,
        skips: Skips | None = None,
        is_served: bool = False,
        requested: WaitReporter = NO_REPORTER,
    ) -> Manifest:
        """Commit a checkpoint of all shards, even if nothing changed. See commit().

        If given, `worker` replaces the serialized worker state, and `skips` the offset ranges to skip.
        """
        with self.block_checkpoints(requested):
            job = self._job
            saved = self._seal_and_save(whole=True, requested=requested, is_served=is_served)
            self._has_usable_layers(saved, whole=True)
            if worker is None:
                worker, _ = self._worker_state_for(saved)
            self._drop_replaced_blocks(saved, whole=True)
            return self._commit(saved, worker, job.ownership.skips if skips is None else skips)

    def commit_chains(self) -> Manifest:
        """Commit a checkpoint from the shard files already in the store, without saving new changes."""
        with self._commit_lock:
            job = self._job
            saved = _SavedBlocks(job.epochs.next_epoch(), leaders={})
            return self._commit(saved, self._current_worker_state(), job.ownership.skips)

    def commit_latest_metrics(self, *, keeps_version: bool = False) -> None:
        """Commit another checkpoint if the newest one lacks the workers' latest metrics.

        keeps_version: Commit it in any case. An idle job publishes versions without saving them, and the next run
            would otherwise use their numbers again.
        """
        with self._commit_lock:
            newest = self._store.newest
            state = self._job.members.merged_state()
            saved_state = None if newest is None else read_worker_state(newest)
            if saved_state is None or state is None:
                return
            # A late report or a correction changes the count, but may not move the offsets.
            has_new_metrics = (
                saved_state.positions != state.positions or saved_state.examples != state.examples
            )
            if has_new_metrics or keeps_version:
                self.commit_chains()

    def _seal_and_save(
        self, *, whole: bool, requested: WaitReporter, is_served: bool
    ) -> _SavedBlocks:
        """Perform steps 1 and 2 of commit()."""
        job = self._job
        with self._sealing_lock():
            epoch = job.epochs.next_epoch()
            routing_version = job.leaders.routing_table.version
            if self._is_shard_replaying():
                self.awaits_layers = True
                return _SavedBlocks(epoch, leaders={})

            sync = self._add_due_layers(
                Layers.SAVED | (Layers.SERVED if is_served else Layers.OMITTED)
            )
            cut = self._cut_if_needed(epoch, sync, stops_workers=job.fleet.stops_at_checkpoints)
            crash_point("checkpoint.seal")
            saved = self._seal_shards(
                "seal a checkpoint", _SEAL_S, epoch, sync.readers, whole=whole, requested=requested
            )
        saved.cut = cut

        # A leader that is new since the check above may be replaying too.
        has_new_leader = routing_version != job.leaders.routing_table.version
        if self.paces_layers and (cut.lacks_layers or has_new_leader):
            self.awaits_layers = True
            return saved

        crash_point("checkpoint.save")
        self._save_shards(saved, whole=whole, requested=requested)
        # Without a cut, as with several workers, only the save shows that the layers lag.
        self.awaits_layers = self.paces_layers and saved.ends_early()
        job.sample.save_if_due(is_stopping=job.ownership.is_stopping)
        return saved

    def _is_shard_replaying(self) -> bool:
        """Return whether a new leader's large layers may still be older than those of the other shards."""
        if not self.paces_layers or self._milestone() is not None:
            return False
        # The milestone follows the regular polls, which can be older than the catch-up.
        statuses = poll_leaders(self._job)
        return statuses is None or not have_equal_offsets(statuses)

    def _has_usable_layers(self, saved: _SavedBlocks, *, whole: bool) -> bool:
        """Return whether the blocks hold large layers in one version, if the model has any. With `whole`, they must."""
        heads = {shard: block.head for shard, block in saved.blocks.items()}
        if not self.paces_layers or is_one_version(heads, saved.sealed, self._job.shard_count):
            self.left_out.reset()
            return True

        self.left_out.record()
        if whole:
            raise ShardUnavailableError("a shard", "its layers have not caught up with the others")
        return False

    def _sealing_lock(self) -> AbstractContextManager[object]:
        """Return a lock that serializes model version creation, or a no-op if no version is ever cut."""
        is_needed = self._job.fleet.stops_at_checkpoints or self.paces_layers
        return self._seal_lock if is_needed else nullcontext()

    def _worker_state_for(self, saved: _SavedBlocks) -> tuple[bytes | None, bool]:
        """Return the encoded worker state, and whether its metrics cover the saved blocks."""
        if saved.cut.is_exact:
            state = saved.cut.worker_state
            return None if state is None else state.encode(), True
        crash_point("checkpoint.wait_for_metrics")
        has_metrics = self._wait_for_worker_state(saved.heads())
        return self._current_worker_state(), has_metrics

    def _current_worker_state(self) -> bytes | None:
        state = self._job.members.merged_state()
        return None if state is None else state.encode()

    def _row_counts(self) -> dict[str, int]:
        """Return the number of rows in each table, over all shards."""
        rows = _sum_row_counts([self._rows[shard] for shard in sorted(self._rows)])
        if rows:
            return rows

        newest = self._store.newest
        if newest is None:
            return {}
        # No shard has saved yet, so the shards hold the rows of the checkpoint that the job started from.
        tables = newest.description.tables
        return {table: count for table, count in newest.rows.items() if table in tables}

    def _commit(self, saved: _SavedBlocks, worker: bytes | None, skips: Skips) -> Manifest:
        """Commit the saved blocks. Raises NotSharedError if the store lacks a file that a leader has written."""
        n_bytes = sum(block.n_bytes for block in saved.blocks.values())
        rows = self._row_counts()
        written = WrittenEpoch(saved.heads(), n_bytes, saved.epoch, worker, skips, rows)

        try:
            manifest = self._store.commit(written)
        except FileMissingError as error:
            shard = parse_shard_number(error.name)
            if shard not in saved.leaders:
                raise
            writer = saved.leaders[shard]
            raise NotSharedError(
                f"a checkpoint was not committed, because {error}; check that the machine of "
                f"{writer.instance.name} ({writer.leader.address}) shares the store, and that nothing "
                "else deletes its files"
            ) from error

        if n_bytes >= _RELEASE_BYTES:
            self._job.fanout.call_all(
                "free the saved blocks",
                {shard: saved.leaders[shard] for shard in written.headers},
                lambda shard, leader: leader.instance.port.drop_saved(
                    written.headers[shard].cursor
                ),
                _SEAL_S,
            )
        return manifest

    def clear_row_counts(self) -> None:
        """Forget the row counts of the old shards, after resharding or a return to an older checkpoint."""
        self._rows.clear()

    def _seal_shards(
        self,
        what: str,
        deadline_s: float,
        epoch: int,
        layers: Layers | None,
        *,
        whole: bool = False,
        requested: WaitReporter = NO_REPORTER,
    ) -> _SavedBlocks:
        """Tell all leaders to seal `epoch`. The result lists those that did, and has no blocks yet."""
        job = self._job
        sealed_us = job.next_version_time_us()
        leaders = job.leaders.by_shard()
        self.seals += 1
        self.sealed_s = job.clock.monotonic_s()
        if whole and len(leaders) < job.shard_count:
            raise ShardUnavailableError("a shard", "its leader is being replaced")

        # A call with the full deadline keeps waiting while a shard makes progress. A periodic seal usually has a
        # shorter one, and then does not wait for a slow shard.
        extend = make_deadline_extender("seal") if deadline_s >= _SEAL_S else None
        responses = job.fanout.call_all(
            what,
            leaders,
            lambda _, leader: leader.instance.port.seal(job.term, epoch, sealed_us, layers),
            deadline_s,
            requested,
            extend,
        )

        for cursor in responses.results.values():
            job.epochs.record(cursor.epoch)
        has_large_layers = layers is not None and layers != Layers.OMITTED
        if self._layers is not None and has_large_layers and responses.errors:
            self._layers.record_failure(job.clock.monotonic_s())
        self._handle_leader_errors(responses.errors)
        if whole:
            responses.raise_first_error()
        sealed = dict(responses.results)
        return _SavedBlocks(epoch, {shard: leaders[shard] for shard in sealed}, sealed)

    def _save_shards(self, saved: _SavedBlocks, *, whole: bool, requested: WaitReporter) -> None:
        """Have each leader write its changes since its stored cursor, and record the results in `saved`."""
        job = self._job
        after = {chain.shard: chain.cursor for chain in self._store.chains}
        # Save no later version if the worker state or the other shards' layers belong to exactly this one.
        upto: dict[int, int] = {}
        if saved.cut.is_exact or self.paces_layers:
            upto = {shard: cursor.epoch for shard, cursor in saved.sealed.items()}
        responses = job.saving.call_all(
            "save",
            saved.leaders,
            lambda shard, leader: leader.instance.port.save(
                job.term, after[shard], upto.get(shard)
            ),
            _SAVE_S,
            requested,
            make_deadline_extender("save"),
        )
        self._handle_leader_errors(responses.errors)
        if whole:
            responses.raise_first_error()

        saved.blocks = dict(responses.results)
        for shard in saved.heads():
            self._last_errors.pop(shard, None)
        self._drop_replaced_blocks(saved, whole=whole)
        self._rows |= {shard: block.rows for shard, block in saved.blocks.items()}

    def _drop_replaced_blocks(self, saved: _SavedBlocks, *, whole: bool) -> None:
        """Discard the blocks of leaders that have since been replaced, because a new leader cannot build on them.

        If a leader is replaced while the manifest is written, the new leader is restored from the store.
        """
        for shard in list(saved.blocks):
            if self._job.leaders.leader_of(shard) is not saved.leaders[shard]:
                if whole:
                    raise ShardUnavailableError(f"shard {shard}", "its leader is being replaced")
                del saved.blocks[shard]

    def _handle_leader_errors(self, errors: Mapping[int, PsError]) -> None:
        """Handle each shard leader's error with a restore, a health check or a log message."""
        for shard, error in errors.items():
            match error:
                case StaleTermError() | NonFiniteWeightsError():
                    raise error
                case BlockGapError():
                    self._job.notify(f"restoring shard {shard} from the checkpoint store: {error}")
                    self._restore(shard)
                case ShardUnavailableError() | NotLeadingError():
                    self._suspect(shard)
                case StoreError():
                    self._store.record_failure(str(error))
                    self._log_fault_once(shard, error)
                case _:
                    self._log_fault_once(shard, error)

    def _log_fault_once(self, shard: int, error: PsError) -> None:
        """Log a fault once, however many shards and checkpoints it affects."""
        logged = {error_signature(text) for text in self._last_errors.copy().values()}
        if error_signature(str(error)) not in logged:
            self._job.notify(f"shard {shard} was not saved: {error}")
        self._last_errors[shard] = str(error)

    @property
    def shard_error(self) -> str | None:
        """The error of a shard that has not been saved since, or None."""
        for shard in range(self._job.shard_count):
            if error := self._last_errors.get(shard):
                return f"shard {shard}: {error}"
        return None

    def _awaited_offsets(self, heads: Mapping[int, Block]) -> dict[str, int]:
        """Return the saved offsets that the workers' metrics must reach, by partition."""
        live_workers = self._job.ownership.live_workers()
        owners = self._job.ownership.partition_owners()
        stored = {chain.shard: chain.positions for chain in self._store.chains}

        # Workers may never report a partition whose offset has not moved.
        moved: dict[str, int] = {}
        for shard, head in heads.items():
            for partition, offset in head.positions.items():
                if offset > max(moved.get(partition, 0), stored[shard].get(partition, 0)):
                    moved[partition] = offset

        return {
            partition: offset
            for partition, offset in moved.items()
            # A partition's owner reads it in every pass, under a different name each time.
            if owners.get(partition, owners.get(strip_pass_suffix(partition))) in live_workers
        }

    def _wait_for_worker_state(self, heads: Mapping[int, Block]) -> bool:
        """Wait for the workers' metrics of the saved batches, and return whether they arrived."""
        job = self._job
        awaited = self._awaited_offsets(heads)
        workers = job.fleet.workers
        # The heartbeats of a large job are far apart, which lengthens the waits below.
        heartbeat_s = heartbeat_interval_s(workers) if is_throttled(workers) else 0.0

        sharing_workers = job.ownership.taking_turns() if awaited else ()
        if sharing_workers:
            # One worker's offsets do not show that the others have reported their batches.
            self.cutter.state_request += 1
            request = self.cutter.state_request

            def have_all_responded() -> bool:
                heartbeats = map(job.members.last_heartbeat, sharing_workers)
                return all(beat and beat.responded == request for beat in heartbeats)

            return job.members.wait_for(have_all_responded, _COUNTED_S + heartbeat_s)

        # In a large job, a request would cost an extra heartbeat from every worker. Wait for the regular ones first.
        if job.members.wait_for_metrics(awaited, 2 * heartbeat_s):
            return True
        self.cutter.state_request += 1
        return job.members.wait_for_metrics(awaited, _COUNTED_S + heartbeat_s)


def _sum_row_counts(parts: list[Mapping[str, int]]) -> dict[str, int]:
    total: dict[str, int] = {}
    for part in parts:
        for table, rows in part.items():
            total[table] = total.get(table, 0) + rows
    return total
