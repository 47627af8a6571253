"""The checkpoint store of a running job: its lease, its checkpoints, and their upkeep."""

from __future__ import annotations

import threading
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import NoCheckpointError, StoreError, StoreUnavailableError
from trilith.base.redaction import printable_url
from trilith.cluster.coordinator.warm_start import write_start
from trilith.ps.block.block import Cursor
from trilith.ps.status import StoreStatus
from trilith.ps.store.catalog import Catalog
from trilith.ps.store.description import describe
from trilith.ps.store.history import changed_between
from trilith.ps.store.lease import StoreLease
from trilith.ps.store.lease_record import LeaseHolder
from trilith.ps.store.opening import open_location
from trilith.ps.store.resume import Restorer
from trilith.ps.store.serving_record import read_serving_record, write_serving_record
from trilith.ps.store.tasks import run_in_place
from trilith.ps.store.upkeep import Upkeep, UpkeepPolicy
from trilith.ps.store.writer import StoreWriter

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.warm_start import WarmStart
    from trilith.ps.shard import Shard
    from trilith.ps.shard_spec import ShardSpec
    from trilith.ps.store.history import FidsByShard
    from trilith.ps.store.manifest import Manifest, ShardChain
    from trilith.ps.store.retention import PrunePlan
    from trilith.ps.store.serving_record import ServingRecord
    from trilith.ps.store.settings import StoreSection
    from trilith.ps.store.tasks import RunTasks
    from trilith.ps.store.writer import WrittenEpoch
    from trilith.ps.stream import Positions

_CLOSE_S = 5.0
# A store that takes longer is told to be silent.
_PATIENCE_S = 10.0


class CheckpointStore:
    """A JobStore from the lease to its release. begin() comes before anything is committed; after it any
    thread may call.

    plan: frozen. say: told what a person should know.
    """

    def __init__(
        self,
        job: str,
        plan: StoreSection,
        *,
        clock: Clock,
        say: Callable[[str], None],
        successor: bool,
        is_current: Callable[[], bool] | None = None,
        is_replaced: bool = False,
        on_kept: Callable[[Positions], None] | None = None,
        run_tasks: RunTasks = run_in_place,
    ) -> None:
        """Become the store's only writer. is_replaced: see ps.store.lease_record. on_kept: see ps.store.upkeep.
        run_tasks: runs compaction and resharding.

        Raises StoreInUseError, StoreUnavailableError, SpecError.
        """
        self._plan = plan
        self._on_kept = on_kept
        self._run_tasks = run_tasks
        self._clock = clock
        self._say = say
        self._location = open_location(plan.url)
        self._catalog = Catalog(self._location)
        self._reading = threading.RLock()
        self._resources = ExitStack()
        self._newest: Manifest | None = None
        self._error: str | None = None
        self._failures_in_a_row = 0
        # Whether the last commit failed. Its manifest may be the newest in the store nevertheless.
        self.is_in_doubt = False
        # Since when it is waited for, by each who does.
        self._waits: list[float] = []
        self._lease = StoreLease(
            self._location,
            LeaseHolder.of_this_process(job, is_replaced=is_replaced),
            clock,
            above=self._catalog.newest_cursor().generation,
            successor=successor,
            is_current=is_current,
        )
        self._term = self._lease.first_fencing_token
        self._resources.callback(self._release)

    @property
    def url(self) -> str:
        """The store's."""
        return self._location.url

    @property
    def term(self) -> int:
        return self._term

    @property
    def generation(self) -> int:
        """The newest drawn."""
        return self._lease.fencing_token

    @property
    def upkeep(self) -> Upkeep:
        """Compaction and pruning."""
        return self._upkeep

    def draw(self) -> int:
        """A generation nobody has had and nobody else will. Raises FencedError, StoreUnavailableError."""
        return self._lease.advance()

    def check(self) -> None:
        """Raise FencedError where another coordinator has taken over; keeps the lease fresh."""
        with self.attempt():
            self._lease.renew()
            self._lease.check()

    def announce(self, admin: str) -> None:
        """Say in the store where the job's admin service listens."""
        self._lease.renew(admin)

    def restoring(self) -> Restorer:
        """Reads shards of it, in one thread."""
        # Has its own catalog: the shared one may be locked by a long restore.
        memory_bytes = self._plan.compact_after.memory_bytes
        catalog = Catalog(self._location)
        return Restorer(self._location, catalog, self._say, memory_bytes, self._run_tasks)

    def write_start(self, start: WarmStart) -> Manifest:
        """Write what a new model begins with; it counts once a checkpoint names it. Raises SpecError, StoreError."""
        at = Cursor(self._catalog.newest_cursor().epoch + 1, self.generation)
        return write_start(start, self._location, at, self._say)

    def begin(
        self,
        specs: Sequence[ShardSpec],
        chains: Sequence[ShardChain],
        manifest: Manifest | None,
    ) -> None:
        """Go on from these chains. manifest: the checkpoint they are of, whole."""
        self._newest = manifest
        self._writer = StoreWriter(
            self._location,
            self._lease,
            specs[0].model,
            describe(specs),
            chains,
            clock=self._clock,
            restored=manifest,
        )
        # An adopted leader may save blocks of its earlier generation, which is not below where the store
        # has its shard.
        since = [self.term, *(chain.cursor.generation for chain in chains)]
        self._upkeep = Upkeep(
            self._location,
            self._writer,
            UpkeepPolicy(self._plan.keep, self._plan.compact_after),
            clock=self._clock,
            restored=None if manifest is None else manifest.at,
            writing_since=min(since),
            on_kept=self._on_kept,
            run_tasks=self._run_tasks,
        )
        self._upkeep.start()
        self._resources.callback(self._upkeep.close, _CLOSE_S)

    @property
    def chains(self) -> tuple[ShardChain, ...]:
        """How each shard would be restored now."""
        return self._writer.chains

    def begin_chains(self, chains: Sequence[ShardChain]) -> None:
        """From the next checkpoint on, shards are restored so: of a set that was cut anew."""
        self._writer.replace_chains(chains)

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """The store is waited for meanwhile: where that takes long, status() says so."""
        since_s = self._clock.monotonic_s()
        self._waits.append(since_s)
        try:
            yield
        finally:
            self._waits.remove(since_s)

    def commit(self, written: WrittenEpoch) -> Manifest:
        """Make a checkpoint. Raises FencedError, StoreUnavailableError, StoreError."""
        try:
            manifest = self._writer.commit(written)
        except StoreError as error:
            self.note_failure(str(error))
            self.is_in_doubt = True
            raise
        self._failures_in_a_row, self._error, self.is_in_doubt = 0, None, False
        self._newest = manifest
        self._upkeep.note(manifest)
        return manifest

    def note_failure(self, error: str) -> None:
        """A checkpoint could not be made."""
        self._failures_in_a_row += 1
        self._error = error

    @property
    def newest(self) -> Manifest | None:
        """The newest checkpoint, as the job goes on from it; None: there is none."""
        return self._newest

    def latest(self) -> Manifest | None:
        """The newest checkpoint by its newest chains: compaction may have shortened them since."""
        newest = self._newest
        if newest is None:
            return None
        chains = self._writer.chains
        fits = [chain.cursor for chain in chains] == [chain.cursor for chain in newest.shards]
        return replace(newest, shards=chains) if fits else newest

    def saved(self, shard: int) -> Cursor:
        return self._writer.chains[shard].cursor

    def checkpoints(self, asked: str) -> CheckpointStore:
        del asked
        return self

    def without_damage(self, manifest: Manifest, damaged: set[str]) -> Manifest | None:
        """The same checkpoint without damaged files; None: no way. Raises StoreUnavailableError."""
        with self._reading:
            return self._catalog.chain_without(manifest, damaged)

    def go_on_from(self, manifest: Manifest | None) -> None:
        """This checkpoint is the newest now."""
        self._newest = manifest

    @contextmanager
    def reading(self) -> Iterator[Catalog]:
        """The catalog, for one thread at a time."""
        with self._reading:
            yield self._catalog

    def manifest_of(self, epoch: int) -> Manifest:
        """The checkpoint of an epoch. Raises NoCheckpointError, StoreError."""
        with self._reading:
            return self._catalog.read_epoch(epoch)

    def present(self) -> Manifest:
        """The newest checkpoint. Raises NoCheckpointError."""
        if self._newest is None:
            raise NoCheckpointError(f"store {self.url} has no checkpoint yet")
        return self._newest

    def restore(self, manifest: Manifest, spec: ShardSpec, shards: int) -> Shard:
        """One shard of a checkpoint, as a reader. Raises StoreError, SpecError."""
        return self.restoring().restore(manifest, [spec], shards)[0]

    def reshard(self, manifest: Manifest, shards: int, at: Cursor) -> tuple[ShardChain, ...]:
        """Chains of so many shards that hold what the checkpoint does. Raises SpecError, StoreError."""
        return self.restoring().reshard(manifest, shards, at)

    def changed_since(self, earlier: Manifest, later: Manifest, shards: int) -> FidsByShard | None:
        """The fids that changed from one checkpoint to another, by shard; None: nobody knows."""
        with self._reading:
            manifests = self._catalog.survey().manifests.values()
        return changed_between(self._location, manifests, earlier, later, shards)

    def prune(self, *, dry_run: bool) -> PrunePlan:
        """Delete what the plan does not keep, in this thread. Raises StoreError, CorruptFileError."""
        return self._upkeep.prune_now(dry_run=dry_run)

    def upkeep_held(self) -> AbstractContextManager[None]:
        """Neither compaction nor pruning meanwhile. Raises StoreUnavailableError where what is under
        way takes too long.
        """
        return self._upkeep.paused()

    def status(self) -> StoreStatus:
        """How saving stands; never waits for the store."""
        newest, stored, silence = self._newest, self._upkeep.stored, self._silence()
        return StoreStatus(
            url=self.url,
            state="failing" if self._failures_in_a_row > 1 or silence else "ok",
            committed_epoch=None if newest is None else newest.at.epoch,
            committed_us=None if newest is None else newest.created_us,
            checkpoints=stored.checkpoints,
            stored_bytes=stored.bytes,
            compacting=self._upkeep.compacting,
            last_error=silence or self._error or self._upkeep.error,
        )

    def _silence(self) -> str | None:
        """What to say where a checkpoint takes too long."""
        now_s = self._clock.monotonic_s()
        silent_s = now_s - min([now_s, *self._waits])
        if silent_s <= _PATIENCE_S:
            return None
        return (
            f"store {printable_url(self.url)} has not answered for {silent_s:.0f} s; check that it can be "
            "reached. Training goes on, and saving as soon as it answers"
        )

    def serving(self) -> ServingRecord:
        return read_serving_record(self._location)

    def keep_serving(self, record: ServingRecord) -> None:
        self._lease.check()
        write_serving_record(self._location, record)

    def close(self) -> None:
        """Give the store up; again: no effect."""
        self._resources.close()

    def _release(self) -> None:
        try:
            self._lease.release()
        except StoreUnavailableError as error:
            self._say(f"{error}; the store is free once this process has ended")
