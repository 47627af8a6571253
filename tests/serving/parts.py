"""A model in parts: the servers that hold its rows, and the replicas that read from them."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Self

import numpy as np

from tests.processes import Forked
from tests.serving.world import DEADLINE_S, NOW_US, SEED, SPEC, TABLE, TABLE_SPEC, fids_of
from tests.serving.world import MODEL as NAME
from trilith.base.clock import ManualClock
from trilith.base.rpc.tokens import ClientToken
from trilith.model.models.registry import build_model
from trilith.ps.block.block import Block, DenseDelta, TableDelta
from trilith.ps.store.formats.rows import bucket_ranges, rows_in_buckets
from trilith.serving.config import ServingConfig
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.row_store import ServingTable, TableStores
from trilith.serving.replica.served_blocks import make_block_preprocessor
from trilith.serving.replica.shard_set import make_shard_router
from trilith.serving.sharded.other_parts import OtherParts
from trilith.serving.sharded.part import NO_BUCKETS, Part
from trilith.serving.sharded.part_client import PartClient
from trilith.serving.sharded.rows_service import RowsServer
from trilith.serving.sharded.version_rules import SpreadingVersions

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.model.model import Model
    from trilith.ps.store.formats.rows import BucketRange

SHARDS = 2
FM = partial(build_model, "fm", SPEC.layout, {"dim": 4})


class PartedModel:
    """What replicas of one model are made of, and the blocks of its shards."""

    def __init__(self, make_model: Callable[[], Model], *, rows: int = 50) -> None:
        self.make_model = make_model
        self.shapes = make_model().dense_shapes()
        self.table = replace(TABLE_SPEC, width=make_model().row_width)
        self.fids = fids_of(rows)

    def replica(self, buckets: BucketRange | None = None) -> Replica:
        """An empty one. buckets: whose rows it holds; None: all."""
        return Replica(
            NAME,
            {TABLE: TableStores(ServingTable(self.table, SEED))},
            ManualClock(NOW_US + 1_000_000),
            shards=SHARDS,
            owner=make_shard_router(SHARDS),
            dense=self.shapes,
            prepare=make_block_preprocessor([], buckets=buckets),
        )

    def predictor(self, of: Replica | OtherParts) -> Predictor:
        held = of.held if isinstance(of, OtherParts) else of
        return Predictor(SPEC, self.make_model, held, ManualClock(NOW_US + 1_000_000), weights=of)

    def uniform_blocks(self, epoch: int) -> list[Block]:
        """As blocks(), and every weight is the number of the epoch."""
        return self.blocks(epoch, even=True)

    def blocks(self, epoch: int, *, base: bool = False, even: bool = False) -> list[Block]:
        """One of each shard, which has all rows in full."""
        rng = np.random.default_rng(epoch)
        n, width = len(self.fids), self.table.width
        weights = np.full((n, width), epoch) if even else rng.normal(size=(n, width))
        rows = TableDelta(
            self.fids,
            np.zeros(n, np.uint32),
            weights.astype(np.float32),
            np.zeros((n, 0), np.float32),
            np.zeros(0, np.uint64),
        )
        dense = {
            name: DenseDelta(
                rng.normal(0, 0.25, wanted.shape).astype(np.float32), np.zeros(0, np.float32)
            )
            for name, wanted in self.shapes.items()
        }
        return [
            Block(
                model=NAME,
                shard=shard,
                generation=1,
                epoch=epoch,
                base=base,
                event_ts_us=NOW_US + epoch,
                sealed_us=NOW_US + epoch * 1_000,
                has_new_examples=False,
                positions={},
                tables={TABLE: rows_in_buckets(rows, *buckets)},
                dense=dense if shard == 0 else {},
                filters={},
            )
            for shard, buckets in enumerate(bucket_ranges(SHARDS))
        ]


def apply(replica: Replica, blocks: Sequence[Block]) -> Replica:
    for block in blocks:
        replica.apply(block)
    return replica


class PartServers:
    """A server for each part of a model, in this process."""

    def __init__(self, model: PartedModel, parts: int, config: ServingConfig | None = None) -> None:
        self.parts = [Part(number, parts) for number in range(1, parts + 1)]
        self.replicas = [model.replica(part.buckets) for part in self.parts]
        self._model = model
        self.servers = [
            RowsServer(replica, part, config or ServingConfig())
            for replica, part in zip(self.replicas, self.parts, strict=True)
        ]
        self._ends = ExitStack()

    def __enter__(self) -> Self:
        for server in self.servers:
            self._ends.enter_context(server)
        return self

    def __exit__(self, *_: object) -> None:
        self._ends.close()

    def apply(self, blocks: Sequence[Block]) -> None:
        for replica in self.replicas:
            apply(replica, blocks)

    def make_front_replica(
        self,
        blocks: Sequence[Block],
        own: Part | None = None,
        more: Mapping[int, Sequence[str]] | None = None,
    ) -> OtherParts:
        """A replica after these blocks that holds `own`, or no rows, and reads the others here. more: copies elsewhere, by the
        number of their part.
        """
        held = apply(self._model.replica(NO_BUCKETS if own is None else own.buckets), blocks)
        rule = SpreadingVersions(NAME, ManualClock())
        clients = [
            None
            if part == own
            else PartClient(
                part,
                [server.target, *(more or {}).get(part.number, ())],
                rule,
                token=ClientToken(None),
                timeout_s=DEADLINE_S,
            )
            for part, server in zip(self.parts, self.servers, strict=True)
        ]
        front = OtherParts(held, clients, rule)
        self._ends.callback(front.close)
        return front


class PartChild:
    """A server of part 2/2 of the FM in its own process, with epoch 1."""

    def __init__(self) -> None:
        self._process = Forked(main)
        self.target = self._process.stdout.readline().strip()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def kill(self) -> None:
        """With -9."""
        self._process.kill()


def main() -> None:
    """Serve until standard input ends."""
    model, part = PartedModel(FM), Part(2, 2)
    with RowsServer(
        apply(model.replica(part.buckets), model.blocks(1)), part, ServingConfig()
    ) as server:
        print(server.target, flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    main()
