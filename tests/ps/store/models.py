"""A model of several shards that learns, seals its epochs into files, and commits them."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from tests.ps.store.blocks_by_hand import state_after
from trilith.ps.admission import AdmitAfter
from trilith.ps.block.block import Cursor
from trilith.ps.block.header import block_header
from trilith.ps.client import RoutingClient
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.messages import Push, RowGradients
from trilith.ps.optimizers import AdaGrad, Adam, FtrlProximal
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.buckets import specs_by_shard
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.store.description import ModelDescription
from trilith.ps.store.formats.block_file import write_block
from trilith.ps.store.manifest import Manifest, ShardChain
from trilith.ps.store.writer import WrittenEpoch
from trilith.ps.stream import Span
from trilith.ps.table import SlotPolicy, TableSpec

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from tests.ps.store.blocks_by_hand import Held
    from trilith.ps.block.block import Block
    from trilith.ps.store.location import Location
    from trilith.ps.store.writer import StoreWriter

FIDS = 300
TABLES = (
    TableSpec(
        "factors",
        9,
        AdaGrad(),
        Initializer("normal", 0.1, 1),
        slots=(SlotPolicy(0, ttl_s=6), SlotPolicy(1, admission=AdmitAfter(3))),
        remembered_fids=1 << 14,
        admission_window_s=1000,
        capacity_rows=2_000,
    ),
    TableSpec("linear", 1, FtrlProximal(l1=0.1), capacity_rows=2_000),
    TableSpec("unused", 2, AdaGrad(), capacity_rows=2_000),
)
DENSE = tuple(DenseSpec(f"layer.{i}", (3, 2), Adam(), init_scale=0.3) for i in range(6))


def specs(shards: int, model: str = "m") -> list[ShardSpec]:
    """What each of so many shards holds."""
    return [*specs_by_shard(ShardSpec(model, TABLES, DENSE, seed=5), shards)]


def all_fids(table: str) -> np.ndarray:
    fids = np.arange(FIDS, dtype=np.uint64)
    return np.concatenate([fids, fids | np.uint64(1 << 48)]) if table == "factors" else fids


def push(shards: Sequence[Shard], step: int) -> None:
    """One batch, made from the step's number alone."""
    rng = np.random.default_rng(step)
    rows = {}
    for table in TABLES[:2]:
        fids = rng.choice(all_fids(table.name), int(rng.integers(1, 120)), replace=False)
        rows[table.name] = RowGradients(
            fids,
            rng.standard_normal((len(fids), table.width), dtype=np.float32),
            rng.integers(1, 3, len(fids)).astype(np.uint32),
        )
    dense = {spec.name: rng.standard_normal((3, 2), dtype=np.float32) for spec in DENSE[:5]}
    RoutingClient(list(shards)).push(
        Push((Span("p", step, step + 1),), event_ts_us=step * 1_000_000, rows=rows, dense=dense)
    )


def pull_all(shards: Sequence[Shard]) -> dict[str, bytes]:
    """What the model reads as, whoever holds it."""
    client = RoutingClient(list(shards))
    rows = client.pull({table.name: all_fids(table.name) for table in TABLES})
    dense = client.pull_dense()
    return {name: array.tobytes() for name, array in sorted({**rows, **dense}.items())}


def rows_of(shards: Iterable[Shard]) -> Held:
    """Every row of every shard; no fid may be in two."""
    merged: Held = {table.name: {} for table in TABLES}
    for shard in shards:
        exported = shard.export(0).tables
        for name, rows in state_after([exported], [table.name for table in TABLES]).items():
            assert not merged[name].keys() & rows.keys()
            merged[name].update(rows)
    return merged


def dense_of(shards: Iterable[Shard]) -> dict[str, tuple[bytes, bytes]]:
    return {
        name: (value.weights.tobytes(), value.state.tobytes())
        for shard in shards
        for name, value in shard.export(0).dense.items()
    }


def commit(
    writer: StoreWriter,
    location: Location,
    blocks: Sequence[Block],
    worker: bytes = b"",
    rows: Mapping[str, int] | None = None,
) -> Manifest:
    """Write one block of every shard, and make a checkpoint of them."""
    n_bytes = sum(write_block(location, block) for block in blocks)
    headers = {block.shard: block_header(block) for block in blocks}
    return writer.commit(WrittenEpoch(headers, n_bytes, blocks[0].epoch, worker, None, rows))


class Job:
    """Shards that learn, and their chains."""

    def __init__(self, location: Location, shards: int) -> None:
        self.location = location
        self.shards = [Shard(spec, generation=1) for spec in specs(shards)]
        self.chains = [ShardChain(number, None, ()) for number in range(shards)]
        self.step = 0

    def learn(self, steps: int) -> None:
        for _ in range(steps):
            push(self.shards, self.step)
            self.step += 1

    def seal(self) -> None:
        for number, shard in enumerate(self.shards):
            block = shard.seal(self.step)
            write_block(self.location, block)
            chain = self.chains[number]
            self.chains[number] = replace(
                chain, blocks=(*chain.blocks, block.cursor), positions=block.positions
            )

    def commit(self) -> Manifest:
        chain = self.chains[0]
        return Manifest(
            at=chain.cursor,
            model="m",
            description=ModelDescription(5, {}, {}),
            shards=tuple(self.chains),
            positions=self.shards[0].positions(),
            event_ts_us=0,
            created_us=0,
        )


def rebased(manifest: Manifest, chains: tuple[ShardChain, ...]) -> Manifest:
    """The same checkpoint with other chains."""
    return replace(manifest, at=Cursor(*chains[0].cursor), shards=chains)
