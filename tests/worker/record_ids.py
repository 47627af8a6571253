"""Streams in which every record has an id of its own, and a table that counts them."""

from __future__ import annotations

from dataclasses import dataclass, replace

import pyarrow as pa

from tests.worker.learning import TABLE
from tests.worker.streams import TIMED, ListSource
from trilith.ingest.stream.events import EventChunk
from trilith.model.assembly.assemble import ExampleSpec
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.features import Categorical, FeatureSpec
from trilith.model.labeling.labels import LabelSpec
from trilith.ps.optimizers import Sgd
from trilith.ps.table import TableSpec

ONE_ID = ExampleSpec(FeatureSpec((Categorical("id", "id", 1),)), LabelSpec("click"), OffsetClock())
# The same, with partitions merged by time: batches have records of several.
TIMED_ID = replace(ONE_ID, event_time=TIMED)
COUNT = TableSpec(TABLE, 1, Sgd(1.0), capacity_rows=1_000)


@dataclass
class Ids(ListSource):
    """A stream in which every record has an id of its own."""

    def chunk(self, partition: str, begin: int, end: int) -> EventChunk:
        found = super().chunk(partition, begin, end)
        ids = [identity(partition, offset) for offset in found.offsets.tolist()]
        # All partitions are of the same hours, each in an order that has a few exceptions.
        times = [offset * 60 + 200 * (offset % 9 == 4) for offset in found.offsets.tolist()]
        columns = {
            "id": pa.array(ids, pa.int64()),
            "click": pa.array([0] * len(ids), pa.int64()),
            "ts": pa.array(times, pa.int64()),
        }
        return EventChunk(
            found.span, found.offsets, pa.RecordBatch.from_pydict(columns), found.rejected
        )


def identity(partition: str, offset: int) -> int:
    """The id of a record."""
    return ord(partition) * 1_000 + offset
