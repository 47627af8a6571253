"""Row stores, in which a replica keeps one table's weights without optimizer state.

A table's memory (row_memory) has a header, a hash index and the rows. The index consists of cache *lines* of
layout.PLACES entries, and is rebuilt into a second buffer when it grows. The header's word layout.INDEX packs the
number of lines and the buffer in use, so it changes with each rebuild. Rows occupy numbered slots, of which slot 0
means none, and layout.NEXT_SLOT is the first that was never used.

Reads need no lock, because the writer never changes a row that the index refers to. It writes the new value to an
unused slot, and then changes the row's index entry with one 64-bit store. A reader checks the entry again after it has
copied the row, and retries if the entry has changed.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.base.errors import TableFullError
from trilith.ps.admission import AdmissionFilter
from trilith.ps.table.arrays import UINT64, as_fids
from trilith.ps.table.memory import rows_to_reserve
from trilith.ps.table.policies import slot_policies
from trilith.serving.kernels import layout, reading, row_values, search, writing
from trilith.serving.replica.encoding import Encoding
from trilith.serving.replica.evidence import evidence_table_spec
from trilith.serving.replica.row_memory import RowMemory, index_lines_for_rows, max_index_entries

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, U32, U64, Bool
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.table.spec import TableSpec

# last_seen_s is an unsigned 32-bit number of seconds.
_LAST_SECOND = (1 << 32) - 1
# The spare capacity of a rebuilt index as a share of its rows, in general and when a base snapshot announces its size.
# Rebuilding takes about 20 ns per row.
_SPARE = 0.3
_SPARE_AFTER_BASE = 0.05
_NO_MASK = np.empty(0, np.bool_)


class RowStore(Protocol):
    """Weights by feature ID, with one writer and many readers. Each row is updated atomically."""

    @property
    def width(self) -> int:
        """The number of floats per row."""
        ...

    def __len__(self) -> int:
        """Return the number of rows."""
        ...

    def reserve_rows(self, rows: int) -> None:
        """Preallocate space for `rows` rows before a base snapshot is written."""
        ...

    def upsert(self, fids: U64, weights: F32, last_seen_s: U32) -> None:
        """Insert or update the rows of unique feature IDs (uint64[n]) with weights (float32[n, width]).

        last_seen_s: uint32[n], the event time from which each row's TTL counts.
        """
        ...

    def set_clock(self, now_s: int) -> None:
        """Set the current event time in seconds, which determines the rows that have expired.

        Expired rows read as missing but stay stored until removed, so they reappear if the time moves back.
        """
        ...

    def remove(self, fids: U64) -> None:
        """Remove the rows of the given feature IDs, ignoring IDs that have no row."""
        ...

    def read(self, fids: U64, out: F32 | None = None, found: Bool | None = None) -> tuple[F32, int]:
        """Return the rows of `fids` as float32[n, width], and the number of missing rows.

        As in training, a missing or expired row reads as its initial value, or as zeros if its feature has an
        admission policy. out: A contiguous array to write to. By default, the caller gets a new array.
        found: A contiguous bool[n], which is set to whether each ID has a row.
        """
        ...


# Creates an empty row store for one table, whenever a shard reloads from a base snapshot.
StoreFactory = Callable[[], RowStore]


@dataclass(frozen=True, slots=True)
class ServingTable:
    """A table's configuration in a replica. `spec` and `seed` are the same as on the shards."""

    spec: TableSpec
    seed: int

    @property
    def encoding(self) -> Encoding:
        """The encoding of the table's weights."""
        return Encoding(self.spec.served_as)

    @property
    def capacity_rows(self) -> int:
        """The rows to reserve for a new RowMemory."""
        return rows_to_reserve(self.spec, self.row_bytes)

    @property
    def row_bytes(self) -> int:
        """The memory of one row, with its share of an index that is two thirds full."""
        # A word has 4 bytes. An index entry has 8, which makes 12 per row at that load.
        return 4 * self.row_format.stride + 12

    @property
    def row_format(self) -> layout.RowFormat:
        """The memory layout of a row."""
        # A row has its key, then one word with its last event time if it can expire, and then its weights. The
        # offsets count words, and a `seen_at` of 0 means that there is no time.
        weights_at = layout.KEY_WORDS + self.spec.has_ttl
        return layout.RowFormat(
            stride=weights_at + self.encoding.word_count(self.spec.width),
            width=self.spec.width,
            seen_at=layout.KEY_WORDS if self.spec.has_ttl else 0,
            weights_at=weights_at,
            encoding=self.encoding.code,
        )

    def empty_reader(self) -> RowReader:
        """Return a reader without rows, which gives every ID the value of a missing row."""
        memory = RowMemory.create_private(1, self.row_format.stride)
        return TableStore(self.spec, seed=self.seed, memory=memory)

    def read_rules(self) -> row_values.ReadRules:
        """Return the rules for reading missing and expired rows."""
        admission = AdmissionFilter({policy.slot: policy.admission for policy in self.spec.slots})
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


def _index_lines(index_word: int) -> int:
    """Return the number of cache lines in a table's index, given the word layout.INDEX of its header."""
    return index_word & layout.LINES_MASK


def _index_buffer(index_word: int) -> int:
    """Return which of a table's two index buffers is in use."""
    return (index_word >> layout.LINES_BITS) & 1


class _Scratch(threading.local):
    """Per-thread scratch memory for reads."""

    def __init__(self) -> None:
        self.arrays = np.empty(reading.HOMES, np.int64), np.empty(reading.RING, np.uint64)


_scratch = _Scratch()


class RowReader:
    """A lock-free reader of one table's rows, whose writer may be in another process.

    Each row reads as it was either before or after a concurrent change.
    """

    def __init__(self, table: ServingTable, memory: RowMemory) -> None:
        self.table = table
        self.memory = memory
        self._arrays = memory.arrays
        self._form = table.row_format
        self._arguments = reading.table_arguments(self._arrays, self._form, table.read_rules())

    def __getstate__(self) -> dict[str, Any]:
        """Return the memory in use, for pickle and copy. The writer must not change rows meanwhile."""
        return {"table": self.table, "header": self._arrays.header, "parts": self._used_views()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Restore the rows into private memory, even if the original was shared."""
        table = state["table"]
        RowReader.__init__(
            self, table, RowMemory.create_private(table.capacity_rows, table.row_format.stride)
        )
        self._arrays.header[:] = state["header"]
        # A table has two more slots than rows (row_memory).
        if state["header"][layout.NEXT_SLOT] > self.memory.capacity_rows + 2:
            raise _full_error(table, self.memory.capacity_rows)
        for part, saved in zip(self._used_views(), state["parts"], strict=True):
            part[:] = saved

    def _used_views(self) -> list[U64 | U32]:
        """Return views of the index buffer and the rows that are in use."""
        header = self._arrays.header
        entries = self._arrays.entries
        word = int(header[layout.INDEX])
        begin = _index_buffer(word) * (entries.size // 2)  # each buffer is half of `entries`
        return [
            entries[begin : begin + _index_lines(word) * layout.PLACES],
            self._arrays.words[: int(header[layout.NEXT_SLOT]) * self._form.stride],
        ]

    @property
    def width(self) -> int:
        return self._form.width

    def __len__(self) -> int:
        return int(self._arrays.header[layout.LIVE])

    @property
    def write_count(self) -> int:
        """The number of rows written or removed so far."""
        return int(self._arrays.header[layout.WRITES])

    def read(self, fids: U64, out: F32 | None = None, found: Bool | None = None) -> tuple[F32, int]:
        # A request makes many small reads, so an array that is already in the kernel's form skips as_fids().
        if fids.dtype is not UINT64 or fids.ndim != 1 or not fids.flags.carray:
            fids = as_fids(fids)
        if out is None:
            out = np.empty((len(fids), self._form.width), np.float32)
        if found is None:
            found = _NO_MASK
        missing = reading.read_rows(*self._arguments, fids, out.ravel(), found, *_scratch.arrays)
        return out, int(missing)


class _Scan(NamedTuple):
    """The header's words layout.INDEX and layout.WRITES at the start of a scan."""

    index_word: int
    write_count: int


class RowChanges:
    """Detects the changed rows of one feature by comparing the table index with a copy. Not thread-safe."""

    def __init__(self, reader: RowReader, slot: int) -> None:
        self._reader = reader
        # This is the feature's slot, which is the high bits of its IDs, and not the slot of a row.
        self._slot = slot
        self._form = reader.table.row_format
        # The copy of the index, which each scan updates. An entry changes whenever its row is written.
        self._seen: U64 = np.empty(0, np.uint64)
        # The last two scans, oldest first. No table matches -1, so the first scan counts as a rebuild.
        self._last_scans = [_Scan(-1, -1)] * 2

    def take_changed_fids(self) -> U64:
        """Return the feature IDs written since the last call. The first call or an index rebuild yields all."""
        arrays = self._reader.memory.arrays
        form = self._form
        word = int(arrays.header[layout.INDEX])
        now = _Scan(word, self._reader.write_count)
        # Skip the scan if nothing was written. One equal scan does not prove that, because a write is counted before
        # it becomes visible, so that scan may have missed it.
        if self._last_scans == [now, now]:
            return self._seen[:0]

        previous = self._last_scans[-1]
        is_rebuilt = word != previous.index_word
        if is_rebuilt:
            self._seen = np.zeros(_index_lines(word) * layout.PLACES, np.uint64)
        self._last_scans = [previous, now]

        changed = np.empty_like(self._seen)
        count = search.changed_fids(arrays, form, word, self._slot, self._seen, changed)
        return changed[:count]


class TableStore(RowReader):
    """A RowStore with one writer and lock-free readers. A missing row reads exactly as in training."""

    def __init__(self, spec: TableSpec, *, seed: int, memory: RowMemory | None = None) -> None:
        """Create an empty store in `memory`, which must be zeroed. By default, private memory is used."""
        table = ServingTable(spec, seed)
        memory = memory or RowMemory.create_private(table.capacity_rows, table.row_format.stride)
        super().__init__(table, memory)
        header = memory.arrays.header
        # A secret salt keeps clients from crafting IDs that share a line. 63 bits fit the header's int64.
        header[layout.SALT] = secrets.randbits(63)
        header[layout.NEXT_SLOT] = 1
        header[layout.INDEX] = index_lines_for_rows(0)

    def upsert(self, fids: U64, weights: F32, last_seen_s: U32) -> None:
        """Insert or update rows. Raises TableFullError if the table is at capacity."""
        table = self.table
        header = self._arrays.header
        encoded = as_kernel_input(table.encoding.encode(weights, fids, last_seen_s).reshape(-1))
        fids = as_fids(fids)

        # The kernel starts at row `done`, and returns how far it got. It stops early if the index or the table is full.
        done = 0
        while True:
            max_entries = max_index_entries(_index_lines(int(header[layout.INDEX])))
            done = int(
                writing.upsert_rows(
                    self._arrays,
                    self._form,
                    fids,
                    as_kernel_input(last_seen_s),
                    encoded,
                    done,
                    max_entries,
                    self.memory.capacity_rows,
                )
            )
            if done == fids.size:
                return
            if len(self) >= self.memory.capacity_rows:
                raise _full_error(table, self.memory.capacity_rows)
            self._grow_index(len(self) + (fids.size - done))

    def set_clock(self, now_s: int) -> None:
        """Set the current event time, which determines the rows that have expired.

        Expired rows are freed only when the shard removes them, because a rollback can revive them.
        """
        self._arrays.header[layout.CLOCK_S] = min(max(now_s, 0), _LAST_SECOND)

    def remove(self, fids: U64) -> None:
        writing.remove_rows(self._arrays, self._form, as_fids(fids))

    def reserve_rows(self, rows: int) -> None:
        """Grow the index to its final size at once, rather than step by step."""
        if index_lines_for_rows(rows) > _index_lines(int(self._arrays.header[layout.INDEX])):
            self._grow_index(rows, spare=_SPARE_AFTER_BASE)

    def _grow_index(self, rows: int, spare: float = _SPARE) -> None:
        """Rebuild the index in its spare buffer, sized for `rows` rows and without tombstones."""
        old_word = int(self._arrays.header[layout.INDEX])
        rows = min(rows, self.memory.capacity_rows)
        writing.rebuild_index(
            self._arrays, self._form, index_lines_for_rows(int(rows * (1 + spare)))
        )
        self.memory.discard(_index_buffer(old_word), _index_lines(old_word))


@dataclass(frozen=True, slots=True)
class TableStores:
    """A StoreFactory of TableStore objects. If `shared`, other processes can map their memory."""

    table: ServingTable
    shared: bool = False

    def __call__(self) -> TableStore:
        """Return an empty store. Raises SpecError if its memory cannot be reserved."""
        table = self.table
        memory = None
        if self.shared:
            memory = RowMemory.create_shared(table.capacity_rows, table.row_format.stride)
        return TableStore(table.spec, seed=table.seed, memory=memory)


def shared_store_factories(stores: Mapping[str, StoreFactory]) -> dict[str, TableStores]:
    """Return the store factories that use shared memory."""
    return {
        name: factory
        for name, factory in stores.items()
        if isinstance(factory, TableStores) and factory.shared
    }


def make_store_factories(
    specs: Sequence[ShardSpec], *, shared: bool = False
) -> dict[str, TableStores]:
    """Return a factory of per-shard row stores for each served table, including tables for uncertainty."""
    tables: dict[str, TableSpec] = {
        table.name: table for s in specs for table in s.tables if table.is_served
    }
    evidence_tables = [
        evidence_table_spec(table) for table in tables.values() if table.serves_evidence
    ]
    tables |= {table.name: table for table in evidence_tables}
    return {
        name: TableStores(ServingTable(spec, specs[0].seed), shared)
        for name, spec in tables.items()
    }


def _full_error(table: ServingTable, capacity_rows: int) -> TableFullError:
    has_set_capacity = table.spec.capacity_rows is not None
    return TableFullError.in_replica(
        table.spec.name, capacity_rows, has_set_capacity=has_set_capacity
    )
