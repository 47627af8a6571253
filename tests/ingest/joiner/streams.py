"""Streams in memory for a joiner to read and write."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from tests.ingest.joiner.reference import Action, Impression, records
from trilith.ingest.stream.events import EventChunk
from trilith.ingest.stream.source import Source
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    import pyarrow as pa


@dataclass
class ListSource(Source):
    """Partitions with an end, in chunks of any sizes."""

    contents: Mapping[str, Sequence[Impression] | Sequence[Action]]
    rng: np.random.Generator
    largest: int = 50

    def partitions(self) -> Sequence[str]:
        return list(self.contents)

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        content = self.contents[partition]
        while begin < len(content):
            end = min(len(content), begin + int(self.rng.integers(1, self.largest + 1)))
            columns = records(content[begin:end])
            assert columns is not None
            yield EventChunk(Span(partition, begin, end), np.arange(begin, end), columns)
            begin = end


@dataclass
class ListSink:
    """Keeps what is appended, each sequence once."""

    batches: list[pa.RecordBatch] = field(default_factory=list)
    last_sequence: int = 0

    def append(self, records: pa.RecordBatch, sequence: int) -> None:
        if sequence > self.last_sequence:
            assert sequence == self.last_sequence + 1
            self.batches.append(records)
            self.last_sequence = sequence


def streams(seed: int, n: int = 750) -> tuple[list[Impression], list[Action]]:
    """Impressions at rising times and what follows them, a part of each several times."""
    rng = np.random.default_rng(seed)
    shown = [Impression(f"r{i // 3}", i % 3, 10 * i) for i in range(n)]
    acted = []
    for i in rng.integers(0, n, n // 2).tolist():
        kind = "click" if rng.random() < 0.7 else "purchase"
        late = int(rng.exponential(1_500))
        impression = shown[i]
        acted.append(
            Action(impression.request_id, impression.item, impression.event_ts_us + late, kind)
        )
    acted.sort(key=lambda action: action.event_ts_us)
    return _disordered(shown, rng), _disordered(acted, rng)


def _disordered(records: list[Any], rng: np.random.Generator) -> list[Any]:
    """Up to 500 us late, every fifth record twice."""
    times = [record.event_ts_us + rng.integers(0, 500) for record in records]
    again = [i for i in range(len(records)) if rng.random() < 0.2]
    arrivals = [(times[i], i) for i in range(len(records))]
    arrivals += [(times[i] + int(rng.integers(0, 400)), i) for i in again]
    return [records[i] for _, i in sorted(arrivals)]
