"""Measure the CPU time to read 10,000 changes, from a table and from one with ten times its rows.

    python -m benchmarks.changes [--quick] [--json FILE]

Each round trains 10,000 random rows of dimension 32 in both stores, commits a checkpoint, and times the reads. The goal
is a ratio of at most 1.5.

plain        The feature has no TTL, and each read uses a new reader.
expiring     The feature has a TTL and original strings, and about 1,000 rows expire in each round. One reader makes all reads.
export       The same store, read by ps-admin export --since FOLDER. The start of its process is not counted.
cold         The same store, but each read has only a version, and must scan the table for expired rows. It has no goal.
"""

from __future__ import annotations

import itertools
import time
from collections import defaultdict
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import numpy as np

import trilith
from benchmarks.harness import finish, median, notify, parse_options
from trilith.base.clock import SystemClock
from trilith.cluster.admin.offline import OfflineStore
from trilith.ps.block.header import block_header
from trilith.ps.features import FeatureDescription
from trilith.ps.messages import Push, RowGradients
from trilith.ps.optimizers import AdaGrad
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.state.names import encode_names, name_table_specs
from trilith.ps.store.description import describe_model
from trilith.ps.store.formats.block_file import write_block
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.merging.compaction import compact
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.lease import acquire_lease
from trilith.ps.store.records.lease_record import LeaseHolder
from trilith.ps.store.writer import StoreWriter, WrittenEpoch
from trilith.ps.stream import Span
from trilith.ps.table import SlotPolicy, TableSpec

if TYPE_CHECKING:
    from benchmarks.harness import Figures

_DIM = 32
_TABLE = "items"
_SLOT = 1
_START_S = 1_700_000_000
_LEASE_S = 3_600.0
_COMPACTION_BYTES = 256 << 20
# One row expires per second of event time, and a round advances the clock by this share of its changes.
_EXPIRING_SHARE = 0.1


class TrainedStore:
    """One shard, whose store starts with a base snapshot of `rows` rows."""

    def __init__(self, folder: Path, rows: int, *, expires: bool) -> None:
        self.folder = folder
        self._rng = np.random.default_rng(0)
        self._fids = np.arange(rows, dtype=np.uint64) | np.uint64(_SLOT << 48)
        self._now_s = _START_S + rows
        self._step = 0

        slots = (SlotPolicy(_SLOT, ttl_s=rows if expires else None),)
        names = name_table_specs({_SLOT: None}) if expires else []
        feature = FeatureDescription("item", "categorical", (), _TABLE, _SLOT)
        tables = (TableSpec(_TABLE, _DIM, AdaGrad(), slots=slots), *names)
        spec = ShardSpec("changes", tables, (), features=(feature,))

        clock = SystemClock()
        self._location = open_location(str(folder))
        holder = LeaseHolder.for_this_process("changes")
        self._lease = acquire_lease(self._location, holder, clock=clock, lease_s=_LEASE_S)
        self._shard = Shard(spec)
        self._shard.promote(self._lease.fencing_token)
        chains = [ShardChain(0, None, ())]
        self._writer = StoreWriter(
            self._location, self._lease, spec.model, describe_model([spec]), chains, clock=clock
        )
        self._fill(with_names=expires)

    def train(self, changes: int) -> None:
        """Train some random rows, and commit a checkpoint."""
        fids = self._rng.choice(self._fids, changes, replace=False)
        grads = self._rng.standard_normal((changes, _DIM), np.float32)
        rows = {_TABLE: RowGradients(fids, grads, np.ones(changes, np.uint32))}
        span = Span("stream", self._step, self._step + 1)
        self._step += 1
        self._now_s += int(changes * _EXPIRING_SHARE)
        self._shard.push(Push((span,), event_ts_us=self._now_s * 1_000_000, rows=rows))

        block = self._shard.seal(self._step)
        n_bytes = write_block(self._location, block)
        self._writer.commit(WrittenEpoch({0: block_header(block)}, n_bytes, block.epoch))

    def close(self) -> None:
        self._lease.release()

    def _fill(self, *, with_names: bool) -> None:
        fids = self._fids
        weights = self._rng.standard_normal((fids.size, _DIM), np.float32)
        seen_s = _START_S + self._rng.permutation(fids.size).astype(np.uint32)
        self._shard.table(_TABLE).upsert(fids, weights, np.ones_like(weights), seen_s)
        if with_names:
            texts = np.array([b"item-%d" % number for number in range(fids.size)], np.object_)
            for table, (named, rows) in encode_names(fids, texts).items():
                self._shard.table(table).upsert(named, rows, rows[:, :0], seen_s)

        self.train(1)
        [chain] = self._writer.chains
        compact(self._location, chain, memory_bytes=_COMPACTION_BYTES)
        self._writer.use_base_snapshots({0: chain.cursor})
        self.train(1)


class Consumer:
    """Reads a store's changes, with one reader or with a new one each time."""

    def __init__(self, store: TrainedStore, *, keeps_reader: bool) -> None:
        self._folder = store.folder
        self._reader = trilith.ChangeReader(self._folder) if keeps_reader else None
        self._version: str | None = None

    def read(self) -> tuple[float, int]:
        """Return the CPU seconds of a read, and the number of its updates."""
        began_s = time.process_time()
        changes = (self._reader or trilith.ChangeReader(self._folder)).read(self._version)
        updates = sum(batch.num_rows for batch in changes if not batch["removed"][0].as_py())
        self._version = changes.version
        return time.process_time() - began_s, updates


class Exporter:
    """Exports a store's changes, each time since the previous export."""

    def __init__(self, store: TrainedStore) -> None:
        self._store = store.folder
        self._folders = (f"{store.folder}-export-{number}" for number in itertools.count())
        self._previous: str | None = None

    def read(self) -> tuple[float, int]:
        """Return the CPU seconds of an export, and the number of its updates."""
        folder = next(self._folders)
        began_s = time.process_time()
        report = OfflineStore.open(str(self._store)).export_changes(
            self._previous, None, folder, features=None, all_names=False, on_progress=lambda _: None
        )
        self._previous = folder
        return time.process_time() - began_s, report.updated


def measure(folder: Path, *, rows: int, changes: int, rounds: int) -> Figures:
    """Time the reads from stores of `rows` rows and of ten times as many, in alternating rounds."""
    sizes = {"small": rows, "large": 10 * rows}
    times_s: dict[tuple[str, str], list[float]] = defaultdict(list)
    with ExitStack() as stack:
        stores = []
        consumers: dict[tuple[str, str], Consumer | Exporter] = {}
        for size, count in sizes.items():
            notify(f"writing two stores of {count:,} rows")
            plain = TrainedStore(folder / f"plain-{size}", count, expires=False)
            stores.append(stack.enter_context(closing(plain)))
            expiring = TrainedStore(folder / f"expiring-{size}", count, expires=True)
            stores.append(stack.enter_context(closing(expiring)))
            consumers["plain", size] = Consumer(plain, keeps_reader=False)
            consumers["expiring", size] = Consumer(expiring, keeps_reader=True)
            consumers["export", size] = Exporter(expiring)
            consumers["cold", size] = Consumer(expiring, keeps_reader=False)
        for consumer in consumers.values():
            consumer.read()

        for _ in range(rounds):
            for store in stores:
                store.train(changes)
            for key, consumer in consumers.items():
                took_s, updates = consumer.read()
                if updates != changes:
                    raise RuntimeError(f"{key} has read {updates:,} updates, not {changes:,}")
                times_s[key].append(took_s)

    figures: Figures = {}
    for case in ("plain", "expiring", "export", "cold"):
        small_s, large_s = (median(times_s[case, size]) for size in sizes)
        figures[f"{case}_small_ms"] = 1_000 * small_s
        figures[f"{case}_large_ms"] = 1_000 * large_s
        figures[f"{case}_ratio"] = large_s / small_s
    return figures


def main() -> None:
    options = parse_options(__doc__)
    rows, rounds = (20_000, 3) if options.quick else (100_000, 15)
    with TemporaryDirectory(prefix="trilith-changes-") as folder:
        finish(options, measure(Path(folder), rows=rows, changes=10_000, rounds=rounds))


if __name__ == "__main__":
    main()
