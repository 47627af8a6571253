"""Files of records in every format, and their readers."""

from __future__ import annotations

import gzip
import json
from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.feather as feather
import pyarrow.parquet as pq

from tests.ingest.sources.reading import files
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.csv.delimited_text import DelimitedFormat
from trilith.ingest.sources.formats.columnar import ArrowReader, ParquetReader
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.ingest.sources.ordering.ordered import OrderedReader

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.ingest.stream.source import Source


# Readers by the suffix of the files they read; the argument is chunk_rows.
READERS: dict[str, Callable[[int], Reader]] = {
    "csv": lambda n: DelimitedReader(chunk_rows=n),
    "csv.gz": lambda n: DelimitedReader(chunk_rows=n),
    "csv.zst": lambda n: DelimitedReader(chunk_rows=n),
    "dat": lambda n: DelimitedReader(
        DelimitedFormat("::", columns=["a", "b"], header=False, quote=None), chunk_rows=n
    ),
    "multiline.csv": lambda n: DelimitedReader(
        DelimitedFormat(newlines_in_values=True), chunk_rows=n
    ),
    "jsonl": lambda n: JsonLinesReader(chunk_rows=n),
    "jsonl.gz": lambda n: JsonLinesReader(chunk_rows=n),
    "parquet": lambda n: ParquetReader(chunk_rows=n),
    "arrow": lambda n: ArrowReader(chunk_rows=n),
    "arrows": lambda n: ArrowReader(chunk_rows=n),
    "ordered.csv": lambda n: OrderedReader(DelimitedReader(chunk_rows=3), "a", chunk_rows=n),
}


def open_source(path: Path | str, chunk_rows: int = 100) -> Source:
    """The files of a path, by the reader of their suffix."""
    suffix = str(path).rpartition("/")[2].partition(".")[2]
    return files(path, READERS[suffix](chunk_rows))


def compressed(path: Path, data: bytes) -> bytes:
    if path.suffix == ".gz":
        return gzip.compress(data)
    if path.suffix == ".zst":
        return bytes(pa.compress(data, codec="zstd", asbytes=True))
    return data


def arrow_stream(table: pa.Table) -> bytes:
    """A table as a compressed Arrow IPC stream, in batches of four records."""
    sink = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(compression="lz4")
    with pa.ipc.new_stream(sink, table.schema, options=options) as stream:
        stream.write_table(table, max_chunksize=4)
    return sink.getvalue().to_pybytes()


def write(path: Path, n: int) -> None:
    """n records; in the text formats every fifth is malformed and blank lines lie about."""
    name = path.name
    lines: list[str] = []
    if "jsonl" in name:
        for i in range(n):
            lines += ["not json" if i % 5 == 4 else json.dumps({"a": i, "b": f"x{i}"})]
            lines += [""] if i % 7 == 0 else []
    elif "csv" in name or "dat" in name:
        mark = "::" if "dat" in name else ","
        lines = [] if "dat" in name else ["a,b"]
        for i in range(n):
            value = f'"x\n{i}"' if "multiline" in name else f"x{i}"
            lines += ["bad" if i % 5 == 4 else f"{i * 7 % 10}{mark}{value}"]
            lines += [""] if i % 7 == 0 else []
    else:
        table = pa.table({"a": list(range(n)), "b": [f"x{i}" for i in range(n)]})
        if "parquet" in name:
            pq.write_table(table, path, row_group_size=4)
        elif "arrows" in name:
            path.write_bytes(arrow_stream(table))
        else:
            feather.write_feather(table, str(path), compression="uncompressed", chunksize=4)
        return
    path.write_bytes(compressed(path, "".join(f"{line}\n" for line in lines).encode()))
