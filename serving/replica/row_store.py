"""Row stores: where a replica keeps the rows of one table, without optimizer state."""

from __future__ import annotations

import secrets
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

import numpy as np

from trilith.base.errors import TableFullError
from trilith.base.jit.decorators import BRIEF
from trilith.ps.admission import AdmissionFilter
from trilith.ps.table.arrays import as_fids, for_kernel
from trilith.ps.table.policies import slot_policies
from trilith.ps.table.spec import DEFAULT_CAPACITY_ROWS
from trilith.serving.kernels import layout, reading, row_values, search, writing
from trilith.serving.replica.encoding import Encoding
from trilith.serving.replica.evidence import evidence_table
from trilith.serving.replica.row_memory import RowMemory, lines_for, most_used

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, U32, U64
    from trilith.ps.shard_spec import ShardSpec
    from trilith.ps.table.spec import TableSpec

# last_seen_s is an unsigned 32-bit number of seconds.
_LAST_SECOND = (1 << 32) - 1
# How much larger than its rows need an index is made: a new one takes some 20 ns a row.
_SPARE = 0.3
_SPARE_AFTER_BASE = 0.05


class RowStore(Protocol):
    """Weights by fid. One thread writes while any number read, and each row reads as before or after."""

    @property
    def width(self) -> int:
        """Floats per row."""
        ...

    def __len__(self) -> int:
        """How many rows there are."""
        ...

    def reserve_rows(self, rows: int) -> None:
        """Say how many rows will come, before a base is written."""
        ...

    def upsert(self, fids: U64, weights: F32, last_seen_s: U32) -> None:
        """Set rows, and create those that are new: fids uint64[n], unique; weights float32[n, width].

        last_seen_s: uint32[n], event time from which a row's time to live counts.
        """
        ...

    def set_clock(self, now_s: int) -> None:
        """Set event time, in seconds, forward or back. Rows that have expired by it read as missing.

        Expired rows stay until removed, and can be read again if the clock goes back.
        """
        ...

    def remove(self, fids: U64) -> None:
        """Remove the rows of fids uint64[n]. A fid without a row is no error."""
        ...

    def read(self, fids: U64, out: F32 | None = None) -> tuple[F32, int]:
        """Rows for fids uint64[n], and how many were missing: (float32[n, width], count).

        A fid that is missing or expired reads as in training: as its initial value, a function of
        (seed, fid), or as zeros if its slot has admission. out: where to write them, float32[n, width],
        contiguous; None: to a new array, which belongs to the caller.
        """
        ...


class StoreFactory(Protocol):
    """Makes the empty store of a table. Called whenever a shard starts over from a base."""

    def __call__(self) -> RowStore:
        """A store with no rows."""
        ...


@dataclass(frozen=True, slots=True)
class ServingTable:
    """A table as a replica keeps it. spec, seed: as on the shards."""

    spec: TableSpec
    seed: int

    @property
    def encoding(self) -> Encoding:
        """How its weights are kept."""
        return Encoding(self.spec.served_as)

    @property
    def capacity_rows(self) -> int:
        return self.spec.capacity_rows or DEFAULT_CAPACITY_ROWS

    @property
    def form(self) -> layout.RowFormat:
        """Where things stand in a row."""
        weights_at = layout.KEY_WORDS + self.spec.expires
        return layout.RowFormat(
            stride=weights_at + self.encoding.words(self.spec.width),
            width=self.spec.width,
            seen_at=layout.KEY_WORDS if self.spec.expires else 0,
            weights_at=weights_at,
            encoding=self.encoding.code,
        )

    def rules(self) -> row_values.ReadRules:
        """What fids read as that have no row, or an overdue one."""
        admission = AdmissionFilter({one.slot: one.admission for one in self.spec.slots})
        policies = slot_policies(self.spec, self.seed, admission)
        return row_values.ReadRules(
            policies.slot_policy,
            policies.ttl_s,
            policies.admit_slot_policy,
            policies.init_kind,
            policies.leading_zeros,
            policies.init_scale,
            policies.seed,
        )


class _Scratch(threading.local):
    """What a thread reads with."""

    def __init__(self) -> None:
        self.homes = np.empty(reading.HOMES, dtype=np.int64)
        self.entries = np.empty(reading.RING, dtype=np.uint64)


_scratch = _Scratch()


class RowReader:
    """Reads the rows of one table while its writer, here or in another process, changes them.

    Each row reads as it was before a change or after, and never waits for anything.
    """

    def __init__(self, table: ServingTable, memory: RowMemory) -> None:
        self.table = table
        self.memory = memory
        self._arrays = memory.arrays
        self._form = table.form
        self._arguments = reading.table_arguments(self._arrays, self._form, table.rules())

    @property
    def width(self) -> int:
        return self._form.width

    def __len__(self) -> int:
        return int(self._arrays.header[layout.LIVE])

    @property
    def writes(self) -> int:
        """How many rows were written or removed so far."""
        return int(self._arrays.header[layout.WRITES])

    def read(self, fids: U64, out: F32 | None = None) -> tuple[F32, int]:
        fids = as_fids(fids)
        if out is None:
            out = np.empty((fids.size, self.width), dtype=np.float32)
        read = reading.read_few if len(fids) <= BRIEF else reading.read
        missing = read(*self._arguments, fids, out.reshape(-1), _scratch.homes, _scratch.entries)
        return out, int(missing)


class RowChanges:
    """Finds the rows of a slot that were written, by a copy of the table's index. For one thread."""

    def __init__(self, reader: RowReader, slot: int) -> None:
        self._reader, self._slot = reader, slot
        self._seen: U64 = np.empty(0, np.uint64)
        # The index and the count of writes, at the last two looks.
        self._looks = [(-1, -1)] * 2

    def since_last(self) -> U64:
        """Their fids; at first, and after the index has grown, all."""
        arrays, form = self._reader.memory.arrays, self._reader.table.form
        word = int(arrays.header[layout.INDEX])
        now = word, self._reader.writes
        # Two, since a write is counted before it shows.
        if self._looks == [now, now]:
            return self._seen[:0]
        if word != self._looks[1][0]:
            self._seen = np.zeros((word & layout.LINES_MASK) * layout.PLACES, np.uint64)
        self._looks = [self._looks[1], now]
        out = np.empty_like(self._seen)
        return out[: search.changed_fids(arrays, form, word, self._slot, self._seen, out)]


class TableStore(RowReader):
    """A RowStore whose readers need no lock. One thread writes.

    A missing fid reads exactly as in training.
    """

    def __init__(self, spec: TableSpec, *, seed: int, memory: RowMemory | None = None) -> None:
        """spec, seed: as on the shards. memory: for this table, all zeros; None: of this process alone."""
        table = ServingTable(spec, seed)
        memory = memory or RowMemory.private(table.capacity_rows, table.form.stride)
        super().__init__(table, memory)
        header = memory.arrays.header
        header[layout.SALT] = secrets.randbits(63)
        header[layout.NEXT_SLOT] = 1
        header[layout.INDEX] = lines_for(0)

    def upsert(self, fids: U64, weights: F32, last_seen_s: U32) -> None:
        """Raises TableFullError."""
        table, header = self.table, self._arrays.header
        encoded = for_kernel(table.encoding.encode(weights, fids, last_seen_s).reshape(-1))
        fids, done = as_fids(fids), 0
        while True:
            most = most_used(int(header[layout.INDEX]) & layout.LINES_MASK)
            done = int(
                writing.upsert(
                    self._arrays,
                    self._form,
                    fids,
                    for_kernel(last_seen_s),
                    encoded,
                    done,
                    most,
                    table.capacity_rows,
                )
            )
            if done == fids.size:
                return
            if len(self) >= table.capacity_rows:
                raise TableFullError(table.spec.name, table.capacity_rows)
            self._grow(len(self) + (fids.size - done))

    def set_clock(self, now_s: int) -> None:
        """Expired rows are not freed here: shards that roll back to an earlier time may still have
        them. They go when a block of the shard removes them.
        """
        self._arrays.header[layout.CLOCK_S] = min(max(now_s, 0), _LAST_SECOND)

    def remove(self, fids: U64) -> None:
        writing.remove(self._arrays, self._form, as_fids(fids))

    def reserve_rows(self, rows: int) -> None:
        """The index is made large enough at once, instead of step by step."""
        if lines_for(rows) > int(self._arrays.header[layout.INDEX]) & layout.LINES_MASK:
            self._grow(rows, spare=_SPARE_AFTER_BASE)

    def _grow(self, rows: int, spare: float = _SPARE) -> None:
        """Make a larger index beside the present one, or one without the entries of removed rows."""
        writing.rebuild_index(self._arrays, self._form, lines_for(int(rows * (1 + spare))))
        in_use = int(self._arrays.header[layout.INDEX]) >> layout.LINES_BITS & 1
        self.memory.discard(1 - in_use)


@dataclass(frozen=True, slots=True)
class TableStores:
    """A StoreFactory of TableStores. shared: in memory that other processes can map."""

    table: ServingTable
    shared: bool = False

    def __call__(self) -> TableStore:
        """Raises SpecError."""
        table = self.table
        memory = None
        if self.shared:
            memory = RowMemory.shared(table.capacity_rows, table.form.stride)
        return TableStore(table.spec, seed=table.seed, memory=memory)


def shared_stores(stores: Mapping[str, StoreFactory]) -> dict[str, TableStores]:
    """Those whose rows are in memory that other processes can map."""
    return {
        name: made for name, made in stores.items() if isinstance(made, TableStores) and made.shared
    }


def stores_of(specs: Sequence[ShardSpec], *, shared: bool = False) -> dict[str, TableStores]:
    """Makes the store of each table, sized for one of these shards, and those of evidence. shared: see TableStores."""
    tables: dict[str, TableSpec] = {
        table.name: table for s in specs for table in s.tables if table.is_served
    }
    beside = [evidence_table(table) for table in tables.values() if table.serves_evidence]
    tables |= {table.name: table for table in beside}
    return {
        name: TableStores(ServingTable(spec, specs[0].seed), shared)
        for name, spec in tables.items()
    }
