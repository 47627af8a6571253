"""Compare Trilith's file readers with pyarrow's, on the same columns and types.

    python -m benchmarks.sources [--quick] [--json FILE]

The benchmark measures records per second for one cached click file. The baselines are pyarrow's streaming readers (open_csv,
open_json, ParquetFile.iter_batches), which track no positions and stop at the first bad record. Rounds alternate, and
results are medians.

`trilith train` then trains on four million records from one CSV file and from 800 consecutive files, in separate
processes. The benchmark reports its speed including file discovery, its peak memory and its open file descriptors.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pyarrow.csv as pc
import pyarrow.json as pj
import pyarrow.parquet as pq

from benchmarks.harness import finish, median, notify, parse_options, seconds
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.formats.columnar import ParquetReader
from trilith.ingest.sources.formats.jsonl import JsonLinesReader

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from benchmarks.harness import Figures
    from trilith.ingest.sources.file_access.reader import Reader

KINDS: Mapping[str, pa.DataType] = {
    "ts": pa.int64(),
    "user": pa.string(),
    "item": pa.int64(),
    "price": pa.float64(),
    "country": pa.string(),
    "click": pa.int64(),
}
_FILES_AT_A_TIME = 100
# How often the descriptors of a run are counted.
_POLL_S = 0.02
SCHEMA = pa.schema(KINDS)
TEXTS = pc.ConvertOptions(column_types=dict.fromkeys(SCHEMA.names, pa.string()))


def clicks(records: int, begin: int = 0) -> pa.Table:
    """A log of clicks with ids, a price and a country, one a second from number begin on."""
    rng = np.random.default_rng(begin)
    users = rng.integers(0, 50_000, records)
    columns = [
        1_700_000_000 + np.arange(begin, begin + records),
        [f"u{user}" for user in users],
        rng.integers(0, 20_000, records),
        np.round(rng.random(records) * 100, 2),
        rng.choice(["DE", "FR", "GB", "US"], records).tolist(),
        (rng.random(records) < 0.3).astype(np.int64),
    ]
    return pa.table(dict(zip(SCHEMA.names, columns, strict=True)), schema=SCHEMA)


def write(table: pa.Table, folder: Path) -> None:
    """The same records as clicks.csv, clicks.jsonl and clicks.parquet."""
    pc.write_csv(table, folder / "clicks.csv", pc.WriteOptions(quoting_style="none"))
    pq.write_table(table, folder / "clicks.parquet")
    with (folder / "clicks.jsonl").open("w") as file:
        file.writelines(json.dumps(record) + "\n" for record in table.to_pylist())


def plain_csv(path: Path) -> int:
    """All columns as text, as our reader has them."""
    with pc.open_csv(path, convert_options=TEXTS) as batches:
        return sum(batch.num_rows for batch in batches)


def plain_json(path: Path) -> int:
    """Columns of known types."""
    options = pj.ParseOptions(explicit_schema=SCHEMA, unexpected_field_behavior="ignore")
    with pj.open_json(path, parse_options=options) as batches:
        return sum(batch.num_rows for batch in batches)


def plain_parquet(path: Path) -> int:
    """Columns as they are stored."""
    with pq.ParquetFile(path) as file:
        return sum(batch.num_rows for batch in file.iter_batches(columns=SCHEMA.names))


def read_with_trilith(path: Path, reader: Reader) -> int:
    """Every chunk of one file."""
    [file] = find_files(str(path))
    return sum(len(chunk.offsets) for chunk in reader.read(file, 0))


def compare_readers(folder: Path, records: int, rounds: int, metrics: Figures) -> None:
    """Each of our readers against the plain one."""
    names = SCHEMA.names
    pairs: dict[str, tuple[Callable[[Path], int], Reader]] = {
        "csv": (plain_csv, DelimitedReader(select=names)),
        "jsonl": (plain_json, JsonLinesReader(select=names)),
        "parquet": (plain_parquet, ParquetReader(select=names)),
    }
    notify(f"{records:,} records{'plain':>12} {'ours':>8}  M records/s")
    for name, (plain, reader) in pairs.items():
        path = folder / f"clicks.{name}"
        if (plain(path), read_with_trilith(path, reader)) != (
            records,
            records,
        ):  # also warms both up
            raise RuntimeError(f"{name}: not every record was read")
        times = [
            (seconds(plain, path), seconds(read_with_trilith, path, reader)) for _ in range(rounds)
        ]
        plain_s, ours_s = (median(list(column)) for column in zip(*times, strict=True))
        notify(f"{name:<16}{records / plain_s / 1e6:12.2f} {records / ours_s / 1e6:8.2f}")
        metrics[f"{name}_vs_pyarrow"] = plain_s / ours_s
        metrics[f"{name}_records_per_s"] = records / ours_s


def write_logs(folder: Path, records: int, files: int) -> None:
    """The same records as one/log.csv, and as so many files in many/."""
    options = pc.WriteOptions(quoting_style="none")
    single, many = folder / "one", folder / "many"
    single.mkdir()
    many.mkdir()
    per_file = records // files
    with pc.CSVWriter(single / "log.csv", SCHEMA, write_options=options) as whole:
        for block in range(0, files, _FILES_AT_A_TIME):
            table = clicks(per_file * min(_FILES_AT_A_TIME, files - block), begin=per_file * block)
            whole.write_table(table)
            for at in range(0, table.num_rows, per_file):
                number = block + at // per_file
                pc.write_csv(table.slice(at, per_file), many / f"log-{number}.csv", options)


@dataclass(frozen=True, slots=True)
class Run:
    """One run of trilith train. wall_s: of the process; learning_s: what it says itself."""

    wall_s: float
    learning_s: float
    rss_bytes: int
    descriptors: int


def train(logs: Path) -> Run:
    """Logistic regression, one example after another."""
    job, outcome = logs.with_suffix(".yaml"), logs.with_suffix(".json")
    features = [{"name": name, "kind": "categorical"} for name in ("user", "item", "country")]
    settings = {
        "job": logs.name,
        "source": {"format": "csv", "path": str(logs)},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "click"},
        "features": [*features, {"name": "price", "kind": "numeric"}],
        "model": {"kind": "logistic"},
        "train": {"grain": "example"},
        "admin": None,
    }
    job.write_text(json.dumps(settings))
    command = [
        sys.executable,
        "-m",
        "trilith",
        "train",
        str(job),
        "--quiet",
        "--json",
        str(outcome),
    ]
    began_s = time.perf_counter()
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    most = 0
    while True:
        ended, status, usage = os.wait4(process.pid, os.WNOHANG)
        if ended:
            break
        with suppress(OSError):
            most = max(most, len(list(Path(f"/proc/{process.pid}/fd").iterdir())))
        time.sleep(_POLL_S)
    wall_s = time.perf_counter() - began_s
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise RuntimeError(f"{' '.join(command)} exited with code {process.returncode}")
    found = json.loads(outcome.read_text())
    return Run(wall_s, found["elapsed_s"], usage.ru_maxrss << 10, most)


def many_files(folder: Path, records: int, files: int, rounds: int, metrics: Figures) -> None:
    """One file against many with the same records."""
    write_logs(folder, records, files)
    pairs = [(train(folder / "one"), train(folder / "many")) for _ in range(rounds)]
    one_s = median([single.learning_s for single, _ in pairs])
    # What takes longer before learning begins, as telling the files apart, counts as well.
    more_s = median([many.wall_s - single.wall_s for single, many in pairs])
    notify(f"{records:,} records  one file: {one_s:.1f} s  {files:,} files: {one_s + more_s:.1f} s")
    metrics["one_file_examples_per_s"] = records / one_s
    metrics["many_files_speed"] = one_s / (one_s + more_s)
    metrics["many_files_rss_ratio"] = median(
        [many.rss_bytes / single.rss_bytes for single, many in pairs]
    )
    metrics["many_files_descriptors"] = max(many.descriptors for _, many in pairs)


def main() -> None:
    """Run it."""
    options = parse_options("Compare file reading with pyarrow, and many files with one.")
    records = 50_000 if options.quick else 1_000_000
    metrics: Figures = {}
    with tempfile.TemporaryDirectory() as folder:
        write(clicks(records), Path(folder))
        compare_readers(Path(folder), records, 3 if options.quick else 11, metrics)
        if options.quick:
            many_files(Path(folder), 100_000, 20, 1, metrics)
        else:
            many_files(Path(folder), 4_000_000, 800, 3, metrics)
    finish(options, metrics)


if __name__ == "__main__":
    main()
