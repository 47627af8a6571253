"""Compact and prune a checkpoint store in the background, one operation at a time.

There are three operations. *Counting* lists the store to measure its size. *Compaction* shortens each shard's chain, either
by writing a new base snapshot or by merging runs of blocks. It is due if a chain has too many blocks, or *for size*, if
the blocks have too many bytes. *Pruning* deletes the checkpoints and files that the retention policy does not keep.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.backoff import RetryDelays
from trilith.base.crash_points import crash_point
from trilith.base.errors import (
    CorruptFileError,
    FencedError,
    NoCheckpointError,
    StoreError,
    StoreUnavailableError,
)
from trilith.base.priority import deprioritize_below_training
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.lifecycle.age import CheckpointAges
from trilith.ps.store.lifecycle.change_snapshots import expire_change_snapshots
from trilith.ps.store.lifecycle.retention import prune
from trilith.ps.store.merging.compaction import compact, group_blocks_to_merge, merge_runs
from trilith.ps.store.merging.tasks import StoreTask, run_tasks_serially
from trilith.ps.store.names import base_name, block_name, manifest_name, parse_cursor
from trilith.ps.store.settings import CompactSection, KeepSection
from trilith.ps.stream import min_positions

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from trilith.base.clock import Clock
    from trilith.ps.block.block import Cursor
    from trilith.ps.store.lifecycle.retention import PrunePlan
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest, ShardChain
    from trilith.ps.store.merging.tasks import OnWritten, RunTasks
    from trilith.ps.store.writer import StoreWriter
    from trilith.ps.stream import Positions


class StoreUsage:
    """A store's checkpoint count and size, measured by listing and updated incrementally in between.

    add() and the properties are thread-safe, but only one thread at a time may call recount().
    """

    def __init__(self) -> None:
        self._usage_lock = threading.Lock()
        self._checkpoints: set[Cursor] = set()
        # The approximate size of the store's files. New manifests are included only after recount() runs.
        self.bytes = 0
        # The sizes of the checkpoints added since the last count began. Its listing may or may not include them.
        self._added_since: dict[Cursor, int] = {}
        # Bytes of blocks that the last count found before their checkpoint was added.
        self._counted_early: dict[Cursor, int] = {}

    @property
    def checkpoint_count(self) -> int:
        return len(self._checkpoints)

    def add(self, at: Cursor, size: int) -> None:
        """Record a new checkpoint whose incremental files total `size` bytes."""
        with self._usage_lock:
            if at not in self._checkpoints:
                self._checkpoints.add(at)
                self.bytes += max(size - self._counted_early.pop(at, 0), 0)
            self._added_since[at] = size

    def recount(self, location: Location) -> Counter[str]:
        """Recount by listing the store, and return the file sizes. StoreUnavailableError changes nothing."""
        with self._usage_lock:
            self._added_since.clear()

        files = location.list()
        checkpoints: set[Cursor] = set()
        listed_bytes: Counter[Cursor] = Counter()  # by the version in the file names
        for info in files:
            at = parse_cursor(info.name)
            if at is not None:
                listed_bytes[at] += info.size
                if info.name == manifest_name(at):
                    checkpoints.add(at)

        with self._usage_lock:
            # These checkpoints were committed during the listing, which missed their manifests.
            late = {at: size for at, size in self._added_since.items() if at not in checkpoints}
            self._checkpoints = checkpoints | late.keys()
            # A checkpoint's blocks appear before its manifest. The listing may therefore include some bytes of a late
            # checkpoint, or of one that add() will report later. Neither may be counted twice.
            unlisted_bytes = sum(max(size - listed_bytes[at], 0) for at, size in late.items())
            self._counted_early = {
                at: size for at, size in listed_bytes.items() if at not in self._checkpoints
            }
            self.bytes = sum(info.size for info in files) + unlisted_bytes
        return Counter({info.name: info.size for info in files})


logger = logging.getLogger(__name__)

# How long paused() waits for a running operation. This is shorter than an admin call's deadline.
PAUSE_TIMEOUT_S = 300.0
# A merge holds its input, its index, its result and the encoded result, with room for their growth.
_MERGE_COPIES = 8


@dataclass(frozen=True, slots=True)
class MaintenancePolicy:
    """The settings for merging a checkpoint store's files (compaction) and deleting old ones (pruning).

    compact_least_bytes: Incremental files must total this many bytes before their size triggers compaction.
        A smaller model is always compacted into base snapshots.
    prune_checkpoints: The number of checkpoints between two prunings.
    in_place_bytes: Smaller compactions run in the calling thread, which is faster than starting a process.
    unthinned_s: See plan_pruning().
    retry_first_s, retry_max_s: The first and longest delay of the exponential backoff.
    """

    keep: KeepSection = field(default_factory=KeepSection)
    compact_after: CompactSection = field(default_factory=CompactSection)
    compact_least_bytes: int = 16 << 20
    in_place_bytes: int = 256 << 20
    prune_checkpoints: int = 30
    retry_first_s: float = 1.0
    retry_max_s: float = 60.0
    unthinned_s: float | None = None


class _ChainSizes(NamedTuple):
    """A shard's chain, with the file sizes of its base snapshot and of each block."""

    chain: ShardChain
    base_bytes: int
    block_bytes: list[int]


class _MergePlan(NamedTuple):
    """A shard's chain, with the runs of its blocks that would each become one file."""

    chain: ShardChain
    runs: list[list[Cursor]]


class _AbandonedError(Exception):
    """A compaction was canceled, because an operation replaces all base snapshots."""


class Maintenance:
    """A background thread that compacts a checkpoint store and deletes old checkpoints.

    Failures are retried with exponential backoff, and each kind is logged once.

    stored: The store's checkpoint count and size.
    compacting: Whether a compaction is running.

    The committing thread calls record(), which takes neither of the locks below, so that it never waits for an operation.
    The counters that it shares with the operations only decide when one is due and how to compact, and never what is
    deleted.

    `_lock` is held during each operation. `_pins_lock` makes pinning and the choice of checkpoints to delete atomic: a
    checkpoint is either pinned first and kept, or listed in `_deleting` first, and then cannot be pinned.
    """

    def __init__(
        self,
        location: Location,
        writer: StoreWriter,
        policy: MaintenancePolicy,
        *,
        clock: Clock,
        restored: Cursor | None = None,
        writing_since: int | None = None,
        on_kept: Callable[[Positions], None] | None = None,
        run_tasks: RunTasks = run_tasks_serially,
    ) -> None:
        """Create the background thread without starting it. `run_tasks` runs large compactions.

        restored: A checkpoint to keep until the next is written.
        writing_since: This process's first fencing token.
        on_kept: Called at the start and after each pruning with the kept checkpoints' lowest stream offsets.
        """
        self._location = location
        self._writer = writer
        self._policy = policy
        self._on_kept = on_kept
        self._run_tasks = run_tasks
        self._clock = clock
        self._restored = restored
        self._writing_since = writing_since

        self._catalog = CheckpointCatalog(location)
        self._ages = CheckpointAges(clock)
        self._is_doubt_reported = False
        self._stop = threading.Event()
        self._due = threading.Event()
        self._lock = threading.Lock()

        self._pins_lock = threading.Lock()
        # Each pin is a function that returns checkpoints to keep.
        self._pins: list[Callable[[], Iterable[Cursor | None]]] = []
        self._deleting: tuple[Cursor, ...] = ()

        # The last checkpoint that this run has committed, or None before its first.
        self._last_manifest: Manifest | None = None
        self._checkpoints_since_prune = 0
        # The sizes of the blocks and of the base snapshots in the current chains, summed over all shards.
        self._bytes_since_base = 0
        self._base_bytes = 0

        # The current error of each operation, and the (operation, error class) pairs that have been logged.
        self._errors: dict[str, str] = {}
        self._reported: set[tuple[str, str]] = set()
        self._failures_in_a_row = 0

        self.compacting = False
        self._is_compaction_suspended = False
        self._compacts_for_size = True
        self.stored = StoreUsage()
        self._thread = threading.Thread(target=self._maintenance_loop, name="compact", daemon=True)

    def start(self) -> None:
        self._thread.start()

    @property
    def error(self) -> str | None:
        """The current compaction or pruning errors, or None."""
        return "; ".join(list(self._errors.values())) or None

    def record(self, manifest: Manifest) -> None:
        """Record a new checkpoint without blocking. The committing thread calls this."""
        self._last_manifest = manifest
        if self._policy.keep.age_s is not None:
            self._ages.record(manifest)
        self._bytes_since_base += manifest.bytes_written
        self._checkpoints_since_prune += 1
        self.stored.add(manifest.at, manifest.bytes_written)
        if self._is_compaction_due() or self._is_pruning_due():
            self._due.set()

    @contextmanager
    def paused(self, timeout_s: float = PAUSE_TIMEOUT_S) -> Iterator[None]:
        """Suspend compaction and pruning within a context, after waiting for a running operation.

        Raises StoreUnavailableError if the wait exceeds timeout_s.
        """
        if not self._lock.acquire(timeout=timeout_s):
            raise StoreUnavailableError(
                f"store {self._location.url}: the running compaction or pruning did not finish within "
                f"{timeout_s:g} s; try again later"
            )
        try:
            yield
        finally:
            self._lock.release()

    def protect_from_pruning(self, needed: Callable[[], Iterable[Cursor | None]]) -> None:
        """Keep the checkpoints that `needed` returns at each pruning. It must not block."""
        with self._pins_lock:
            self._pins.append(needed)

    @contextmanager
    def pin_checkpoint(self, at: Cursor) -> Iterator[None]:
        """Keep a checkpoint within a context, even from a running pruning. Raises NoCheckpointError.

        An earlier pruning may have deleted the checkpoint, so check it within the context.
        """

        def pinned_cursors() -> list[Cursor]:
            return [at]

        with self._pins_lock:
            if at in self._deleting:
                raise NoCheckpointError(
                    f"checkpoint {at.epoch} of store {self._location.url} is being pruned; choose "
                    "another checkpoint (see ps-admin list)"
                )
            self._pins.append(pinned_cursors)
        try:
            yield
        finally:
            with self._pins_lock:
                self._pins.remove(pinned_cursors)

    def _pinned_checkpoints(self) -> set[Cursor]:
        pinned = [at for needed in tuple(self._pins) for at in needed()]
        if self._last_manifest is None:
            pinned.append(self._restored)
        return {at for at in pinned if at is not None}

    def _claim_for_pruning(self, planned: tuple[Cursor, ...]) -> tuple[Cursor, ...]:
        """Return the checkpoints that pruning may delete. They can no longer be pinned."""
        with self._pins_lock:
            needed = self._pinned_checkpoints()
            self._deleting = tuple(at for at in planned if at not in needed)
            return self._deleting

    @contextmanager
    def suspend_compaction(self) -> Iterator[None]:
        """Cancel a running compaction, and start none within the context. Only one thread may use this."""
        self._is_compaction_suspended = True
        try:
            yield
        finally:
            self._is_compaction_suspended = False

    def _raise_if_abandoned(self, _written_bytes: int) -> None:
        """Cancel the running compaction if it is suspended. Its tasks call this as they report progress."""
        if self._is_compaction_suspended:
            raise _AbandonedError

    def compact_now(self) -> None:
        """Compact the newest checkpoint in the caller's thread. Raises StoreError."""
        with self.paused():
            self._compact(may_merge=False)

    def prune_now(self, *, dry_run: bool) -> PrunePlan:
        """Prune in the caller's thread, or only plan it with dry_run. Raises StoreError."""
        if dry_run:
            return self._prune(CheckpointCatalog(self._location), dry_run=True)
        with self.paused():
            return self._prune(self._catalog)

    def prepare_to_stop(self) -> None:
        """Start no more compactions for size, because they would delay the exit.

        A run that has not yet committed a checkpoint is exempt, or else a series of such runs would never compact.
        """
        self._compacts_for_size = self._last_manifest is None

    def close(self, timeout_s: float) -> None:
        """Stop after the running operation. A thread that hangs is abandoned after timeout_s."""
        self._stop.set()
        self._due.set()
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def _is_compaction_due(self) -> bool:
        blocks = max(len(chain.blocks) for chain in self._writer.chains)
        if blocks >= self._policy.compact_after.blocks:
            return True
        return (
            self._compacts_for_size
            and self._has_enough_update_bytes()
            and not self._has_mostly_live_bytes()
        )

    def _has_mostly_live_bytes(self) -> bool:
        """Return whether the files hold so few outdated weights that a new base snapshot would save little."""
        if self._last_manifest is None:
            return False
        # A new base snapshot would have about `model_bytes`. It must save at least `share` of that size.
        worthwhile_bytes = (1 + self._policy.compact_after.share) * self._last_manifest.model_bytes
        return self._base_bytes + self._bytes_since_base < worthwhile_bytes

    def _has_enough_update_bytes(self) -> bool:
        share_bytes = self._policy.compact_after.share * self._base_bytes
        return self._bytes_since_base >= max(self._policy.compact_least_bytes, share_bytes)

    def _is_pruning_due(self) -> bool:
        return self._checkpoints_since_prune >= self._policy.prune_checkpoints

    def _maintenance_loop(self) -> None:
        deprioritize_below_training()
        self._try_operation("counting", self._refresh_usage)
        while not self._stop.is_set():
            if not self._errors:
                self._failures_in_a_row = 0
                self._due.wait()
            else:
                self._failures_in_a_row += 1
                self._stop.wait(self._retry_delay_s())
            if self._stop.is_set():
                return
            self._due.clear()
            try:
                self._run_due_operations()
            except FencedError as error:
                # Another process has taken over the store, so nothing is retried.
                self._errors["upkeep"] = str(error)
                return

    def _run_due_operations(self) -> None:
        """Run the operations that are due, and retry those that failed. Raises FencedError."""
        if "counting" in self._errors:
            self._try_operation("counting", self._refresh_usage)
        if self._last_manifest is None:
            return

        compacted = False
        if self._is_compaction_due() and not self._is_compaction_suspended:
            compacted = self._try_operation("compaction", self._compact)
        else:
            self._errors.pop("compaction", None)
        if compacted or self._is_pruning_due() or "pruning" in self._errors:
            self._try_operation("pruning", lambda: self._prune(self._catalog))

    def _try_operation(self, operation: str, run: Callable[[], object]) -> bool:
        """Run one operation and return whether it succeeded. A failure only leaves extra files."""
        try:
            with self._lock:
                run()
        except _AbandonedError:
            return False
        except FencedError:
            raise
        except (StoreError, CorruptFileError) as error:
            self._record_failure(operation, error)
            return False
        except Exception as error:  # noqa: BLE001  # logged and retried
            self._record_failure(operation, error, exc_info=True)
            return False

        if self._errors.pop(operation, None) is not None:
            logger.info("%s works again", operation)
            self._reported = {reported for reported in self._reported if reported[0] != operation}
        return True

    def _record_failure(self, operation: str, error: Exception, *, exc_info: bool = False) -> None:
        kind = type(error).__name__
        text = (
            f"{operation} failed: {kind}: {error}" if exc_info else f"{operation} failed: {error}"
        )
        if (operation, kind) not in self._reported:
            self._reported.add((operation, kind))
            logger.warning("%s; it will be retried", text, exc_info=exc_info)
        self._errors[operation] = text  # set last, so that the error is already in the log

    def _retry_delay_s(self) -> float:
        delays = RetryDelays(self._policy.retry_first_s, self._policy.retry_max_s)
        return delays.delay_after(self._failures_in_a_row)

    def _refresh_usage(self) -> None:
        self._measure_store()
        self._report_retained_offsets()

    def _measure_store(self) -> list[_ChainSizes]:
        """List the store. Return each shard's chain with the sizes of its base snapshot and its blocks."""
        chains = self._writer.chains
        assumed_block_bytes = self._bytes_since_base
        sizes = self.stored.recount(self._location)
        measured = [
            _ChainSizes(
                chain,
                sizes[base_name(chain.shard, chain.base)] if chain.base else 0,
                [sizes[block_name(chain.shard, at)] for at in chain.blocks],
            )
            for chain in chains
        ]

        self._base_bytes = sum(shard.base_bytes for shard in measured)
        listed_block_bytes = sum(sum(shard.block_bytes) for shard in measured)
        # Add the difference, so that checkpoints that were recorded during the listing still count.
        self._bytes_since_base += listed_block_bytes - assumed_block_bytes
        return measured

    def _compact(self, *, may_merge: bool = True) -> None:
        """Merge each shard's blocks into a new base snapshot or, if little has changed, with each other.

        1. Take the file lists of the newest checkpoint.
        2. Write the new files, each atomically.
        3. Start future manifests from the new files. Existing manifests do not change.
        """
        policy = self._policy
        max_run_bytes = policy.compact_after.memory_bytes // _MERGE_COPIES
        crash_point("compaction.plan")
        plans = [
            _MergePlan(
                shard.chain, group_blocks_to_merge(shard.chain, shard.block_bytes, max_run_bytes)
            )
            for shard in self._measure_store()
            if shard.chain.blocks
        ]

        # Merging blocks avoids rewriting the model. It suffices if the model is not small, little has changed, and
        # every chain shrinks to at most half of the length that triggers a compaction.
        total_bytes = self._base_bytes + self._bytes_since_base
        needs_new_bases = (
            total_bytes < policy.compact_least_bytes or self._has_enough_update_bytes()
        )
        leaves_short_chains = all(
            2 * len(plan.runs) <= policy.compact_after.blocks for plan in plans
        )
        run = run_tasks_serially if total_bytes < policy.in_place_bytes else self._run_tasks

        self.compacting = True
        try:
            if may_merge and leaves_short_chains and not needs_new_bases:
                self._merge_blocks(plans, run)
            else:
                self._write_bases([plan.chain for plan in plans], run)
        finally:
            self.compacting = False
        self._measure_store()

    def _merge_blocks(self, plans: list[_MergePlan], run: RunTasks) -> None:
        tasks = [
            StoreTask("compacting", chain.shard, partial(_merge_chain, chain, runs))
            for chain, runs in plans
        ]
        crash_point("compaction.merge_blocks")
        merged = run(self._location, tasks, self._raise_if_abandoned)

        for plan, blocks in zip(plans, merged, strict=True):
            crash_point("compaction.use_blocks")
            self._writer.use_merged_blocks(plan.chain, blocks)

    def _write_bases(self, chains: list[ShardChain], run: RunTasks) -> None:
        memory_bytes = self._policy.compact_after.memory_bytes
        tasks = [
            StoreTask("compacting", chain.shard, partial(_compact_chain, chain, memory_bytes))
            for chain in chains
        ]
        crash_point("compaction.write_bases")
        run(self._location, tasks, self._raise_if_abandoned)

        crash_point("compaction.use_bases")
        self._writer.use_base_snapshots({chain.shard: chain.cursor for chain in chains})

    def _prune(self, catalog: CheckpointCatalog, *, dry_run: bool = False) -> PrunePlan:
        if not dry_run:
            # A fenced writer does not know what its successor needs.
            self._writer.check_lease()
            self._checkpoints_since_prune = 0
            expire_change_snapshots(catalog, now_us=self._clock.now_us())

        try:
            plan = prune(
                catalog,
                self._policy.keep,
                now_us=self._clock.now_us(),
                pinned=self._pinned_checkpoints(),
                chains=self._writer.chains,
                writing_since=self._writing_since,
                ages=self._ages,
                unthinned_s=self._policy.unthinned_s,
                dry_run=dry_run,
                unused=self._claim_for_pruning,
            )
        finally:
            if not dry_run:
                self._deleting = ()

        self._warn_uncertain_ages(plan.doubtful)
        if not dry_run:
            self._refresh_usage()
        return plan

    def _report_retained_offsets(self) -> None:
        if self._on_kept is not None:
            self._on_kept(min_positions(self._catalog.positions()))

    def _warn_uncertain_ages(self, doubtful: int) -> None:
        """Warn if old checkpoints are kept because their age is uncertain, unless this was already logged."""
        if doubtful and not self._is_doubt_reported:
            logger.warning(
                "store %s: keeping %d checkpoint(s) that appear older than store.keep.age, because the "
                "clock was changed or the job was stopped. They will be deleted once their age is "
                "certain. The count and size limits still apply",
                self._location.url,
                doubtful,
            )
        self._is_doubt_reported = doubtful > 0


def _merge_chain(
    chain: ShardChain, runs: list[list[Cursor]], location: Location, _: OnWritten
) -> tuple[Cursor, ...]:
    return merge_runs(location, chain.shard, runs)


def _compact_chain(
    chain: ShardChain, memory_bytes: int, location: Location, on_written: OnWritten
) -> int:
    return compact(
        location, chain, memory_bytes=memory_bytes, on_progress=lambda n, _: on_written(n)
    )
