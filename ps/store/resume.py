"""Resume: chooses the checkpoint that a run goes on from, and restores shards of it."""

from __future__ import annotations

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
from trilith.base.units import Routine
from trilith.ps.block.block import Cursor
from trilith.ps.store.description import describe
from trilith.ps.store.differences import differences
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.reset_filter import NO_RESET, filter_for, resettable
from trilith.ps.store.reshard import reshard_bases
from trilith.ps.store.restore import restore_shards
from trilith.ps.store.tasks import run_in_place

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.clock import Clock
    from trilith.ps.shard import Shard, ShardSpec
    from trilith.ps.store.catalog import Catalog
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.reset_filter import ResetFilter
    from trilith.ps.store.tasks import RunTasks

_REPORT_EVERY_S = 2.0


class ThrottledProgress:
    """Reports the progress of `what` after two seconds, and every two seconds from then on."""

    def __init__(self, what: str, say: Callable[[str], None], clock: Clock | None = None) -> None:
        self._what = what
        self._say = say
        self._clock = clock or SystemClock()
        self._next_s = self._clock.monotonic_s() + _REPORT_EVERY_S

    def note(self, done: int, total: int) -> None:
        now_s = self._clock.monotonic_s()
        if now_s >= self._next_s:
            self._next_s = now_s + _REPORT_EVERY_S
            self._say(Routine(f"{self._what}: {min(1.0, done / max(1, total)):.0%}"))


@dataclass(frozen=True, slots=True)
class ResumeSpec:
    """What a run resumes from. epoch: of a checkpoint; None: the newest that is whole.

    reset: features, tables, slots (TABLE.SLOT) and dense variables that start empty.
    """

    epoch: int | None = None
    reset: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ResumePoint:
    """What a run goes on from. manifest: of the checkpoint; None: the store has none.

    chains: from which the shards are restored. newest: the highest epoch in the store. is_rewritten: the
    chains are new bases, which no manifest in the store names yet.
    """

    chains: tuple[ShardChain, ...]
    newest: int
    manifest: Manifest | None = None
    is_rewritten: bool = False


class Restorer:
    """Restores shards from a store, avoiding damaged files. Owned by one thread.

    say: receives progress and damage as sentences. memory_bytes, run_tasks: for resharding.
    """

    def __init__(
        self,
        location: Location,
        catalog: Catalog,
        say: Callable[[str], None],
        memory_bytes: int,
        run_tasks: RunTasks = run_in_place,
    ) -> None:
        self._location = location
        self._catalog = catalog
        self._say = say
        self._memory_bytes = memory_bytes
        self._run_tasks = run_tasks

    def check(self, specs: Sequence[ShardSpec], wanted: ResumeSpec) -> None:
        """Refuse what choose() would refuse, without reading a model.

        Raises IncompatibleModelError, NoCheckpointError, StoreUnavailableError, ForeignFileError,
        SpecError if a name to reset is in neither the job nor the store.
        """
        inventory = self._catalog.survey()
        known = resettable(describe(specs))
        manifest = None
        if inventory.manifest_files or inventory.snapshot_files:
            manifest = self._choose(wanted.epoch, set())
            known |= resettable(manifest.description)
        elif wanted.epoch is not None:
            raise NoCheckpointError(f"store {self._location.url} has no checkpoint yet")
        for name in wanted.reset:
            if name not in known:
                raise SpecError(
                    f"there is no {name!r} to reset; there are {', '.join(sorted(known))}"
                )
        if manifest is not None:
            self._check(manifest, specs, wanted.reset)

    def choose(
        self, specs: Sequence[ShardSpec], wanted: ResumeSpec, damaged: set[str], generation: int
    ) -> ResumePoint:
        """The checkpoint to go on from: of the requested epoch, or the newest that can be read whole.

        damaged: names of files that whoever restored shards found to be damaged. A damaged file is
        replaced by the files it was made of, if the store still has them; otherwise an older checkpoint
        is used. generation: the caller's; the bases bear it that are written if the number of shards
        changes, something is reset, or a dense variable has other parts. The run then needs a later
        generation. The result's manifest has the chains to restore.

        Raises IncompatibleModelError, NoCheckpointError, SpecError, StoreUnavailableError,
        ForeignFileError.
        """
        self.check(specs, wanted)
        inventory = self._catalog.survey()
        newest = self._catalog.newest_cursor().epoch
        if not inventory.manifest_files and not inventory.snapshot_files:
            return ResumePoint(tuple(ShardChain(spec.shard, None, ()) for spec in specs), newest)
        at = Cursor(newest, generation)
        while True:
            manifest = self._choose(wanted.epoch, damaged)
            self._check(manifest, specs, wanted.reset)
            if self._is_as_stored(manifest, specs, wanted.reset):
                return ResumePoint(manifest.shards, newest, manifest)
            # Each attempt has its own file names, because a task of the one before may still be writing.
            at = Cursor(at.epoch + 1, generation)
            try:
                rewritten = self._rewrite(manifest, specs, at, wanted.reset)
            except (CorruptFileError, FileMissingError) as error:
                self._say(
                    f"checkpoint {manifest.at.epoch}: {error}; trying other files or an older "
                    "checkpoint"
                )
                damaged.add(error.name)
            else:
                return ResumePoint(rewritten.shards, at.epoch, rewritten, is_rewritten=True)

    def restore(
        self, manifest: Manifest, specs: Sequence[ShardSpec], shards: int | None = None
    ) -> list[Shard]:
        """Shards of one checkpoint, as readers. specs: of the wanted ones.

        shards: how many the model has in all; None: as many as specs.

        Raises CorruptFileError, FileMissingError or ForeignFileError if the damage cannot be
        avoided, SpecError, StoreUnavailableError.
        """
        progress = ThrottledProgress(f"restoring epoch {manifest.at.epoch}", self._say)
        damaged: set[str] = set()
        source: Manifest | None = manifest
        while source is not None:
            try:
                return restore_shards(
                    self._location,
                    source,
                    specs,
                    shards=shards,
                    damaged=damaged,
                    on_progress=progress.note,
                )
            except (CorruptFileError, FileMissingError) as error:
                damaged.add(error.name)
                source = self._catalog.chain_without(manifest, damaged)
                if source is None:
                    raise
                self._say(f"{error}; restoring without it")
        raise NoCheckpointError(f"checkpoint {manifest.at.epoch} cannot be read whole")

    def _choose(self, epoch: int | None, damaged: set[str]) -> Manifest:
        """The checkpoint to try, restored without the files known to be damaged."""
        if epoch is not None:
            manifest = self._catalog.read_epoch(epoch)
            found = self._catalog.chain_without(manifest, damaged)
        else:
            found = self._catalog.newest_whole(damaged)
        if found is None:
            which = "no checkpoint" if epoch is None else f"checkpoint {epoch} not"
            raise NoCheckpointError(
                f"store {self._location.url}: {which} can be read whole; ps-admin snapshot verify "
                "shows what is damaged. To begin from nothing, give the job another store"
            )
        return found

    def _check(self, manifest: Manifest, specs: Sequence[ShardSpec], reset: Sequence[str]) -> None:
        found = differences(manifest.description, describe(specs), reset)
        if found:
            raise IncompatibleModelError(self._location.url, found)

    def _is_as_stored(
        self, manifest: Manifest, specs: Sequence[ShardSpec], reset: Sequence[str]
    ) -> bool:
        """Whether shards of these specs can go on from the checkpoint's own files."""
        is_changed = filter_for(manifest, specs, reset).changes_anything
        return len(specs) == len(manifest.shards) and not is_changed

    def _rewrite(
        self, manifest: Manifest, specs: Sequence[ShardSpec], at: Cursor, reset: Sequence[str]
    ) -> Manifest:
        """The checkpoint as shards of these specs have it, in new bases (see reshard())."""
        reset_filter = filter_for(manifest, specs, reset)
        chains = self.reshard(manifest, len(specs), at, reset_filter)
        return replace(manifest, shards=chains, description=describe(specs))

    def reshard(
        self, manifest: Manifest, shards: int, at: Cursor, reset_filter: ResetFilter = NO_RESET
    ) -> tuple[ShardChain, ...]:
        """Write the manifest's contents as one new base for each of `shards` shards; their chains.

        at: the bases' cursor, an epoch of the caller's generation that it has not sealed.
        Continuing from there needs a later generation. Raises SpecError, StoreError.
        """
        progress = ThrottledProgress(f"resharding the model into {shards} shard(s)", self._say)
        chains, _ = reshard_bases(
            self._location,
            manifest,
            shards,
            at,
            memory_bytes=self._memory_bytes,
            reset_filter=reset_filter,
            on_progress=progress.note,
            run_tasks=self._run_tasks,
        )
        return chains
