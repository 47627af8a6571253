"""Choose the checkpoint that a run resumes from, and restore its shards."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.errors import (
    CorruptFileError,
    FileMissingError,
    IncompatibleModelError,
    NoCheckpointError,
    SpecError,
)
from trilith.base.units import RoutineMessage
from trilith.ps.block.block import Cursor
from trilith.ps.store.changes.compatibility import find_incompatibilities
from trilith.ps.store.changes.reset_filter import NO_RESET, build_reset_filter, resettable_names
from trilith.ps.store.description import describe_model
from trilith.ps.store.formats.base_reader import BaseReader
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.merging.reshard import reshard_bases
from trilith.ps.store.merging.tasks import run_tasks_serially
from trilith.ps.store.reading.restore import restore_shards

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.clock import Clock
    from trilith.ps.shard.shard import Shard, ShardSpec
    from trilith.ps.store.catalog import CheckpointCatalog
    from trilith.ps.store.changes.centering import Centering
    from trilith.ps.store.changes.reset_filter import ResetFilter
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.merging.tasks import RunTasks
    from trilith.ps.store.reading.restore import RowFilter

_REPORT_EVERY_S = 2.0
# One core converts this much in a fraction of the time that the processes of a cluster's tasks need to start.
_SMALL_CHECKPOINT_BYTES = 16 << 20


class ThrottledProgress:
    """A progress reporter that emits at most one message every two seconds."""

    def __init__(
        self, what: str, notify: Callable[[str], None], clock: Clock | None = None
    ) -> None:
        self._what = what
        self._notify = notify
        self._clock = clock or SystemClock()
        self._next_s = self._clock.monotonic_s() + _REPORT_EVERY_S

    def record(self, done: int, total: int) -> None:
        now_s = self._clock.monotonic_s()
        if now_s >= self._next_s:
            self._next_s = now_s + _REPORT_EVERY_S
            self._notify(RoutineMessage(f"{self._what}: {min(1.0, done / max(1, total)):.0%}"))


@dataclass(frozen=True, slots=True)
class ResumeSpec:
    """The options for resuming a run from a checkpoint.

    epoch: The checkpoint number (default: the newest intact one). reset: The model parts that start empty.
    accepts_change: Whether a change of the model may raise its loss.
    """

    epoch: int | None = None
    reset: tuple[str, ...] = ()
    accepts_change: bool = False


@dataclass(frozen=True, slots=True)
class ResumePoint:
    """The checkpoint that a run starts from. `manifest` is None if the store has no checkpoint.

    chains: The files to restore each shard from. newest: The highest model version in the store.
    is_rewritten: Whether those files are new base snapshots that no stored manifest references yet.
    """

    chains: tuple[ShardChain, ...]
    newest: int
    manifest: Manifest | None = None
    is_rewritten: bool = False


class Restorer:
    """A loader that restores shards from a checkpoint store, avoiding corrupt files. Not thread-safe.

    `notify` receives progress and error messages. Resharding runs in `run_tasks`, within `memory_bytes`.
    A job that resumes from a small checkpoint converts it in this process, because training waits for it.
    """

    def __init__(
        self,
        location: Location,
        catalog: CheckpointCatalog,
        notify: Callable[[str], None],
        memory_bytes: int,
        run_tasks: RunTasks = run_tasks_serially,
    ) -> None:
        self._location = location
        self._catalog = catalog
        self._notify = notify
        self._memory_bytes = memory_bytes
        self._run_tasks = run_tasks

    def check(self, specs: Sequence[ShardSpec], wanted: ResumeSpec) -> Manifest | None:
        """Check that the job can resume from the store, without reading any parameters.

        Returns the checkpoint to resume from, or None for an empty store. Warns if a newer one is damaged.
        Raises IncompatibleModelError, NoCheckpointError, StoreUnavailableError, ForeignFileError, or
        SpecError if a name to reset is in neither the job nor the store.
        """
        return self._check(specs, wanted, self._notify)

    def _check(
        self, specs: Sequence[ShardSpec], wanted: ResumeSpec, warn: Callable[[str], None]
    ) -> Manifest | None:
        inventory = self._catalog.take_inventory()
        resettable = resettable_names(describe_model(specs))
        manifest = None
        if inventory.manifest_files or inventory.snapshot_files:
            manifest = self._choose_checkpoint(wanted.epoch, damaged=set(), warn=warn)
            resettable |= resettable_names(manifest.description)
        elif wanted.epoch is not None:
            raise NoCheckpointError(f"store {self._location.url} has no checkpoint yet")

        for name in wanted.reset:
            if name not in resettable:
                raise SpecError(
                    f"cannot reset {name!r}, which is not in the job or the store; choose from: "
                    f"{', '.join(sorted(resettable))}"
                )
        if manifest is not None:
            self._check_compatible(manifest, specs, wanted.reset)
        return manifest

    def choose_checkpoint(
        self,
        specs: Sequence[ShardSpec],
        wanted: ResumeSpec,
        damaged: set[str],
        generation: int,
        review: Callable[[Manifest], Centering | None] = lambda _: None,
    ) -> ResumePoint:
        """Choose the checkpoint to resume from: the requested epoch, or else the newest intact checkpoint.

        A corrupt file is replaced by the files that it was built from, or else an older checkpoint is used,
        with a warning. Raises the same errors as check().

        damaged: The files that earlier restore attempts found to be corrupt. This method adds those that it finds.
        generation: The fencing token for new base snapshots, which are written if the shard count or the
            model has changed. The run must then continue with a higher token.
        review: Called with a compatible checkpoint before it is converted or returned. It may raise to reject it,
            or return a further conversion.
        """
        self._check(specs, wanted, warn=lambda _: None)  # the loop below reports the warnings
        inventory = self._catalog.take_inventory()
        newest_epoch = self._catalog.newest_cursor().epoch
        if not inventory.manifest_files and not inventory.snapshot_files:
            empty_chains = tuple(ShardChain(spec.shard, base=None, blocks=()) for spec in specs)
            return ResumePoint(empty_chains, newest_epoch)

        # Each attempt either succeeds or adds a file to `damaged`. A conversion writes its base snapshots at `at`.
        at = Cursor(newest_epoch, generation)
        while True:
            # Warnings are held back, so that only those about the checkpoint that is finally used are reported.
            warnings: list[str] = []
            manifest = self._choose_checkpoint(wanted.epoch, damaged, warnings.append)
            self._check_compatible(manifest, specs, wanted.reset)

            # Use new file names for each attempt, because a task from the previous one may still be writing.
            at = Cursor(at.epoch + 1, generation)
            try:
                centering = review(manifest)
                conversion = build_reset_filter(
                    manifest, specs, wanted.reset, resumes=True, centering=centering
                )
                if len(specs) == len(manifest.shards) and not conversion.changes_anything:
                    chosen = ResumePoint(manifest.shards, newest_epoch, manifest)
                else:
                    rewritten = self._convert_checkpoint(manifest, specs, at, conversion)
                    chosen = ResumePoint(rewritten.shards, at.epoch, rewritten, is_rewritten=True)
            except (CorruptFileError, FileMissingError) as error:
                if error.name in damaged:  # no choice of checkpoint avoids this file
                    raise
                self._notify(
                    f"checkpoint {manifest.at.epoch}: {error}; trying other files or an older "
                    "checkpoint"
                )
                damaged.add(error.name)
            else:
                for warning in warnings:
                    self._notify(warning)
                return chosen

    def restore(
        self,
        manifest: Manifest,
        specs: Sequence[ShardSpec],
        shards: int | None = None,
        row_filter: RowFilter | None = None,
        on_progress: Callable[[], None] = lambda: None,
    ) -> list[Shard]:
        """Restore the shards in `specs` from a checkpoint.

        shards: The total number of shards, by default len(specs).
        row_filter: Selects the rows to load. A rollback uses it to compare the checkpoint with a live shard.
        Raises SpecError, or a StoreError if a corrupt or missing file has no substitute.
        """
        action = "restoring" if row_filter is None else "comparing with"
        progress = ThrottledProgress(f"{action} epoch {manifest.at.epoch}", self._notify)
        damaged: set[str] = set()
        # The same checkpoint, with substitutes for the files that have turned out to be damaged.
        source: Manifest | None = manifest

        def record_progress(done: int, total: int) -> None:
            progress.record(done, total)
            on_progress()

        while source is not None:
            try:
                return restore_shards(
                    self._location,
                    source,
                    specs,
                    shards=shards,
                    damaged=damaged,
                    on_progress=record_progress,
                    row_filter=row_filter,
                )
            except (CorruptFileError, FileMissingError) as error:
                damaged.add(error.name)
                source = self._catalog.manifest_avoiding_damage(manifest, damaged)
                if source is None:
                    raise
                self._notify(f"{error}; restoring without it")
        raise NoCheckpointError(f"checkpoint {manifest.at.epoch} is not fully readable")

    def _choose_checkpoint(
        self, epoch: int | None, damaged: set[str], warn: Callable[[str], None]
    ) -> Manifest:
        """Return the checkpoint to try next, avoiding the files that are known to be corrupt."""
        if epoch is not None:
            manifest = self._catalog.read_epoch(epoch)
            intact = self._catalog.manifest_avoiding_damage(manifest, damaged)
        else:
            intact = self._catalog.newest_intact(damaged, warn=warn)
        if intact is None:
            which = "no checkpoint is" if epoch is None else f"checkpoint {epoch} is not"
            raise NoCheckpointError(
                f"store {self._location.url}: {which} fully readable; run ps-admin snapshot verify to "
                "find the corrupt files. To start from scratch, give the job another store"
            )
        return intact

    def _check_compatible(
        self, manifest: Manifest, specs: Sequence[ShardSpec], reset: Sequence[str]
    ) -> None:
        problems = find_incompatibilities(manifest.description, describe_model(specs), reset)
        if problems:
            raise IncompatibleModelError(self._location.url, problems)

    def _convert_checkpoint(
        self, manifest: Manifest, specs: Sequence[ShardSpec], at: Cursor, reset_filter: ResetFilter
    ) -> Manifest:
        """Convert a checkpoint into new base snapshots that match these shard specs."""
        restorer = self
        if _is_small(manifest):
            restorer = Restorer(self._location, self._catalog, self._notify, self._memory_bytes)
        chains = restorer.reshard(manifest, len(specs), at, reset_filter)
        rows = self._count_rows(len(specs), at) if reset_filter.changes_anything else manifest.rows
        return replace(manifest, shards=chains, description=describe_model(specs), rows=rows)

    def _count_rows(self, shards: int, at: Cursor) -> dict[str, int]:
        """Return the number of rows in each table of the base snapshots that were written at `at`."""
        rows = Counter[str]()
        for shard in range(shards):
            for name, table in BaseReader(self._location, shard, at).tables.items():
                rows[name] += table.row_count
        return dict(rows)

    def reshard(
        self,
        manifest: Manifest,
        shards: int,
        at: Cursor,
        reset_filter: ResetFilter = NO_RESET,
        on_written: Callable[[], None] = lambda: None,
    ) -> tuple[ShardChain, ...]:
        """Rewrite a checkpoint as one new base snapshot per shard, and return each shard's file list.

        `at` must be an unused version number with the caller's fencing token. The run must then resume with a
        higher token. `on_written` is called after each piece. Raises SpecError or StoreError.
        """
        progress = ThrottledProgress(f"resharding the model into {shards} shard(s)", self._notify)

        def record_progress(done: int, total: int) -> None:
            on_written()
            progress.record(done, total)

        chains, _ = reshard_bases(
            self._location,
            manifest,
            shards,
            at,
            memory_bytes=self._memory_bytes,
            reset_filter=reset_filter,
            on_progress=record_progress,
            run_tasks=self._run_tasks,
        )
        return chains


def _is_small(manifest: Manifest) -> bool:
    """Return whether a checkpoint is known to be small. Those of earlier releases have no row counts."""
    return bool(manifest.rows) and manifest.model_bytes <= _SMALL_CHECKPOINT_BYTES
