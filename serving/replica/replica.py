"""The replica: the weights of a model, read by predictors while blocks are applied."""

from __future__ import annotations

import threading
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.allocator import trim_heap
from trilith.ps.dense_slices import join_on_read
from trilith.serving.errors import NotReadyError
from trilith.serving.replica.freshness import (
    ModelVersion,
    ShardVersion,
    StalenessSummary,
    StalenessWindow,
)
from trilith.serving.replica.row_store import RowReader
from trilith.serving.replica.shard_set import ShardSet, load_shards
from trilith.serving.replica.weights import ModelWeights

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping

    from trilith.base.arrays import F32, U64
    from trilith.base.clock import Clock
    from trilith.ps.block.block import Block
    from trilith.serving.replica.row_store import StoreFactory
    from trilith.serving.replica.shard_set import Owner

# A leader that has gone is back sooner, or its successor is there.
_NEWS_S = 15.0


@dataclass(frozen=True, slots=True)
class ReplicaStats:
    """Counters, sizes and freshness of a replica.

    staleness_s: of what is served now; None until the replica is ready. staleness: of past blocks
    when they arrived.
    """

    ready: bool
    version: ModelVersion
    staleness_s: float | None
    staleness: StalenessSummary
    rows: int
    blocks_applied: int
    blocks_ignored: int
    bases_applied: int


@dataclass(frozen=True, slots=True)
class _Published:
    """What readers see. Replaced as a whole once a block is applied."""

    shards: ShardSet
    dense: Mapping[str, F32]
    version: ModelVersion
    ready: bool


class Replica:
    """Tables and dense variables without optimizer state, read while blocks are applied.

    Rows become visible chunk by chunk; dense variables and the version at the end of each block. A
    base is loaded beside the shard that is served and replaces it in one step. Any thread may call
    `apply`, one block at a time; any number of threads may call `read`.
    """

    def __init__(
        self,
        model: str,
        tables: Mapping[str, StoreFactory],
        clock: Clock,
        *,
        shards: int = 1,
        owner: Owner | None = None,
        dense: Collection[str] = (),
        staleness_window: int = 4_096,
        prepare: Callable[[Block], Block] = lambda block: block,
        awaits_news: bool = False,
    ) -> None:
        """An empty replica.

        model: what blocks must be of, as ShardSpec.model. tables: makes the store of each table.
        owner: fids uint64[n] -> the number of the shard that owns each, integers[n]; needed with
        several shards. dense: the variables that the model reads; the replica is not ready without
        them. prepare: makes of each block what is served of it, before anything of it can be read; what it raises,
        apply() and load() raise, and what is served stays as it is (see serving.replica.served_blocks). awaits_news: whether it is
        ready only once note_news() lets it.
        """
        self.model = model
        self._clock = clock
        self._needed = frozenset(dense)
        self._prepare = prepare
        self._window = StalenessWindow(staleness_window)
        self._applying = threading.Lock()
        self._applied = 0
        self._ignored = 0
        self._bases = 0
        self._ready = threading.Event()
        self._when_ready: list[Callable[[], None]] = []
        self._when_changed: Callable[[ShardSet], None] | None = None
        # Until then it is whole, and perhaps as old as the last checkpoint.
        self._awaits_news = awaits_news
        self._whole_s: float | None = None
        # Whether it gets nothing of what is learned, as the coordinator says.
        self.is_held = False
        self._published = _Published(
            ShardSet((None,) * shards, dict(tables), owner), {}, ModelVersion(model), ready=False
        )

    @property
    def shards(self) -> int:
        return len(self._published.shards)

    @property
    def ready(self) -> bool:
        """Whether every shard and every dense variable has arrived, and they are current. Never false again once true."""
        return self._published.ready

    def wait_ready(self, timeout_s: float) -> bool:
        """Wait for `ready`; False if the time ran out first."""
        return self._ready.wait(timeout_s)

    def when_ready(self, callback: Callable[[], None]) -> None:
        """Call back once, when the replica becomes ready; at once if it is ready now."""
        with self._applying:
            if not self._published.ready:
                self._when_ready.append(callback)
                return
        callback()

    def when_changed(self, callback: Callable[[ShardSet], None]) -> None:
        """Tell one listener of what is served: now, if the replica is ready, and after every change from then on.

        It is called in the order of the changes, between two blocks, and should return at once.
        """
        with self._applying:
            self._when_changed = callback
            if self._published.ready:
                callback(self._published.shards)

    def note_news(self, *, is_current: bool) -> None:
        """Whoever keeps it current says whether it has all that leaders have. Without that a whole one is ready after a
        while: old weights are better than none.
        """
        with self._applying:
            if self._whole_s is None or not self._awaits_news:
                return
            if not is_current and self._clock.monotonic_s() - self._whole_s < _NEWS_S:
                return
            self._awaits_news = False
            became_ready = self._publish(self._published.shards)
        for callback in became_ready:
            callback()

    @property
    def stores(self) -> Mapping[str, StoreFactory]:
        """What makes the stores of its tables."""
        return self._published.shards.stores

    def readers(self, table: str) -> list[RowReader]:
        """Where the rows of a table are now, shard by shard."""
        found = (shard.tables.readers[table] for shard in self._published.shards.present())
        return [one for one in found if isinstance(one, RowReader)]

    def version(self) -> ModelVersion:
        """The version of each shard that has one."""
        return self._published.version

    def cursor(self, shard: int) -> ShardVersion | None:
        """The last block applied of a shard; None before its first block."""
        published = self._published.shards.shards[shard]
        return None if published is None else published.version

    def staleness_s(self) -> float | None:
        """Seconds since the shard that is furthest behind was sealed; None until ready."""
        published = self._published
        return published.version.staleness_s(self._clock.now_us()) if published.ready else None

    def staleness_by_shard(self) -> dict[int, float]:
        """Seconds from reading an example to serving what it taught, of the newest block of each shard."""
        return self._window.by_shard()

    def stats(self) -> ReplicaStats:
        published = self._published
        return ReplicaStats(
            ready=published.ready,
            version=published.version,
            staleness_s=self.staleness_s(),
            staleness=self._window.summary(),
            rows=sum(shard.tables.rows() for shard in published.shards.present()),
            blocks_applied=self._applied,
            blocks_ignored=self._ignored,
            bases_applied=self._bases,
        )

    def apply(self, block: Block) -> bool:
        """Apply a block. Returns False, and changes nothing, if it was applied before.

        Raises ForeignBlockError for a block of another model or shard, or an ordinary block of
        another generation; BlockGapError if blocks between are missing; ShapeError for arrays that
        do not fit. After the first two, a base of the shard is needed. If the store fails midway
        (full), the cursor stays, and the block may be applied again.
        """
        with self._applying:
            shards = self._published.shards
            if not shards.awaits(block, self.model):
                self._ignored += 1
                return False
            became_ready = self._publish(shards.apply(self._prepare(block)))
            self._applied += 1
            self._bases += block.base
            if block.ingest_us is not None and not block.base:
                staleness_s = (self._clock.now_us() - block.ingest_us) / 1e6
                self._window.record(staleness_s, block.shard)
        for callback in became_ready:
            callback()
        return True

    @property
    def blocks_applied(self) -> int:
        return self._applied

    def reshard(
        self,
        bases: Iterable[Block],
        owner: Owner | None = None,
        *,
        tables: Mapping[str, StoreFactory] | None = None,
    ) -> None:
        """Load another set of shards from its bases, then serve it. See load() and switch()."""
        self.switch(self.load(bases, owner, tables=tables))

    def load(
        self,
        bases: Iterable[Block],
        owner: Owner | None = None,
        *,
        tables: Mapping[str, StoreFactory] | None = None,
    ) -> ShardSet:
        """Load another set of shards beside the one that is served; switch() then serves it.

        bases: one for each shard, by number, taken one at a time. owner: as in __init__. tables:
        makes their stores; None: as those of the set that is served. Blocks may be applied
        meanwhile. Raises ForeignBlockError, ShapeError; then what is served stays as it is.
        """
        stores = self._published.shards.stores if tables is None else dict(tables)
        loaded = load_shards(self.model, map(self._prepare, bases), stores, owner)
        trim_heap()  # of what reading the bases took
        return loaded

    def switch(self, shards: ShardSet) -> None:
        """Serve a loaded set in place of the present one, in one step."""
        with self._applying:
            self._awaits_news = False
            became_ready = self._publish(shards)
            self._bases += len(shards)
        for callback in became_ready:
            callback()

    def read(self, fids: Mapping[str, U64]) -> ModelWeights:
        """Rows by table for fids uint64[n], and all dense variables. Raises NotReadyError, UnknownTableError."""
        published = self._published
        if not published.ready:
            raise NotReadyError(
                f"the replica of {self.model!r} is still waiting for its first blocks; try again soon"
            )
        rows: dict[str, F32] = {}
        unknown: dict[str, int] = {}
        for table, wanted in fids.items():
            rows[table], unknown[table] = published.shards.read(table, wanted)
        return ModelWeights(rows, published.dense, unknown, published.version)

    def _publish(self, shards: ShardSet) -> list[Callable[[], None]]:
        """Replace what readers see, in one step. Returns the callbacks due if that made it ready."""
        before = self._published
        present = shards.present()
        held = {key: weights for shard in present for key, weights in shard.dense.items()}
        dense = join_on_read(held, before.dense)
        is_whole = len(present) == len(shards) and self._needed <= dense.keys()
        if is_whole and self._whole_s is None:
            self._whole_s = self._clock.monotonic_s()
        after = _Published(
            shards=shards,
            dense=dense,
            version=replace(before.version, shards=tuple(shard.version for shard in present)),
            ready=before.ready or (is_whole and not self._awaits_news),
        )
        self._published = after
        if after.ready and self._when_changed is not None:
            self._when_changed(shards)
        due: list[Callable[[], None]] = []
        if after.ready and not before.ready:
            self._ready.set()
            due, self._when_ready = self._when_ready, due
        return due
