"""Laws that hold for every file format, wherever its files lie."""

from __future__ import annotations

import json
import os
from typing import TYPE_CHECKING

import fsspec
import pyarrow as pa
import pyarrow.feather as feather
import pyarrow.parquet as pq
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.ingest.sources.formats import READERS, compressed, open_source, write
from tests.ingest.sources.reading import files, flatten_chunks, read
from tests.worker.streams import assert_chunk_consistent
from trilith.ingest.errors import SourceError, SourceSpecError
from trilith.ingest.sources.checks.missing_columns import find_missing_columns
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.formats.columnar import ArrowReader, ParquetReader
from trilith.ingest.sources.formats.jsonl import JsonLinesReader

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from trilith.ingest.stream.events import EventChunk
    from trilith.ingest.stream.source import Source


def read_until_error(path: Path, error: str) -> Callable[[Source], list[EventChunk]]:
    def run(source: Source) -> list[EventChunk]:
        chunks: list[EventChunk] = []
        with pytest.raises(SourceError, match=error):
            chunks.extend(source.read(path.name, 0))
        for chunk in chunks:
            assert_chunk_consistent(chunk)
        return chunks

    return run


@pytest.mark.parametrize("name", READERS)
@given(n=st.integers(1, 40), begin=st.integers(0, 40), chunk_rows=st.integers(1, 12))
@settings(
    max_examples=25,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
def test_reading_from_an_offset_returns_the_tail_of_a_full_read(
    name: str, tmp_path: Path, n: int, begin: int, chunk_rows: int
) -> None:
    path = tmp_path / f"{n}.{name}"
    write(path, n)
    rows, rejected = flatten_chunks(read(open_source(path, 100)))
    begin = min(begin, n)
    chunks = read(open_source(path, chunk_rows), begin)
    assert flatten_chunks(chunks) == (
        [row for row in rows if row[0] >= begin],
        [r for r in rejected if r.offset >= begin],
    )
    if chunks:
        assert chunks[0].span.begin == begin
        assert chunks[-1].span.end == n
        assert all(chunk.span.end - chunk.span.begin <= chunk_rows for chunk in chunks)


@pytest.mark.parametrize("name", READERS)
def test_a_position_beyond_the_end_is_an_error(name: str, tmp_path: Path) -> None:
    path = tmp_path / f"x.{name}"
    write(path, 10)
    with pytest.raises(SourceError, match="truncated to 10 records"):
        read(open_source(path, 4), 11)


@pytest.mark.parametrize("name", READERS)
def test_a_missing_file_is_an_error(name: str, tmp_path: Path) -> None:
    with pytest.raises(SourceError, match="no such file or folder"):
        open_source(tmp_path / f"x.{name}", 4)


@pytest.mark.parametrize("name", READERS)
def test_an_empty_file_has_no_records(name: str, tmp_path: Path) -> None:
    path = tmp_path / f"x.{name}"
    for data in (b"", compressed(path, b"")):
        path.write_bytes(data)
        assert read(open_source(path, 4)) == []
        with pytest.raises(SourceError, match="truncated to 0 records"):
            read(open_source(path, 4), 1)


@pytest.mark.parametrize("name", READERS)
def test_a_file_with_a_header_only_has_no_records(name: str, tmp_path: Path) -> None:
    path = tmp_path / f"x.{name}"
    write(path, 0)
    assert read(open_source(path, 4)) == []


@pytest.mark.parametrize("name", ["csv.gz", "csv.zst", "jsonl.gz"])
def test_records_before_a_truncation_are_read(name: str, tmp_path: Path) -> None:
    path = tmp_path / f"x.{name}"
    numbers = [i * 2_654_435_761 % 2**32 for i in range(60_000)]
    lines = [json.dumps({"a": x}) if "jsonl" in name else f"{x}" for x in numbers]
    head = [] if "jsonl" in name else ["a"]
    whole = compressed(path, "\n".join([*head, *lines, ""]).encode())
    path.write_bytes(whole[: len(whole) // 2])
    chunks = read_until_error(path, "truncated or damaged from here on")(open_source(path, 1_000))
    found = [int(str(a)) for chunk in chunks for a in chunk.columns["a"].to_pylist()]
    assert len(found) > 10_000
    assert found == numbers[: len(found)]


@pytest.mark.parametrize("name", ["parquet", "arrow"])
def test_a_truncated_columnar_file_is_an_error(name: str, tmp_path: Path) -> None:
    path = tmp_path / f"x.{name}"
    write(path, 1_000)
    path.write_bytes(path.read_bytes()[:-100])
    assert read_until_error(path, "damaged or incomplete")(open_source(path, 100)) == []


def test_compression_that_does_not_match_the_extension_is_an_error(tmp_path: Path) -> None:
    path = tmp_path / "x.csv.gz"
    path.write_text("a,b\n1,2\n")
    assert read_until_error(path, "damaged")(files(path, DelimitedReader())) == []


def test_a_folder_or_a_glob_is_one_partition_per_file(tmp_path: Path) -> None:
    for name in ("b.csv", "a.csv", "c.tsv", "_SUCCESS", ".hidden"):
        (tmp_path / name).write_text("a,b\n1,2\n")
    assert files(tmp_path, DelimitedReader()).partitions() == ["a.csv", "b.csv", "c.tsv"]
    assert files(tmp_path / "*.csv", DelimitedReader()).partitions() == ["a.csv", "b.csv"]
    with pytest.raises(SourceError, match="no file matches"):
        files(tmp_path / "*.txt", DelimitedReader())
    (tmp_path / "empty").mkdir()
    with pytest.raises(SourceError, match="holds no files"):
        files(tmp_path / "empty", DelimitedReader())


def test_other_file_systems_are_read(tmp_path: Path) -> None:
    memory = fsspec.filesystem("memory")
    write(tmp_path / "x.csv", 10)
    write(tmp_path / "x.parquet", 10)
    write(tmp_path / "x.arrow", 10)
    for name in ("csv", "parquet", "arrow"):
        memory.pipe(f"/formats/x.{name}", (tmp_path / f"x.{name}").read_bytes())
        source = open_source(f"memory://formats/x.{name}", 4)
        assert flatten_chunks(read(source)) == flatten_chunks(
            read(open_source(tmp_path / f"x.{name}", 4))
        )
    with pytest.raises(SourceSpecError, match="nope"):
        files("nope://x", DelimitedReader())


def test_columnar_files_keep_their_types_and_support_column_selection(tmp_path: Path) -> None:
    write(tmp_path / "x.parquet", 10)
    write(tmp_path / "x.arrow", 10)
    for source in (
        files(tmp_path / "x.parquet", ParquetReader(select=["a"])),
        files(tmp_path / "x.arrow", ArrowReader(select=["a"])),
    ):
        assert all(chunk.columns.schema.field("a").type == pa.int64() for chunk in read(source))
        assert read(source)[0].columns.schema.names == ["a"]
    with pytest.raises(SourceError, match="no column z; it has a, b"):
        read(files(tmp_path / "x.arrow", ArrowReader(select=["z"])))


def test_arrow_columns_outlive_the_reader(tmp_path: Path) -> None:
    write(tmp_path / "x.arrow", 10)
    chunks = list(files(tmp_path / "x.arrow", ArrowReader()).read("x.arrow", 0))
    assert [a for chunk in chunks for a in chunk.columns["a"].to_pylist()] == list(range(10))


@pytest.mark.parametrize(
    "name", ["exp [v2]", "what? now", "a::b", "50% of #1", "données à trier", "*", " ", "~", os.fsdecode(b"caf\xe9")]
)  # fmt: skip
def test_existing_path_is_not_treated_as_a_glob(name: str, tmp_path: Path) -> None:
    folder = tmp_path / name
    folder.mkdir()
    (tmp_path / "vother").mkdir()
    write(folder / "[x].csv", 3)
    write(folder / "y.csv", 4)
    assert files(folder, DelimitedReader()).partitions() == ["[x].csv", "y.csv"]
    assert files(folder / "[x].csv", DelimitedReader()).partitions() == ["[x].csv"]
    assert files(f"file://{folder}/y.csv", DelimitedReader()).partitions() == ["y.csv"]
    assert files(folder / "?.csv", DelimitedReader()).partitions() == ["y.csv"]
    (found,) = files(folder / "y.csv", DelimitedReader()).read("y.csv", 0)
    assert found.span.end == 4


def test_file_names_with_arbitrary_bytes_become_storable_strings(tmp_path: Path) -> None:
    path = tmp_path / os.fsdecode(b"caf\xe9.csv")
    write(path, 3)
    source = files(path, DelimitedReader(select=["z"]))
    assert source.partitions() == [r"caf\xe9.csv"]
    with pytest.raises(SourceError) as caught:
        read(source)
    str(caught.value).encode()


@pytest.mark.parametrize("name", READERS)
def test_columns_missing_from_all_files_are_detected_before_reading(
    name: str, tmp_path: Path
) -> None:
    for i, n in enumerate((0, 10)):
        write(tmp_path / f"{i}.{name}", n)
    (tmp_path / f"2.{name}").write_bytes(b"\xff\x00" * 10)
    found = find_files(str(tmp_path))
    assert find_missing_columns(found, READERS[name](100), ["a", "b"])[0] == []
    missing, known = find_missing_columns(found, READERS[name](100), ["a", "z"])
    assert missing == ["z"]
    assert {"a", "b"} <= set(known)


def test_json_member_is_searched_for_in_all_lines(tmp_path: Path) -> None:
    lines = [json.dumps({"a": i, "u": {"id": 1}}) for i in range(100_000)]
    (tmp_path / "1.jsonl").write_text("\n".join(lines))
    (tmp_path / "2.jsonl").write_text("\n".join([*lines, json.dumps({"später": 1})]))
    wanted = ["a", "u.id", "später", "nowhere", "u.nothing"]
    missing, _ = find_missing_columns(find_files(str(tmp_path)), JsonLinesReader(), wanted)
    assert missing == ["nowhere", "u.nothing"]


@pytest.mark.parametrize("name", ["parquet", "arrow"])
def test_members_of_stored_structs_have_dotted_names(name: str, tmp_path: Path) -> None:
    path = tmp_path / f"x.{name}"
    table = pa.table(
        {
            "user": [{"id": 1, "home": {"city": "Ulm"}}, None],
            "shown": [[{"id": 7}, {"id": 8}], None],
            "user.name": ["x", "y"],
        }
    )
    if name == "parquet":
        pq.write_table(table, path)
    else:
        feather.write_feather(table, str(path))
    reader = ParquetReader if name == "parquet" else ArrowReader
    names = ["user.home.city", "shown.id", "user.name", "user.nothing", "user"]
    (chunk,) = read(files(path, reader(select=names)))
    assert chunk.columns.to_pydict() == {
        "user.home.city": ["Ulm", None],
        "shown.id": [[7, 8], None],
        "user.name": ["x", "y"],
        "user.nothing": [None, None],
        "user": [{"id": 1, "home": {"city": "Ulm"}}, None],
    }


@pytest.mark.parametrize("suffix", ["csv", "jsonl"])
@pytest.mark.parametrize(
    ("kind", "advice"),
    [("csv.gz", "add .gz"), ("csv.zst", "add .zst"), ("parquet", "format: parquet")],
)
def test_binary_file_with_the_wrong_extension_is_reported_with_its_format(
    tmp_path: Path, suffix: str, kind: str, advice: str
) -> None:
    write(tmp_path / f"a.{kind}", 5)
    (tmp_path / f"a.{kind}").rename(tmp_path / f"b.{suffix}")
    with pytest.raises(SourceError, match=advice):
        read(open_source(tmp_path / f"b.{suffix}"))


@pytest.mark.parametrize("suffix", ["parquet", "arrow"])
def test_duplicate_column_is_allowed_if_it_is_not_read(tmp_path: Path, suffix: str) -> None:
    numbers = pa.array([1, 2])
    table = pa.Table.from_arrays([numbers, numbers, numbers], names=["a", "b", "b"])
    path = tmp_path / f"x.{suffix}"
    if suffix == "parquet":
        pq.write_table(table, path)
    else:
        feather.write_feather(table, str(path))
    reader = ParquetReader if suffix == "parquet" else ArrowReader
    assert flatten_chunks(read(files(path, reader(select=["a"]))))[0] == [
        (0, {"a": 1}),
        (1, {"a": 2}),
    ]
    for select in (["a", "b"], None):
        with pytest.raises(SourceError, match="has duplicate column names: b"):
            read(files(path, reader(select=select)))


@pytest.mark.parametrize(
    ("begins", "reported"),
    [
        (b"\x1f\x8b\x08", "add .gz to its name"),
        (b"PK\x03\x04", "save its sheet as CSV"),
        (b"PAR1\x15", "set source.format: parquet"),
        (b"Obj\x01", "is an Avro file"),
        (b"SQLite format 3\0", "export the table as CSV"),
    ],
)
def test_text_readers_name_the_format_of_a_binary_file(
    tmp_path: Path, begins: bytes, reported: str
) -> None:
    file = tmp_path / "clicks.csv"
    file.write_bytes(begins + bytes(range(256)))
    for reader in (DelimitedReader(), JsonLinesReader()):
        with pytest.raises(SourceError, match=reported):
            list(reader.read(find_files(str(file))[0], 0))
