"""The stream offsets of the tables that a model has trained on.

Each table is a partition, and a training call scans all partitions. So between calls, the shards hold only the
sum of these offsets for each pass. Their digest and their random draws depend on nothing else.

A table here is an in-memory table of records, not of embeddings. Each pass over it has its own partition name, and
pass numbers continue from call to call. For example, after one pass over tables of 100 and 50 records, the shards
hold the offset 150 for pass 0 of the partition SUM. To train on the first table again, its 100 move back to its own
pass 0, and the call reads pass 1.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.ingest.sources.memory import TABLE_PREFIX
from trilith.ingest.sources.ordering.passes import (
    partition_name_in_pass,
    pass_number,
    strip_pass_suffix,
)

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ps.shard.shard import Shard
    from trilith.ps.stream import Positions

SUM = "earlier-tables"
# The number of tables to remember. A forgotten table counts as new if it is trained on again.
_MOST_TABLES = 10_000
# After this many calls with one table, further calls reuse the last pass numbers. The old offsets of
# those passes move to _UNUSED_PASS, so that the sum of all offsets is preserved.
_MOST_CALLS = 16
_UNUSED_PASS = 10**9


class PastTables:
    """Moves the offsets of tables out of the shards and back."""

    def __init__(self, shards: Sequence[Shard]) -> None:
        self._shards = shards
        # Each table's offsets by pass. The least recently used table comes first.
        self._offsets: OrderedDict[str, dict[int, int]] = OrderedDict()

    def detach_offsets(self) -> list[str]:
        """Take the offsets of all tables out of the shards, and return their partition names."""
        first, *others = (shard.positions() for shard in self._shards)
        if any(other != first for other in others):
            return []  # a batch has reached only some shards, and must be resumed

        names = [name for name in first if name.startswith(TABLE_PREFIX)]
        positions = Counter(first)
        for name in names:
            self._offsets.setdefault(strip_pass_suffix(name), {})[pass_number(name)] = first[name]
            positions[partition_name_in_pass(SUM, pass_number(name))] += positions.pop(name)

        while len(self._offsets) > _MOST_TABLES:
            self._offsets.popitem(last=False)
        if names:
            for shard in self._shards:
                _set_positions(shard, positions)
        return names

    def restore_offsets(self, table: str, length: int, passes: int) -> int:
        """Restore a table's offsets in the shards, and return the total number of passes after this call.

        length: The table's last offset.
        passes: The passes of one call. An unfinished call is completed.
        """
        offsets = self._offsets.pop(table, {})
        per_shard = [_with_offsets(shard.positions(), {table: offsets}) for shard in self._shards]

        # Count the passes that every shard has finished. A Counter gives 0 for a pass that has not begun.
        passes_done = 0
        while all(
            positions[partition_name_in_pass(table, passes_done)] >= length
            for positions in per_shard
        ):
            passes_done += 1

        # With 2 passes per call, call 0 reads the passes 0 and 1, and call 16 reads 32 and 33. Every later call
        # reads 32 and 33 again, so it first empties those passes.
        calls_done = passes_done // passes
        first_pass = min(calls_done, _MOST_CALLS) * passes
        for shard, positions in zip(self._shards, per_shard, strict=True):
            if calls_done > _MOST_CALLS:
                for number in range(first_pass, passes_done + 1):
                    reused = positions.pop(partition_name_in_pass(table, number), 0)
                    positions[partition_name_in_pass(SUM, _UNUSED_PASS)] += reused
            _set_positions(shard, positions)
        return first_pass + passes

    def checkpoint_positions(self, shard: Shard) -> Positions:
        """Return a shard's offsets with those of all remembered tables, for a checkpoint."""
        return dict(_with_offsets(shard.positions(), self._offsets))


def _with_offsets(positions: Positions, tables: Mapping[str, Mapping[int, int]]) -> Counter[str]:
    """Return the positions with the tables' offsets moved out of the sums, into their own partitions."""
    restored = Counter(positions)
    for table, offsets in tables.items():
        for number, offset in offsets.items():
            restored[partition_name_in_pass(table, number)] = offset
            total = partition_name_in_pass(SUM, number)
            restored[total] -= offset
            if not restored[total]:
                del restored[total]
    return restored


def _set_positions(shard: Shard, positions: Positions) -> None:
    """Replace a shard's offsets and clear the owners of its partitions, as the last step of a restore does."""
    shard.finish_restore(replace(shard.current_header(), positions=positions, owners={}))
