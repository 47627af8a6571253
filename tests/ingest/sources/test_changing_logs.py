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
from trilith.ingest.errors import BrokenPartitionsError, SourceError
from trilith.ingest.sources.changes.changed_files import ComparedColumns
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.file_source import FileSource
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.worker.stream.reader import StreamReader
from trilith.worker.stream.trained_files import TrainedFiles

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

COLUMNS = ["ts", "id", "click"]
COMPARED = ComparedColumns(COLUMNS, EventTimeSpec("ts", "s"))


@dataclass
class Learner:
    """Learns in one life after another. chunk: how many records it takes at a time."""

    folder: Path
    chunk: int
    positions: dict[str, int] = field(default_factory=dict)
    learned: Counter[int] = field(default_factory=Counter)
    files: TrainedFiles = field(default_factory=TrainedFiles)

    def live(self, between: Callable[[], bool]) -> None:
        """Read on from where the last one stood, to the end, or until between() says so."""
        source = FileSource(
            find_files(str(self.folder)),
            DelimitedReader(select=COLUMNS, chunk_rows=self.chunk),
            lambda: find_files(str(self.folder)),
            compared=COMPARED,
        )
        source.match_partitions(self.positions)
        source.resume(self.positions, None)
        self.files = TrainedFiles(self.files.marks(self.positions))
        self.files.resumed = dict(self.positions)
        self.files.attach(source)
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
    errors = []
    try:
        learner.live(lambda: False)
    except SourceError as error:
        errors = error.reasons if isinstance(error, BrokenPartitionsError) else [str(error)]
    assert max(learner.learned.values()) == 1

    # Only a truncated file is an error, and keeps its other records from being read.
    stopped = {error.partition(" at record")[0] for error in errors}
    assert stopped <= logs.truncated.keys(), errors
    withheld = {number for name in stopped for number in logs.truncated[name]}
    assert logs.readable() - withheld <= learner.learned.keys()
