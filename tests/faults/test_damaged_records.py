"""In every format, a damaged record does not affect other records, and an unreadable file raises SourceError.

The tests use a small sample, or a large one with TRILITH_FAULTS=1 (make faults).
"""

from __future__ import annotations

import json
import os
import random
from collections import Counter
from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.feather as feather
import pyarrow.parquet as pq
import pytest

from tests.seeds import seed_of
from tests.worker.streams import assert_chunk_consistent
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.csv.delimited_text import DelimitedFormat
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.formats.columnar import ArrowReader, ParquetReader
from trilith.ingest.sources.formats.jsonl import JsonLinesReader

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ingest.sources.file_access.reader import Reader

_IS_FULL_RUN = "TRILITH_FAULTS" in os.environ
# About half of these records are mutated.
_RECORDS = 220_000 if _IS_FULL_RUN else 4_000
_FILES = 4_000 if _IS_FULL_RUN else 200
_FILE_RECORDS = 2_000
_COLUMNS = ["ts", "user", "price", "tags", "click"]
_READERS: dict[str, Reader] = {
    "csv": DelimitedReader(select=_COLUMNS, chunk_rows=500),
    "multiline": DelimitedReader(
        DelimitedFormat(newlines_in_values=True, max_record_bytes=5_000), chunk_rows=500
    ),
    "dat": DelimitedReader(
        DelimitedFormat("::", columns=_COLUMNS, header=False, quote=None), chunk_rows=500
    ),
    "jsonl": JsonLinesReader(select=[*_COLUMNS, "user.id"], chunk_rows=500),
    "jsonl-all": JsonLinesReader(chunk_rows=500),
}
# Byte sequences that occur in messy data, or that faulty writers produce.
_AWKWARD_BYTES = [
    b'"', b"'", b"\\", b",", b"::", b"\t", b"\r", b"\0", b"\xff", b"\xed\xa0\xbd", b"\\ud83d", b"\\u0000",
    b"{", b"}", b"[", b"]", b"null", b"NaN", b"-Infinity", b"1e999", b"18446744073709551616", b"9" * 5_000,
    b'{"id": 7}', b'["a", 1, null]', b"true", b"", b" ", b"\x1f", b"\xef\xbb\xbf", "é😀".encode(), b"[" * 3_000,
]  # fmt: skip


def seeded_rng() -> random.Random:
    """Return a random generator, and print its seed so that a failure can be reproduced."""
    seed = seed_of()
    print(f"seed {seed}")
    return random.Random(seed)  # noqa: S311


def valid_record(kind: str, rng: random.Random) -> bytes:
    """Return a valid record in the given format."""
    user, price = f"u{rng.randrange(99)}", rng.randrange(10_000) / 100
    values = [1_700_000_000 + rng.randrange(9_999), user, price, "a|b", rng.randrange(2)]
    if kind.startswith("jsonl"):
        return json.dumps(dict(zip(_COLUMNS, values, strict=True))).encode()
    return ("::" if kind == "dat" else ",").join(map(str, values)).encode()


def mutated(text: bytes, rng: random.Random) -> bytes:
    """Apply one to three random edits to a record, and keep it on one line."""
    for _ in range(rng.randint(1, 3)):
        start = rng.randint(0, len(text))
        end = rng.choice([start, start + 1, start + rng.randrange(20), len(text)])
        replacement = rng.choice(
            [*_AWKWARD_BYTES, rng.randbytes(rng.randrange(4)), text[rng.randint(0, start) : start]]
        )
        text = text[:start] + replacement + text[end:]
    return text.replace(b"\n", b"")


@pytest.mark.parametrize("kind", _READERS)
def test_every_mutated_record_is_parsed_or_rejected(kind: str, tmp_path: Path) -> None:
    rng = seeded_rng()
    reasons: Counter[str] = Counter()
    header = (
        b"" if kind == "dat" or kind.startswith("jsonl") else ",".join(_COLUMNS).encode() + b"\n"
    )
    for _ in range(_RECORDS // _FILE_RECORDS):
        lines = [valid_record(kind, rng) for _ in range(_FILE_RECORDS)]
        bad = {i for i in range(_FILE_RECORDS) if rng.random() < 0.5}
        lines = [mutated(line, rng) if i in bad else line for i, line in enumerate(lines)]
        path = tmp_path / "x"
        path.write_bytes(header + b"\n".join(lines) + b"\n")
        [file] = find_files(str(path))
        chunks = list(_READERS[kind].read(file, 0))
        for chunk in chunks:
            offsets = {*chunk.offsets.tolist(), *(rejected.offset for rejected in chunk.rejected)}
            assert offsets <= set(range(chunk.span.begin, chunk.span.end))
            assert len(offsets) + chunk.skipped == chunk.span.end - chunk.span.begin
            chunk.columns.validate(full=True)
            reasons.update(rejected.reason for rejected in chunk.rejected)
        rejected = {rejected.offset for chunk in chunks for rejected in chunk.rejected}
        ordinals = [i for i, line in enumerate(lines) if line not in {b"", b"\r"}]
        if kind != "multiline":  # there, a quote may join lines
            assert chunks[-1].span.end == len(ordinals)
            assert {ordinals[offset] for offset in rejected} <= bad
    assert len(reasons) < 20, reasons


def is_utf8(value: bytes) -> bool:
    """Return whether the bytes are valid UTF-8."""
    try:
        value.decode()
    except UnicodeDecodeError:
        return False
    return True


def write_columnar(path: Path, table: pa.Table, rng: random.Random) -> None:
    """Write the table as a Parquet or Feather file with a random compression."""
    if path.suffix == ".parquet":
        pq.write_table(
            table, path, row_group_size=700, compression=rng.choice(["none", "snappy", "zstd"])
        )
    else:
        feather.write_feather(
            table, str(path), chunksize=700, compression=rng.choice(["uncompressed", "lz4", "zstd"])
        )


@pytest.mark.parametrize("suffix", ["parquet", "arrow"])
def test_columnar_record_with_invalid_utf8_is_rejected(suffix: str, tmp_path: Path) -> None:
    rng = seeded_rng()
    reader = (ParquetReader if suffix == "parquet" else ArrowReader)(
        select=["user", "tags", "ts", "missing"], chunk_rows=500
    )
    for _ in range(_RECORDS // _FILE_RECORDS):
        users = [
            mutated(b"user", rng) if rng.random() < 0.5 else b"u" for _ in range(_FILE_RECORDS)
        ]
        tags = [[mutated(b"t", rng)] if rng.random() < 0.01 else [] for _ in range(_FILE_RECORDS)]
        times = [rng.getrandbits(63) for _ in range(_FILE_RECORDS)]  # most are beyond the year 9999
        table = pa.table(
            {
                "user": pa.array(users, pa.binary()).view(pa.string()),
                "tags": pa.array(tags, pa.list_(pa.binary())).view(pa.list_(pa.string())),
                "ts": pa.array(times).view(pa.timestamp("us")),
            }
        )
        path = tmp_path / f"x.{suffix}"
        write_columnar(path, table, rng)
        [file] = find_files(str(path))
        chunks = list(reader.read(file, 0))
        for chunk in chunks:
            assert_chunk_consistent(chunk)
        assert {rejected.offset for chunk in chunks for rejected in chunk.rejected} == {
            i for i in range(_FILE_RECORDS) if not all(map(is_utf8, [users[i], *tags[i]]))
        }


@pytest.mark.parametrize("suffix", ["parquet", "arrow"])
def test_a_damaged_file_gives_whole_chunks_or_a_source_error(suffix: str, tmp_path: Path) -> None:
    rng = seeded_rng()
    table = pa.table(
        {
            "user": [f"u{i}é" for i in range(200)],
            "tags": [["a", "bb"][: i % 3] for i in range(200)],
            "seen": [{"id": i, "name": f"x{i}"} for i in range(200)],
            "kind": pa.array([f"c{i % 3}" for i in range(200)]).dictionary_encode(),
        }
    )
    kind = ParquetReader if suffix == "parquet" else ArrowReader
    readers = [kind(), kind(select=["seen.name", "tags", "kind"], chunk_rows=50)]
    path = tmp_path / f"x.{suffix}"
    outcomes: Counter[str] = Counter()
    for _ in range(_FILES):
        write_columnar(path, table, rng)
        data = bytearray(path.read_bytes())
        for _ in range(rng.randint(1, 3)):
            start = rng.randrange(len(data))
            data[start : start + rng.randrange(9)] = rng.choice(
                [rng.randbytes(8), b"\xff" * 8, bytes(8), b""]
            )
        path.write_bytes(data)
        [file] = find_files(str(path))
        try:
            for chunk in rng.choice(readers).read(file, 0):
                assert_chunk_consistent(chunk)
            outcomes["read"] += 1
        except SourceError:
            outcomes["damaged"] += 1
    assert outcomes["damaged"] > _FILES // 4
