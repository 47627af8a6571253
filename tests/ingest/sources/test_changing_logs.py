"""A stream of files that change between any two reads: what stays readable is learned once."""

from __future__ import annotations

import random
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import pytest

from tests.ingest.sources.changing_logs import ChangingLogs
from tests.more import extra_cases
from tests.seeds import seed_of
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.file_source import FileSource
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.worker.stream.reader import StreamReader

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

COLUMNS = ["ts", "id", "click"]


@dataclass
class Learner:
    """Learns in one life after another. chunk: how many records it takes at a time."""

    folder: Path
    chunk: int
    positions: dict[str, int] = field(default_factory=dict)
    learned: Counter[int] = field(default_factory=Counter)

    def live(self, between: Callable[[], bool]) -> None:
        """Read on from where the last one stood, to the end, or until between() says so."""
        source = FileSource(
            find_files(str(self.folder)),
            DelimitedReader(select=COLUMNS, chunk_rows=self.chunk),
            lambda: find_files(str(self.folder)),
        )
        source.match_partitions(self.positions)
        reader = StreamReader(
            source, EventTimeSpec("ts", "s"), columns=COLUMNS, batch_size=self.chunk
        )
        for batch in reader.read(source.partitions(), [dict(self.positions)]):
            rows = batch.columns.to_pylist()
            # A file may be cut off within its last record, whose label is missing then.
            self.learned.update(int(row["id"]) for row in rows if row["click"])
            self.positions.update((span.partition, span.end) for span in batch.spans)
            if between():
                return


@pytest.mark.parametrize(
    ("records", "lives"),
    [(5, 15), (40, 12), (3_000, 3), *extra_cases([(5, 40), (40, 30), (3_000, 6)])],
)
def test_readable_records_are_trained_on_once(tmp_path: Path, records: int, lives: int) -> None:
    seed = seed_of()
    print(f"seed {seed}")
    rng = random.Random(seed)  # noqa: S311
    learner = Learner(tmp_path, records // 3 + 1)
    with ChangingLogs(tmp_path, rng, records=records) as logs:

        def between() -> bool:
            while rng.random() < 0.5:
                logs.step()
            return rng.random() < 0.05

        for _ in range(lives):
            between()
            # Where a file was taken away while it was read, the next life finds what is left.
            with suppress(SourceError):
                learner.live(between)
        logs.settle()
    learner.live(lambda: False)
    assert max(learner.learned.values()) == 1
    assert logs.readable() <= learner.learned.keys()
