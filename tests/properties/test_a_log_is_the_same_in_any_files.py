"""A stream that is cut, renamed, compressed, split and merged at random is learned once, in one order."""

from __future__ import annotations

import gzip
import json
import random
import tempfile
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pyarrow.feather as feather
import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.worker.command import make_open_stream
from tests.worker.learning import TABLE, LonelyWorker
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.sources.formats.columnar import ArrowReader, ParquetReader
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.model.assembly.assemble import ExampleSpec
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.features import Categorical, FeatureSpec, Numeric
from trilith.model.labeling.labels import LabelSpec
from trilith.model.models.registry import build_model
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.optimizers import AdaGrad
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.table import TableSpec

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ingest.sources.file_access.reader import Reader

FEATURES = FeatureSpec(
    (Categorical("user", "user", 1), Categorical("item", "item", 2), Numeric("price", "price"))
)
EXAMPLES = ExampleSpec(FEATURES, LabelSpec("click"), EventTimeSpec("ts", "s"))
MODEL = build_model("logistic", FEATURES.layout, {})
READERS: Mapping[str, Reader] = {
    "csv": DelimitedReader(chunk_rows=7),
    "jsonl": JsonLinesReader(chunk_rows=7),
    "parquet": ParquetReader(chunk_rows=7),
    "arrow": ArrowReader(chunk_rows=7),
}
# Dense weights are updated once a batch, so a run ends with a whole one.
BATCH = 5
RECORDS = 24 * BATCH


def record(number: int) -> dict[str, object]:
    """Number n of the log: a second after the one before, or a few."""
    rng = np.random.default_rng(number)
    return {
        "ts": 1_700_000_000 + 3 * number + int(rng.integers(0, 3)),
        "user": f"u{rng.integers(0, 9)}",
        "item": int(rng.integers(0, 20)),
        "price": int(rng.integers(0, 400)) / 4,
        "click": int(rng.integers(0, 2)),
    }


LOG = [record(number) for number in range(RECORDS)]


@dataclass
class Files:
    """Files that hold the log's first records, each record in one, in the order of time.

    held: by path, the numbers of the records.
    """

    folder: Path
    kind: str
    rng: random.Random
    held: dict[Path, list[int]] = field(default_factory=dict)
    names: int = 0

    def add(self, numbers: Sequence[int]) -> None:
        """New records: in files one after another, each of which several hosts have a part of."""
        begin = 0
        while begin < len(numbers):
            end = begin + self.rng.randint(1, len(numbers))
            hosts = self.rng.randint(1, 4)
            parts: list[list[int]] = [[] for _ in range(hosts)]
            for number in numbers[begin:end]:
                self.rng.choice(parts).append(number)
            for part in filter(None, parts):
                self.write(self.path(), part)
            begin = end

    def path(self) -> Path:
        """A name that no file had."""
        self.names += 1
        folder = self.folder / self.rng.choice([".", "old"])
        packing = self.rng.choice(["", ".gz", ".zst"]) if self.is_text else ""
        return folder / f"{self.rng.randrange(100)}-{self.names}.{self.kind}{packing}"

    @property
    def is_text(self) -> bool:
        return self.kind in ("csv", "jsonl")

    def write(self, path: Path, numbers: list[int]) -> None:
        """A file with these records."""
        path.parent.mkdir(exist_ok=True)
        rows = [LOG[number] for number in numbers]
        self.held[path] = numbers
        if self.kind == "parquet":
            pq.write_table(pa.Table.from_pylist(rows), path, row_group_size=self.rng.randint(1, 50))
            return
        if self.kind == "arrow":
            feather.write_feather(pa.Table.from_pylist(rows), str(path))
            return
        lines = [json.dumps(row) for row in rows]
        if self.kind == "csv":
            lines = [",".join(LOG[0]), *(",".join(map(str, row.values())) for row in rows)]
        text = "".join(f"{line}\n" for line in lines).encode()
        if path.suffix == ".zst":
            text = pa.compress(text, "zstd", asbytes=True)
        path.write_bytes(gzip.compress(text) if path.suffix == ".gz" else text)

    def change(self, learned: int) -> None:
        """Something that leaves the log what it is. learned: how many of its records have been."""
        path = self.rng.choice(list(self.held))
        numbers = self.held[path]
        later = [
            held for held in self.held.values() if held[0] > numbers[-1] and held[0] >= learned
        ]
        match self.rng.randrange(3):
            case 0 if numbers[0] >= learned and len(numbers) > 1:  # split
                cut = self.rng.randrange(1, len(numbers))
                self.write(self.path(), numbers[cut:])
                self.write(path, numbers[:cut])
            case 1 if later and (self.is_text or numbers[0] >= learned):  # append another
                more = self.rng.choice(later)
                [other] = [file for file, found in self.held.items() if found is more]
                self.remove(other)
                self.write(path, numbers + more)
            case _:  # rename, move, compress
                new = self.path()
                if self.is_text:
                    self.write(new, numbers)
                else:
                    new.parent.mkdir(exist_ok=True)
                    new.write_bytes(path.read_bytes())
                    self.held[new] = numbers
                self.remove(path)

    def remove(self, path: Path) -> None:
        """Its records are elsewhere by now."""
        del self.held[path]
        path.unlink()


def learn(shard: Shard, folder: Path, kind: str, batches: int | None) -> None:
    """What a run learns from the folder: so many batches, or all there is."""
    source = FileSource(find_files(str(folder)), READERS[kind])
    source.match_partitions(shard.positions())
    worker = LonelyWorker(
        [shard],
        by_example=True,
        layout=FEATURES.layout,
        model=MODEL,
        partitions=source.partitions(),
    )
    worker.read(
        make_open_stream(source, EXAMPLES, batch_size=BATCH),
        lambda: "land" if worker.stream.batches == batches else None,
    )


def restarted(shard: Shard) -> Shard:
    """As it comes back from a store."""
    shard.seal(0)
    again = new_shard()
    again.apply(shard.export(0))
    return again


def new_shard() -> Shard:
    table = TableSpec(TABLE, MODEL.row_width, AdaGrad(0.1), capacity_rows=200)
    dense = tuple(
        DenseSpec(name, spec.shape, AdaGrad(0.1)) for name, spec in MODEL.dense_shapes().items()
    )
    return Shard(ShardSpec("m", (table,), dense))


@cache
def digest_of_one_file() -> str:
    """The model that the log makes in one file, read in one go."""
    shard = new_shard()
    with tempfile.TemporaryDirectory() as folder:
        files = Files(Path(folder), "csv", random.Random(0))  # noqa: S311
        files.write(Path(folder, "log.csv"), [*range(RECORDS)])
        learn(shard, Path(folder), "csv", None)
    assert shard.positions().popitem()[1] == RECORDS
    return shard.digest()


@pytest.mark.system
@given(
    kind=st.sampled_from(list(READERS)),
    seed=st.integers(0, 2**32 - 1),
    runs=st.lists(
        st.tuples(st.integers(0, 24), st.integers(0, 4), st.none() | st.integers(0, 12)),
        max_size=4,
    ),
)
@settings(max_examples=60, deadline=None)
def test_log_is_read_identically_from_any_file_layout(
    kind: str, seed: int, runs: list[tuple[int, int, int | None]]
) -> None:
    """runs: before each, batches of records are written, and some files changed; then it learns batches."""
    shard, written = new_shard(), 0
    with tempfile.TemporaryDirectory() as folder:
        files = Files(Path(folder), kind, random.Random(seed))  # noqa: S311
        for new, changes, batches in [*runs, (24, 3, None)]:
            files.add(range(written, min(written + new * BATCH, RECORDS)))
            written = min(written + new * BATCH, RECORDS)
            for _ in range(changes if files.held else 0):
                files.change(sum(shard.positions().values()))
            if files.held:
                learn(shard, Path(folder), kind, batches)
                shard = restarted(shard)
    assert sum(shard.positions().values()) == RECORDS
    assert shard.digest() == digest_of_one_file()
