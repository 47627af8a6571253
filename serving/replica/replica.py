"""The replica, which holds a model's weights for inference while incremental updates are applied.

Writers hold `_apply_lock`. Readers take no lock: they read `_published` once, and the row stores allow reads during
writes. A replica is *complete* once it has all shards and dense variables. It becomes *ready* then, or with
`awaits_catch_up`, once it has also caught up with training.

Every change of the served shards goes through _publish(). It returns the callbacks that wait for readiness, and the
caller runs them after it has released the lock. *Layers* are the dense variables. If only some updates have them,
`_layers` holds them back until all shards have sent the same version. Only serve_checkpoint_layers() overrides that.
"""

from __future__ import annotations

import threading
from collections import deque
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.block.log import payload_bytes
from trilith.ps.dense.slices import join_weights_lazily
from trilith.serving.errors import NotReadyError
from trilith.serving.replica.freshness import (
    ModelVersion,
    ShardVersion,
    StalenessSummary,
    StalenessWindow,
)
from trilith.serving.replica.layer_versions import LayerVersions
from trilith.serving.replica.row_store import RowReader
from trilith.serving.replica.shard_set import ShardSet, load_shard, make_shard_router
from trilith.serving.replica.weights import ModelWeights

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

    from trilith.base.arrays import F32, U64, Bool
    from trilith.base.clock import Clock
    from trilith.model.features import FeatureSpec
    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.deletions import Deletions
    from trilith.serving.replica.deleted_rows import DeletedRows
    from trilith.serving.replica.row_store import StoreFactory
    from trilith.serving.replica.shard_set import Owner

# How long a loaded replica waits to catch up with training before it serves anyway.
# A lost leader or its successor is normally back within this time.
_CATCH_UP_TIMEOUT_S = 15.0


@dataclass(frozen=True, slots=True)
class ReplicaStats:
    """The counters, size and freshness of a replica.

    staleness_s: The current staleness, or None until ready. staleness: Its values just before recent updates.
    rows: Until the replica is ready, this includes the rows read so far, to show progress.
    """

    ready: bool
    version: ModelVersion
    staleness_s: float | None
    staleness: StalenessSummary
    rows: int
    blocks_applied: int


@dataclass(frozen=True, slots=True)
class SyncTotals:
    """The number of incremental updates that a replica has applied, and their total rows and bytes."""

    updates: int = 0
    rows: int = 0
    size_bytes: int = 0

    def with_block(self, block: Block) -> SyncTotals:
        rows = sum(len(table.fids) for table in block.tables.values())
        return SyncTotals(
            self.updates + 1, self.rows + rows, self.size_bytes + payload_bytes(block)
        )


@dataclass(frozen=True, slots=True)
class SyncState:
    """A replica's model version, its updates so far, and the staleness just before each shard's latest update."""

    version: ModelVersion
    totals: SyncTotals
    staleness_s: dict[int, float]


@dataclass(frozen=True, slots=True)
class _PublishedState:
    """The weights and version that readers see. The object is replaced atomically after each update."""

    shards: ShardSet
    dense: Mapping[str, F32]
    version: ModelVersion
    ready: bool


class Replica:
    """A serving copy of a model's tables and dense variables, without optimizer state.

    During an incremental update, rows become visible gradually, and dense variables and the version change at
    the end. A full snapshot is loaded alongside the served shard and replaces it atomically. apply() calls
    are serialized, and any number of threads may call read().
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
        prepare: Callable[[Block], Block] = lambda block: block,
        awaits_catch_up: bool = False,
        paces_layers: bool = False,
    ) -> None:
        """Create an empty replica.

        model: The model name that updates must carry. tables: The store factory of each table.
        owner: Maps feature IDs (uint64[n]) to shard numbers. Required with several shards.
        dense: The variables needed to be ready. awaits_catch_up: If True, also wait for record_catch_up().
        prepare: Transforms each update before it is applied (serving.replica.served_blocks). Its exceptions
            propagate from apply() and load() and leave the served model unchanged.
        paces_layers: Whether only some updates have the dense variables, which then change on all shards at once.
        """
        self.model = model
        self._clock = clock
        self._needed = frozenset(dense)
        self._prepare = prepare
        self._layers = LayerVersions() if paces_layers else None
        self.deleted: DeletedRows | None = None

        self._window = StalenessWindow(capacity=4_096)
        self._apply_lock = threading.Lock()
        self.blocks_applied = 0
        self._loading_rows = 0  # of the snapshot that is being read, to show progress
        self.synced = SyncTotals()

        self._ready = threading.Event()
        self._ready_callbacks: list[Callable[[], None]] = []
        self._on_change: Callable[[ShardSet], None] | None = None
        # Until it has caught up, a complete replica may be as old as the last checkpoint.
        self._awaits_catch_up = awaits_catch_up
        self._complete_since_s: float | None = None

        # Whether the coordinator is holding back model updates, and the checkpoint that was loaded for that.
        self.is_held = False
        self.held_at: Cursor | None = None
        self._published = _PublishedState(
            ShardSet((None,) * shards, dict(tables), owner), {}, ModelVersion(model), ready=False
        )

    @property
    def shard_count(self) -> int:
        return len(self._published.shards)

    @property
    def ready(self) -> bool:
        """Whether all shards and dense variables are loaded and current. Once True, it stays True."""
        return self._published.ready

    def wait_ready(self, timeout_s: float) -> bool:
        """Wait until the replica is ready. Return False on timeout."""
        return self._ready.wait(timeout_s)

    def when_ready(self, callback: Callable[[], None]) -> None:
        """Call `callback` once when the replica becomes ready, or immediately if it already is."""
        with self._apply_lock:
            if not self._published.ready:
                self._ready_callbacks.append(callback)
                return
        callback()

    def set_change_listener(self, callback: Callable[[ShardSet], None]) -> None:
        """Set the single listener that gets the served shards now (if ready) and after every change.

        The listener is called in order, between model updates, and must return quickly.
        """
        with self._apply_lock:
            self._on_change = callback
            if self._published.ready:
                callback(self._published.shards)

    def record_catch_up(self, *, is_current: bool) -> None:
        """Record whether the replica has caught up with training, which makes it ready.

        A complete replica also becomes ready after a timeout, because old weights are better than none.
        """
        with self._apply_lock:
            if self._complete_since_s is None or not self._awaits_catch_up:
                return
            if not is_current:
                waited_s = self._clock.monotonic_s() - self._complete_since_s
                if waited_s < _CATCH_UP_TIMEOUT_S:
                    return

            self._awaits_catch_up = False
            ready_callbacks = self._publish(self._published.shards)
        for callback in ready_callbacks:
            callback()

    @property
    def store_factories(self) -> Mapping[str, StoreFactory]:
        """The factory that creates the row storage of each embedding table, by table name."""
        return self._published.shards.stores

    def row_readers(self, table: str) -> list[RowReader]:
        """Return the current row readers of a table, one per shard."""
        readers = (tables.readers[table] for tables in self._published.shards.tables())
        return [reader for reader in readers if isinstance(reader, RowReader)]

    def version(self) -> ModelVersion:
        """Return the served model version, which consists of the version of each loaded shard."""
        return self._published.version

    def cursor(self, shard: int) -> ShardVersion | None:
        """Return the version of a shard's last applied update, or None if the shard is not loaded yet."""
        published = self._published.shards.shards[shard]
        return None if published is None else published.version

    def has_reached(self, epochs: Sequence[int]) -> bool:
        """Return whether the served rows and layers of each shard are at least as new as its model version in `epochs`."""
        with self._apply_lock:
            served = {shard.shard: shard.epoch for shard in self.version().shards}
            if self._layers is not None:
                served = dict(self._layers.epochs)  # the layers are never newer than the rows
            is_reached = all(served.get(shard, 0) >= epoch for shard, epoch in enumerate(epochs))
            return is_reached and self.ready and self.has_shard_count(len(epochs))

    def staleness_s(self) -> float | None:
        """Return the staleness in seconds of the least recently updated shard, or None until ready."""
        published = self._published
        return published.version.staleness_s(self._clock.now_us()) if published.ready else None

    def layers_age_s(self) -> float | None:
        """Return the age in seconds of the dense weights, or None until ready."""
        if not self.ready or self._layers is None or self._layers.sealed_us is None:
            return self.staleness_s()
        return max(0, self._clock.now_us() - self._layers.sealed_us) / 1e6

    @property
    def layer_requests(self) -> int:
        """A count that increases whenever the replica needs the layers before their next regular sync."""
        return 0 if self._layers is None else self._layers.requests

    @property
    def is_holding_back_layers(self) -> bool:
        """Whether the replica has received layers that it does not serve, because they match no others."""
        with self._apply_lock:
            return self._layers is not None and self._layers.is_holding_back

    def serve_checkpoint_layers(self) -> None:
        """Serve each shard's newest layers, whatever their versions. All shards must be at one checkpoint.

        Earlier releases stored checkpoints whose shards have different versions, and no later one may follow.
        """
        with self._apply_lock:
            if self._layers is None or not self._layers.is_holding_back:
                return
            ready_callbacks = self._publish(self._layers.serve_received(self._published.shards))
        for callback in ready_callbacks:
            callback()

    def staleness_by_shard(self) -> dict[int, float]:
        """Return each shard's staleness in seconds. The result is empty until the replica is ready."""
        published = self._published
        now_us = self._clock.now_us()
        shards = published.version.shards if published.ready else ()
        return {shard.shard: shard.staleness_s(now_us) for shard in shards}

    def sync_state(self) -> SyncState:
        return SyncState(self.version(), self.synced, self._window.latest_by_shard())

    def stats(self) -> ReplicaStats:
        published = self._published
        loading = 0 if published.ready else self._loading_rows
        return ReplicaStats(
            ready=published.ready,
            version=published.version,
            staleness_s=self.staleness_s(),
            staleness=self._window.summary(),
            rows=loading + sum(tables.row_count() for tables in published.shards.tables()),
            blocks_applied=self.blocks_applied,
        )

    def apply(self, block: Block) -> bool:
        """Apply an incremental update or a base snapshot. Return False if it was already applied.

        Raises ForeignBlockError if the update is from another model, shard or shard leader, and BlockGapError
        if earlier updates are missing. After either error, load a new base snapshot. Raises ShapeError for
        mismatched arrays. If a table fills up midway, the version does not advance, and the update can be
        applied again.
        """
        return self._apply_block(block, lambda shards: shards.apply(self._without_deleted(block)))

    def _without_deleted(self, block: Block) -> Block:
        """Return the block without deleted rows, and transformed by `prepare`."""
        return self._prepare(block if self.deleted is None else self.deleted.filter_block(block))

    def forget(self, features: FeatureSpec, deletions: Deletions) -> None:
        """Remove the rows of deleted IDs from the served weights and from all later ones."""
        if not deletions.ids:
            return
        from trilith.serving.replica.deleted_rows import DeletedRows

        with self._apply_lock:
            self.deleted = self.deleted or DeletedRows()
            self.deleted.add(features, deletions)
            self.deleted.remove_from(self._published.shards)
            if self.ready and self._on_change is not None:
                self._on_change(self._published.shards)

    def _apply_block(self, block: Block, update: Callable[[ShardSet], ShardSet]) -> bool:
        """Publish update(served shards), which must apply `block`. Return False if the block is a repeat."""
        with self._apply_lock:
            shards = self._published.shards
            if not shards.should_apply(block, self.model):
                return False

            replaced = self.cursor(block.shard) if self.ready else None
            if self._layers is None:
                shards = update(shards)
            else:
                self._layers.check(block)
                shards = self._layers.receive(block, update(shards))
            ready_callbacks = self._publish(shards)

            self.blocks_applied += 1
            if not block.base:
                self.synced = self.synced.with_block(block)
            if block.has_new_examples and not block.base and replaced is not None:
                self._window.record(replaced.staleness_s(self._clock.now_us()), block.shard)

        for callback in ready_callbacks:
            callback()
        return True

    def apply_base(self, shard: int, pieces: Iterable[Block]) -> bool:
        """Load a shard's base snapshot from its pieces, and then serve it. Returns and raises like apply()."""
        loaded, header = load_shard(
            self.model, shard, self._prepare_pieces(pieces), self.store_factories
        )
        return self._apply_block(header, lambda shards: shards.with_shard(loaded))

    def reshard(self, bases: Sequence[Iterable[Block]]) -> None:
        """Load the shards of one checkpoint, and serve them as they are. See load() and switch()."""
        for shards in self.load(bases, self.store_factories):
            self.switch(shards)
        self.serve_checkpoint_layers()

    def verify_snapshots(
        self, bases: Callable[[], Sequence[Iterable[Block]]]
    ) -> Sequence[Iterable[Block]]:
        """Return bases() for load(), after reading them once if the replica is serving. Raises their errors.

        A switch frees each old shard early, so a shard that cannot be read would leave a mix of two versions.
        The first shard needs no check, because nothing changes until it has loaded.

        bases: Returns new iterators over the pieces of each shard's snapshot on every call.
        """
        for pieces in bases()[1:] if self.ready else ():
            # This reads the pieces and discards them.
            deque(pieces, maxlen=0)
        return bases()

    def describe_fault(self, fault: str | None) -> str | None:
        """Return a replication error, with a warning if it has interrupted a switch between two versions."""
        if fault is None or not self._published.shards.interim:
            return fault
        return f"serving a mix of two model versions until the remaining shards load: {fault}"

    def load(
        self, bases: Sequence[Iterable[Block]], stores: Mapping[str, StoreFactory]
    ) -> Iterator[ShardSet]:
        """Load a new set of shards, and yield it after each shard. Pass each result to switch().

        bases: The pieces of each shard's base snapshot. Raises ForeignBlockError or ShapeError.
        """
        shards = ShardSet((None,) * len(bases), stores, make_shard_router(len(bases)))
        for number, pieces in enumerate(bases):
            loaded, _ = load_shard(self.model, number, self._prepare_pieces(pieces), stores)
            shards = shards.with_shard(loaded)
            yield shards

    def _prepare_pieces(self, pieces: Iterable[Block]) -> Iterator[Block]:
        try:
            for piece in pieces:
                self._loading_rows += sum(len(rows.fids) for rows in piece.tables.values())
                yield self._prepare(piece)
        finally:
            self._loading_rows = 0

    def has_shard_count(self, shards: int) -> bool:
        """Return whether the replica can apply the updates of this many shards without loading a new set."""
        return shards == self.shard_count and not self._published.shards.interim

    def switch(self, shards: ShardSet) -> None:
        """Atomically replace the served shards with a loaded set.

        A partly loaded set replaces only rows, which frees old shards early. Stop applying updates first.
        If the new shards' layers are of different versions, the previous layers stay in service.
        """
        with self._apply_lock:
            # A shard is None until it has loaded. A partial set can be served only if a complete old set supplies the
            # remaining rows.
            if all(shards.shards):
                self._awaits_catch_up = False
                if self._layers is not None:
                    shards = self._layers.reset(shards)
            elif all(self._published.shards.shards):
                shards = self._published.shards.with_reloaded_shards(shards)
            else:
                return
            ready_callbacks = self._publish(shards)
        for callback in ready_callbacks:
            callback()

    def read(self, fids: Mapping[str, U64], *, with_found: bool = False) -> ModelWeights:
        """Return the rows of the given IDs and all dense weights. Raises NotReadyError or UnknownTableError."""
        published = self._published
        if not published.ready:
            raise NotReadyError(
                f"the replica of {self.model!r} has not loaded the model yet; try again shortly"
            )
        rows: dict[str, F32] = {}
        unknown: dict[str, int] = {}
        found: dict[str, Bool] = {}
        for table, wanted in fids.items():
            if with_found:
                found[table] = np.empty(len(wanted), np.bool_)
            rows[table], unknown[table] = published.shards.read(table, wanted, found.get(table))
        return ModelWeights(rows, published.dense, unknown, published.version, found)

    def _publish(self, shards: ShardSet) -> list[Callable[[], None]]:
        """Atomically publish a shard set, and return the callbacks to run if the replica became ready."""
        if self.deleted is not None:
            self.deleted.remove_from(shards)

        before = self._published
        present = shards.loaded_shards()
        # A large variable is stored as slices on several shards, which are joined when it is first read.
        slices = {key: weights for shard in present for key, weights in shard.dense.items()}
        dense = join_weights_lazily(slices, before.dense)
        has_layers = self._layers is None or self._layers.sealed_us is not None
        is_complete = len(present) == len(shards) and has_layers and self._needed <= dense.keys()
        if is_complete and self._complete_since_s is None:
            self._complete_since_s = self._clock.monotonic_s()

        after = _PublishedState(
            shards=shards,
            dense=dense,
            version=replace(before.version, shards=tuple(shard.version for shard in present)),
            ready=before.ready or (is_complete and not self._awaits_catch_up),
        )
        self._published = after

        if after.ready and self._on_change is not None:
            self._on_change(shards)
        became_ready = after.ready and not before.ready
        if not became_ready:
            return []
        self._ready.set()
        ready_callbacks = self._ready_callbacks
        self._ready_callbacks = []
        return ready_callbacks
