"""Negative sampling for logs that contain only clicks.

Each record becomes 1 + k records: the original with label 1, then k copies with other items and label 0.
The record at offset b thus moves to offset b * (1 + k).

The other items are drawn uniformly from the partition's last `pool` records, and so in proportion to recent
popularity. The draws depend only on the partition and the offset. A catalog update gets no label and no
negatives, and is never drawn.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
from xxhash import xxh3_64_intdigest

from trilith.base.section import Text, key, section
from trilith.ingest.arrow import arrow_array, concat_batches
from trilith.ingest.errors import SourceSpecError
from trilith.ingest.stream.events import EventChunk
from trilith.ingest.stream.hashing import hash_uniform, salted_hash
from trilith.ingest.stream.source import BEYOND, WrappedSource, read_with_context
from trilith.model.assembly.catalog_updates import MARK, read_marks
from trilith.model.assembly.explode import LABEL
from trilith.model.columns.values import to_identifiers
from trilith.model.features.slates import DEFAULT_POOL, DRAWN_SLATE
from trilith.model.fids import column_fids
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from trilith.base.arrays import I64, U64, Bool
    from trilith.ingest.stream.skimming import Skim
    from trilith.ingest.stream.source import Source
    from trilith.model.assembly.catalog_updates import UpdateRule

logger = logging.getLogger(__name__)

_UNMARKED = (
    "%s has records with an item's attributes but no other feature, such as a user. They count as catalog "
    f"updates, not as clicks; set the field {MARK} to false in clicks, and to true in updates"
)
# The number of attempts to draw an item other than the record's own. If all fail, the negative is omitted.
_DRAWS = 4


@section
class DrawSection:
    """Negative sampling for click-only logs. A negative is a copy of a record with another recent item."""

    per_record: int = key(
        "The number of negatives to add per record. It may be 0 for a PyTorch module with an in-batch softmax.",
        8,
        ge=0,
        le=1_000,
        default=4,
        kw_only=True,
    )
    columns: tuple[Text, ...] = key(
        "The columns that describe the item, starting with the item ID. A negative replaces these "
        "columns and keeps the others.",
        ["article", "category"],
        min_length=1,
    )
    pool: int = key(
        "How many of the partition's latest records to draw items from. Items are drawn in proportion "
        "to their frequency in these records.",
        100_000,
        ge=1,
        le=10_000_000,
        default=DEFAULT_POOL,
    )


class NegativeSampler(WrappedSource):
    """A source wrapper that adds sampled negatives after each record."""

    def __init__(
        self,
        source: Source,
        spec: DrawSection,
        updates: UpdateRule | None = None,
        *,
        warns: bool = True,
    ) -> None:
        super().__init__(source)
        self._updates = updates
        self._spec = spec
        # The number of output offsets that each input record takes.
        self._record_offsets = 1 + spec.per_record
        self.offsets_per_record *= self._record_offsets
        self._warns = warns

    def preview(self, partition: str) -> Iterator[EventChunk]:
        return self._sample_chunks(partition, 0, self._source.preview(partition))

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        """Read from offset `begin`, first rereading the earlier records that negatives are sampled from."""
        read = partial(self._source.read, partition)
        chunks = read_with_context(read, begin // self._record_offsets, self._spec.pool)
        return self._sample_chunks(partition, begin, chunks)

    def skim(self, partition: str, begin: int, skim: Skim) -> Iterator[EventChunk]:
        del skim  # drawing needs the parsed item columns of every record
        return self.read(partition, begin)

    def count_records(self, partition: str) -> int:
        return min(self._source.count_records(partition) * self._record_offsets, BEYOND)

    def retain_from(self, consumer: str, positions: Mapping[str, int]) -> None:
        """Also keep the earlier records that negatives are drawn from, so that a restart repeats the draws."""
        pool = self._spec.pool * self._record_offsets
        super().retain_from(
            consumer, {name: max(0, offset - pool) for name, offset in positions.items()}
        )

    def _offsets_in(self, source: Source, offsets: Mapping[str, int]) -> dict[str, int]:
        del source  # this class wraps only one source
        return {name: offset // self._record_offsets for name, offset in offsets.items()}

    def _sample_chunks(
        self, partition: str, begin: int, chunks: Iterator[EventChunk]
    ) -> Iterator[EventChunk]:
        pool = _RecentItemPool(self._spec, self._updates)
        salt = np.uint64(xxh3_64_intdigest(partition.encode()))
        for chunk in chunks:
            pool.add(chunk)
            if pool.has_unmarked_update and self._warns:
                self._warns = False
                logger.warning(_UNMARKED, partition)
            # Chunks before `begin` only fill the pool. Idle markers, whose span is empty, are passed on.
            if chunk.span.end * self._record_offsets > begin or chunk.span.begin == chunk.span.end:
                yield self._with_negatives(chunk, begin, pool, salt)

    def _with_negatives(
        self, chunk: EventChunk, begin: int, pool: _RecentItemPool, salt: np.uint64
    ) -> EventChunk:
        """Return a chunk's records and their sampled negatives, starting at the output offset `begin`."""
        stride = self._record_offsets
        first = max(begin, chunk.span.begin * stride)
        span = Span(chunk.span.partition, first, max(first, chunk.span.end * stride))

        # Each output record has an offset, and the input row that it copies.
        rows = np.repeat(np.arange(len(chunk.offsets)), stride)
        offsets = chunk.offsets[rows] * stride + np.tile(np.arange(stride), len(chunk.offsets))
        is_in_span = offsets >= first
        rows = rows[is_in_span]
        offsets = offsets[is_in_span]

        # `chosen` has an index into the pool for each output record, or -1 if the draw failed. Originals ignore it.
        draw_keys = salted_hash(np.full(len(rows), salt), offsets.view(np.uint64))
        chosen = pool.sample_negatives(chunk.offsets[rows], draw_keys)

        # Drop the failed draws, and the negatives of catalog updates.
        is_original = offsets % stride == 0
        is_update = pool.is_update[pool.indices_at(chunk.offsets[rows])]
        kept = is_original | ((chosen >= 0) & ~is_update)
        rows = rows[kept]
        offsets = offsets[kept]
        chosen = chosen[kept]
        is_original = is_original[kept]

        # The item's columns come from the pool, and the others from the original record.
        items = np.where(is_original, pool.indices_at(chunk.offsets[rows]), chosen)
        columns = {
            name: (
                pool.items[name].take(arrow_array(items))
                if name in self._spec.columns
                else chunk.columns[name].take(arrow_array(rows))
            )
            for name in chunk.columns.schema.names
        }
        labels = is_original.astype(np.int8)
        columns[LABEL] = (
            pa.array(labels, mask=is_update[kept]) if is_update.any() else arrow_array(labels)
        )
        # A record and its negatives share a slate ID, which is the top 47 bits of a hash.
        record_hashes = salted_hash(np.full(len(rows), salt), chunk.offsets[rows].view(np.uint64))
        columns[DRAWN_SLATE] = arrow_array((record_hashes >> np.uint64(17)).view(np.int64))

        rejected = [
            replace(record, offset=record.offset * stride)
            for record in chunk.rejected
            if record.offset * stride >= first
        ]
        return EventChunk(
            span,
            offsets,
            columns=pa.RecordBatch.from_arrays(list(columns.values()), names=list(columns)),
            rejected=rejected,
            skipped=span.end - span.begin - len(offsets) - len(rejected),
            is_silent=chunk.is_silent,
            order=chunk.order,
            # The negative index keeps only the keys of the output offsets [first, span.end).
            keys=None if chunk.keys is None else chunk.keys.repeat(stride)[first - span.end :],
        )


class _RecentItemPool:
    """The items of recent records, from which negatives are sampled.

    `items`, `is_update`, `_offsets` and `_ids` have one element per record, in the order of the offsets: its item
    columns, whether it is a catalog update, its input offset, and a hash of its item ID. They cover the latest
    chunk and the `pool` offsets before it.
    """

    def __init__(self, spec: DrawSection, updates: UpdateRule | None) -> None:
        self._spec = spec
        self._updates = updates
        self.is_update: Bool = np.empty(0, np.bool_)
        self.has_unmarked_update = False
        self.items = pa.RecordBatch.from_pylist([])
        self._offsets: I64 = np.empty(0, np.int64)
        self._ids: U64 = np.empty(0, np.uint64)

    def add(self, chunk: EventChunk) -> None:
        """Add a chunk's items to the sampling window, and drop the items that are now too old to be sampled."""
        if not len(chunk.offsets):
            return
        missing = [n for n in self._spec.columns if n not in chunk.columns.schema.names]
        if missing:
            raise SourceSpecError(
                f"cannot draw negatives from column {missing[0]!r}, which the records lack; check the "
                "column name"
            )

        items = chunk.columns.select(list(self._spec.columns))
        first_kept = int(np.searchsorted(self._offsets, chunk.offsets[0] - self._spec.pool))
        kept_items = self.items.slice(first_kept)
        self.items = concat_batches([kept_items, items]) if kept_items.num_rows else items
        self._offsets = np.concatenate([self._offsets[first_kept:], chunk.offsets])
        ids = column_fids(np.uint64(0), to_identifiers(items[self._spec.columns[0]])[0])
        self._ids = np.concatenate([self._ids[first_kept:], ids])

        rule = self._updates
        is_update = np.zeros(len(ids), np.bool_) if rule is None else rule.matches(chunk.columns)
        is_unmarked = np.isnan(read_marks(chunk.columns))
        self.has_unmarked_update |= bool((is_update & is_unmarked).any())
        self.is_update = np.concatenate([self.is_update[first_kept:], is_update])

    def indices_at(self, offsets: I64) -> I64:
        """Return the index in `items` of the record at each offset."""
        return np.searchsorted(self._offsets, offsets)

    def sample_negatives(self, offsets: I64, keys: U64) -> I64:
        """For each offset, draw an earlier record with another item. Return its index in `items`, or else -1."""
        chosen = np.full(len(offsets), -1)
        pending = np.flatnonzero(offsets > 0)  # the first record has no earlier one
        for draw in range(_DRAWS):
            if not len(pending):
                break
            pending_offsets = offsets[pending]
            # Draw an offset uniformly from the `reach` offsets before each record.
            reach = np.minimum(pending_offsets, self._spec.pool)
            wanted = (
                pending_offsets - 1 - (hash_uniform(keys[pending], draw) * reach).astype(np.int64)
            )
            rows = self.indices_at(wanted)

            # The pool lacks the offsets of rejected and skipped records, for which `rows` is the next record.
            is_drawable = (self._offsets[rows] == wanted) & ~self.is_update[rows]
            has_other_item = self._ids[rows] != self._ids[self.indices_at(pending_offsets)]
            is_accepted = is_drawable & has_other_item
            chosen[pending[is_accepted]] = rows[is_accepted]
            pending = pending[~is_accepted]
        return chosen
