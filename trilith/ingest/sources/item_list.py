"""A list of items, read as catalog updates that all have one event time."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.ingest.sources.parts import resume_source
from trilith.ingest.stream.events import count_records, match_partitions

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from trilith.ingest.stream.events import EventChunk, Source


class ItemListSource:
    """A finite source whose records get the time `at_us`, and nulls in those of `columns` that they lack."""

    def __init__(self, items: Source, columns: Sequence[str], time_column: str, at_us: int) -> None:
        self._items, self._columns = items, columns
        self._time_column, self._at_us = time_column, at_us

    def partitions(self) -> Sequence[str]:
        return self._items.partitions()

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        for chunk in self._items.read(partition, begin):
            own, size = chunk.columns, chunk.columns.num_rows
            columns: dict[str, Any] = dict.fromkeys(self._columns, pa.nulls(size, pa.string()))
            columns |= zip(own.schema.names, own.columns, strict=True)
            times_us = np.full(size, self._at_us)
            columns[self._time_column] = pa.array(times_us, pa.timestamp("us", "UTC"))
            yield replace(chunk, columns=pa.RecordBatch.from_pydict(columns))

    def match_partitions(self, known: Collection[str]) -> list[str]:
        return list(match_partitions(self._items, known))

    def resume(self, learned: Mapping[str, int], event_ts_us: int | None) -> None:
        resume_source(self._items, learned, event_ts_us)

    def count_records(self, partition: str) -> int:
        return count_records(partial(self._items.read, partition))
