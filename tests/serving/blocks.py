"""Small blocks and a row store for the tests of replica and follower."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.block.block import Block, DenseDelta, TableDelta

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, U32, U64

MODEL = "ctr"
TABLE = "rows"


class DictStore:
    """A RowStore over a dict; missing fids read as `missing`."""

    def __init__(self, width: int = 2, missing: float = 0.0) -> None:
        self.width = width
        self.missing = missing
        self.rows: dict[int, F32] = {}
        self.now_s = 0

    def __len__(self) -> int:
        return len(self.rows)

    def reserve_rows(self, rows: int) -> None:
        pass

    def upsert(self, fids: U64, weights: F32, last_seen_s: U32) -> None:
        assert len(last_seen_s) == len(fids)
        for fid, row in zip(fids.tolist(), weights, strict=True):
            self.rows[fid] = row.copy()

    def set_clock(self, now_s: int) -> None:
        self.now_s = now_s

    def remove(self, fids: U64) -> None:
        for fid in fids.tolist():
            self.rows.pop(fid, None)

    def read(self, fids: U64, out: F32 | None = None, found=None) -> tuple[F32, int]:
        assert found is None
        if out is None:
            out = np.empty((len(fids), self.width), dtype=np.float32)
        out[:] = self.missing
        absent = 0
        for i, fid in enumerate(fids.tolist()):
            row = self.rows.get(fid)
            if row is None:
                absent += 1
            else:
                out[i] = row
        return out, absent


def fids(*values: int) -> U64:
    return np.array(values, dtype=np.uint64)


def delta(
    rows: Mapping[int, float] | None = None, removed: Sequence[int] = (), width: int = 2
) -> TableDelta:
    """A delta of rows, each of equal floats, by fid."""
    rows = rows or {}
    weights = np.repeat(np.array(list(rows.values()), dtype=np.float32)[:, None], width, axis=1)
    return TableDelta(
        fids=fids(*rows),
        last_seen_s=np.zeros(len(rows), dtype=np.uint32),
        weights=np.ascontiguousarray(weights),
        state=np.zeros((len(rows), 0), dtype=np.float32),
        removed=fids(*removed),
    )


def block(
    epoch: int,
    rows: Mapping[int, float] | None = None,
    removed: Sequence[int] = (),
    *,
    shard: int = 0,
    generation: int = 0,
    base: bool = False,
    model: str = MODEL,
    dense: Mapping[str, float] | None = None,
    tables: Mapping[str, TableDelta] | None = None,
    sealed_us: int = 0,
    has_new_examples: bool = False,
) -> Block:
    """A block of one table, with rows of equal floats."""
    return Block(
        model=model,
        shard=shard,
        generation=generation,
        epoch=epoch,
        base=base,
        event_ts_us=epoch * 1_000_000,
        sealed_us=sealed_us,
        has_new_examples=has_new_examples,
        positions={"clicks": epoch},
        tables={TABLE: delta(rows, removed)} if tables is None else tables,
        dense={
            name: DenseDelta(np.full(3, value, dtype=np.float32), np.zeros(0, dtype=np.float32))
            for name, value in (dense or {}).items()
        },
        filters={},
    )
