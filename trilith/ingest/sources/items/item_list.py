"""A source that reads a list of items as catalog updates, either alone or before and after a history of events."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import xxhash

from trilith.ingest.arrow import concat_batches
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.file_access.fingerprint import read_blocks
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.stream.event_times import parsable_event_times
from trilith.ingest.stream.events import EventChunk
from trilith.ingest.stream.source import WrappedSource
from trilith.model.features.rows import InputRows

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.ingest.sources.items.item_rows import ItemRows
    from trilith.ingest.stream.skimming import Skim
    from trilith.ingest.stream.source import Source
    from trilith.model.assembly.event_time import EventTimeSpec
    from trilith.model.labeling.event_weights import EventWeights

# The prefixes of the list's partitions, which are read before and after the events.
_BEFORE = "items-before-"
_AFTER = "items-after-"


@dataclass
class ItemListSource(WrappedSource):
    """A finite source of catalog updates (docs/design/sources.md#catalogs).

    items: The source of the list's rows.
    rows: Merges the rows that describe variants of one item.
    columns: The columns of each chunk, which are null if the list lacks them.
    at_us: The event time of the catalog updates.
    if_changed: The warning to log if the list has changed since the job first loaded it.
    events: The history of events, if any. The list is then read both before and after the history. The first read
        uses the time of the first event.
    weights: Identifies the records of `events` without a user, to skip them. Set if only the list may add items.
    """

    items: Source
    rows: ItemRows
    columns: Sequence[str]
    event_time: EventTimeSpec
    at_us: int
    if_changed: str
    events: Source | None = None
    weights: EventWeights | None = None

    def __post_init__(self) -> None:
        # The first source becomes `self._source`: the events if there are any, and otherwise the list.
        super().__init__(*filter(None, (self.events, self.items)))

    def partitions(self) -> Sequence[str]:
        if not self.rows.has_variants:
            return self.items.partitions()  # no prefix, to match names saved by earlier releases
        before, after = (
            [f"{prefix}{self._digest}/{name}" for name in self.items.partitions()]
            for prefix in (_BEFORE, _AFTER)
        )
        return after if self.events is None else [*before, *self.events.partitions(), *after]

    def preview(self, partition: str) -> Iterator[EventChunk]:
        source, name = self._locate(partition)
        return self.read(partition, 0) if source is self.items else source.preview(name)

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        source, name = self._locate(partition)
        if source is not self.items:
            yield from map(self._without_updates, source.read(name, begin))
            return

        # An item's rows may be anywhere in the list, so read all of it. Each item gets the offset of its last row.
        chunks = list(source.read(name, 0))
        if not chunks:
            return
        merged, last_rows = self.rows.merge(concat_batches([chunk.columns for chunk in chunks]))
        offsets = np.concatenate([chunk.offsets for chunk in chunks])[last_rows]

        columns: dict[str, Any] = dict.fromkeys(self.columns, pa.nulls(len(last_rows), pa.string()))
        columns |= zip(merged.schema.names, merged.columns, strict=True)
        columns[self.event_time.column] = pa.repeat(self._time_of(partition), len(last_rows))
        records = pa.RecordBatch.from_pydict(columns)

        # Yield the items in the spans of the original chunks, from `begin` on.
        for chunk in chunks:
            if chunk.span.end > begin:
                items = EventChunk(chunk.span, offsets, records, chunk.rejected)
                part = items.slice_offsets(max(begin, chunk.span.begin), chunk.span.end)
                yield part.with_partition_name(partition)

    def skim(self, partition: str, begin: int, skim: Skim) -> Iterator[EventChunk]:
        del skim  # read() needs the parsed columns of every record, to merge an item's variants and to skip events
        return self.read(partition, begin)

    def resume(self, learned: Mapping[str, int], event_ts_us: int | None) -> None:
        super().resume(learned, event_ts_us)
        loaded = {name for name in learned if self._locate(name)[0] is self.items}
        # The list's partition names depend on its contents, so a changed list has none of the loaded names.
        if event_ts_us is not None and loaded:
            with suppress(SourceError):
                if loaded.isdisjoint(self.partitions()):
                    self.rows.warn(self.if_changed)

    def _checked_sources(self) -> Sequence[Source]:
        return (
            () if self.events is None else (self.events,)
        )  # a list of items is expected to change

    def _without_updates(self, chunk: EventChunk) -> EventChunk:
        """Skip the events without a user, which would otherwise add their items to the catalog."""
        if self.weights is None or not len(chunk.offsets):
            return chunk
        rows = InputRows(chunk.columns, np.zeros_like(chunk.offsets), self.rows.missing)
        if self.weights.user not in rows or (self.weights.guest or self.weights.user) not in rows:
            return chunk  # the caller did not select the columns that identify the user
        has_click_label = ~np.isnan(self.weights.clicks(rows))
        return chunk.keep_rows(self.weights.has_user(rows) | has_click_label)

    def _locate(self, partition: str) -> tuple[Source, str]:
        """Return the source of a partition, and the partition's name in that source."""
        if partition.startswith((_BEFORE, _AFTER)) and "/" in partition:
            return self.items, partition.partition("/")[2]
        return self._source, partition

    @cached_property
    def _digest(self) -> str:
        """A hash of the whole item list. The hash in a file's partition name covers only the file's first bytes."""
        digest = xxhash.xxh32()
        if isinstance(self.items, FileSource):
            for file in self.items.files:
                for block in read_blocks(file):
                    digest.update(block)
        return digest.hexdigest()

    def _time_of(self, partition: str) -> Any:
        """Return the time of a partition's updates, in the format of the job's event time."""
        times_us = [self.at_us]
        if self.events is not None and partition.startswith(_BEFORE):
            times_us += self._first_event_times(self.events)
        time = datetime.fromtimestamp(0, UTC) + timedelta(microseconds=min(times_us))

        pattern = self.event_time.format
        if "%" in pattern and not pattern.startswith("%s"):
            if self.event_time.zone:
                # This UTC time will be parsed in the job's time zone, which can make it up to 12 hours later.
                # The updates must not fall after the end of the history.
                time -= timedelta(hours=12)
            return time.strftime(pattern)
        return time if self.events is None else time.isoformat()

    def _first_event_times(self, events: Source) -> list[int]:
        """Return the event times in the first chunk of the history."""
        partitions = events.partitions()
        chunk = next(events.read(partitions[0], 0), None) if partitions else None
        return [] if chunk is None else parsable_event_times(chunk, self.event_time, chunk.span.end)
