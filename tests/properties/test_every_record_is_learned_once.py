"""However a log is written, cut, appended to, renamed and compressed between runs: each record is learned once."""

from __future__ import annotations

import gzip
import json
import random
import tempfile
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import pyarrow as pa
from hypothesis import given, settings
from hypothesis import strategies as st

from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.sources.ordering.ordered import OrderedReader
from trilith.ingest.sources.ordering.passes import (
    SourcePass,
    partition_name_in_pass,
    pass_number,
    strip_pass_suffix,
)
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.ps.stream import Positions, min_positions
from trilith.worker.stream.reader import StreamReader

COLUMNS = ["ts", "id"]
TIME = EventTimeSpec("ts", "s")
BEGIN_S = 1_700_000_000


@dataclass
class Log:
    """Files that hold every record once. read: those that were there when somebody last read them."""

    folder: Path
    rng: random.Random
    records: int = 0
    files: dict[Path, list[str]] = field(default_factory=dict)
    read: set[Path] = field(default_factory=set)

    def append(self, count: int) -> None:
        """New records, some of them late or without a time, to a file that is there or to another one."""
        lines = []
        for number in range(self.records, self.records + count):
            late = self.rng.randrange(100) if self.rng.random() < 0.3 else 0
            time = "" if self.rng.random() < 0.05 else str(BEGIN_S + 10 * (number - late))
            lines.append(f"{time},{number}\n")
        self.records += count
        path = self.rng.choice([self.new_path(), *self.files])
        self.write(path, self.files.get(path, []) + lines)

    def new_path(self) -> Path:
        """A name that no file had."""
        suffix = self.rng.choice(["", ".gz", ".zst"])
        return self.folder / f"{self.rng.randrange(10)}-{self.rng.randrange(1 << 40)}.csv{suffix}"

    def write(self, path: Path, lines: list[str]) -> None:
        """A file with these records."""
        self.files[path] = lines
        text = ("ts,id\n" + "".join(lines)).encode()
        if path.suffix == ".gz":
            text = gzip.compress(text)
        path.write_bytes(pa.compress(text, "zstd", asbytes=True) if path.suffix == ".zst" else text)

    def rename(self) -> None:
        """Rename, compress or unpack a file."""
        path = self.rng.choice(list(self.files))
        lines, new = self.files.pop(path), self.new_path()
        path.unlink()
        self.write(new, lines)
        if path in self.read:
            self.read.add(new)

    def split(self) -> None:
        """Cut a file that nobody has read in two."""
        uncut = [path for path, lines in self.files.items() if path not in self.read and lines[1:]]
        if uncut:
            path = self.rng.choice(uncut)
            lines = self.files[path]
            at = self.rng.randrange(1, len(lines))
            self.write(path, lines[:at])
            self.write(self.new_path(), lines[at:])


@dataclass
class Shards:
    """Two shards, and what each of them has learned, by pass and record."""

    passes: int
    states: tuple[Positions, Positions] = field(default_factory=lambda: ({}, {}))
    learned: tuple[Counter[tuple[int, str]], Counter[tuple[int, str]]] = field(
        default_factory=lambda: (Counter(), Counter())
    )
    newest_us: int = 0

    def learn(self, source: FileSource, batch_size: int, batches: int | None) -> None:
        """A run that is killed after so many batches, the last of which reaches one shard only; None: to the end."""
        at = min_positions(self.states)
        done = {
            name: min(
                at.get(partition_name_in_pass(name, number), 0) for number in range(self.passes)
            )
            for name in at
            if pass_number(name) == 0
        }
        source.resume(done, self.newest_us)
        source.match_partitions(done)
        first, other = self.states
        uneven = {
            strip_pass_suffix(name) for name in at if first.get(name, 0) != other.get(name, 0)
        }
        names = [*source.partitions(), *uneven.difference(source.partitions())]
        for number in range(self.passes):
            stream = StreamReader(
                SourcePass(source, number) if number else source,
                TIME,
                columns=COLUMNS,
                batch_size=batch_size,
            )
            for batch in stream.read(
                [partition_name_in_pass(name, number) for name in names], self.states
            ):
                ids = [str(value) for value in batch.columns["id"].to_pylist()]
                ids += [json.loads(bad.record.record)["id"] for bad in batch.invalid_records]
                batches = None if batches is None else batches - 1
                for state, learned in zip(self.states, self.learned, strict=True):
                    if all(state.get(span.partition, 0) <= span.begin for span in batch.spans):
                        learned.update((number, record_id) for record_id in ids)
                        state.update((span.partition, span.end) for span in batch.spans)
                    if batches == 0:
                        break
                self.newest_us = max(self.newest_us, int(batch.event_ts_us.max(initial=0)))
                if batches == 0:
                    return


@given(
    is_sorted=st.booleans(),
    passes=st.integers(1, 2),
    seed=st.integers(0, 2**32 - 1),
    runs=st.lists(
        st.tuples(st.integers(1, 60), st.integers(0, 3), st.none() | st.integers(1, 9)),
        min_size=1,
        max_size=5,
    ),
)
@settings(max_examples=50, deadline=None)
def test_every_record_is_trained_on_exactly_once(
    is_sorted: bool, passes: int, seed: int, runs: list[tuple[int, int, int | None]]
) -> None:
    """runs: before each, records are appended and files changed; then it learns batches."""
    rng, shards = random.Random(seed), Shards(passes)  # noqa: S311
    plain = DelimitedReader(select=COLUMNS, chunk_rows=7)
    reader = OrderedReader(plain, "ts", TIME, chunk_rows=7) if is_sorted else plain
    with tempfile.TemporaryDirectory() as folder:
        log = Log(Path(folder), rng)
        for appended, changes, batches in [*runs, (1, 0, None)]:
            for _ in range(rng.randint(1, 3)):
                log.append(appended)
            for _ in range(changes):
                rng.choice([log.rename, log.split])()
            source = FileSource(find_files(folder), reader, lambda: find_files(folder))
            shards.learn(source, 8, batches)
            log.read = set(log.files)
        for learned in shards.learned:
            assert set(learned.values()) == {1}
            assert len(learned) == passes * log.records
