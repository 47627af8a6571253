"""A partition is what its file holds: under whatever name, compressed or not, grown or not."""

from __future__ import annotations

import ctypes
import gzip
from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.file_access.files import find_files, would_include
from trilith.ingest.sources.file_access.fingerprint import HEAD_BYTES
from trilith.ingest.sources.file_source import FileSource, natural_key
from trilith.ingest.sources.formats.columnar import ParquetReader
from trilith.ps.stream import display_name

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator
    from pathlib import Path


def source(folder: Path, known: Collection[str] = ()) -> FileSource:
    """The folder as a later run finds it. known: the names that runs before have left."""
    found = FileSource(find_files(str(folder)), DelimitedReader())
    found.match_partitions(known)
    return found


def write(path: Path, begin: int, end: int) -> None:
    path.write_text("ts,user\n" + "".join(f"{i},u{i % 7}\n" for i in range(begin, end)))


def values(found: FileSource, partition: str, begin: int = 0) -> list[str]:
    return [str(v) for c in found.read(partition, begin) for v in c.columns["ts"].to_pylist()]


@pytest.fixture
def day(tmp_path: Path) -> Path:
    folder = tmp_path / "logs"
    folder.mkdir()
    write(folder / "day.csv", 0, 100)
    return folder


def test_file_keeps_its_partition_name_when_renamed_moved_or_compressed(day: Path) -> None:
    [name] = source(day).partitions()
    assert display_name(name) == "day.csv"
    (day / "old").mkdir()
    (day / "day.csv").rename(day / "old" / "day.csv.1")
    assert source(day, [name]).partitions() == [name]
    (day / "old" / "day.csv.1.gz").write_bytes(
        gzip.compress((day / "old" / "day.csv.1").read_bytes())
    )
    (day / "old" / "day.csv.1").unlink()
    again = source(day, [name])
    assert again.partitions() == [name]
    assert values(again, name, 40) == [str(i) for i in range(40, 100)]


@pytest.mark.parametrize("before", [1, 100, 20_000])
def test_appended_file_keeps_its_partition_name(day: Path, before: int) -> None:
    write(day / "day.csv", 0, before)
    [name] = source(day).partitions()
    write(day / "day.csv", 0, before + 50)
    assert source(day, [name]).partitions() == [name]
    (day / "day.csv").rename(day / "day.csv.1")
    again = source(day, [name])
    assert again.partitions() == [name]
    assert values(again, name, before) == [str(i) for i in range(before, before + 50)]


def test_known_partition_names_override_generated_ones(day: Path) -> None:
    [name] = source(day).partitions()
    write(day / "day.csv", 0, 150)
    found = FileSource(find_files(str(day)), DelimitedReader())
    assert found.partitions() != [name]
    found.match_partitions([name])
    assert found.partitions() == [name]


def test_replaced_log_is_a_new_partition(day: Path) -> None:
    [old] = source(day).partitions()
    write(day / "day.csv", 500, 700)
    found = FileSource(find_files(str(day)), DelimitedReader())
    assert found.match_partitions([old]) == []
    [new] = found.partitions()
    assert (new != old, display_name(new)) == (True, "day.csv")
    assert values(found, new) == [str(i) for i in range(500, 700)]


def test_rotated_log_and_its_successor_are_separate_partitions(day: Path) -> None:
    [old] = source(day).partitions()
    (day / "day.csv").rename(day / "day.csv.1")
    write(day / "day.csv", 100, 200)
    found = source(day, [old])
    assert len(found.partitions()) == 2
    assert values(found, old) == [str(i) for i in range(100)]


def test_duplicate_file_is_skipped_and_reported(day: Path) -> None:
    (day / "day.csv.gz").write_bytes(gzip.compress((day / "day.csv").read_bytes()))
    found = FileSource(find_files(str(day)), DelimitedReader())
    assert [display_name(name) for name in found.partitions()] == ["day.csv"]
    [note] = found.match_partitions(())
    assert "is a copy of" in note


def test_files_in_other_folders_of_a_table_are_not_duplicates(tmp_path: Path) -> None:
    """What the folder says is a column of their records."""
    for country in ("DE", "FR"):
        (tmp_path / f"country={country}").mkdir()
        write(tmp_path / f"country={country}" / "part-0.csv", 0, 100)
    names = source(tmp_path).partitions()
    assert len(names) == 2
    assert source(tmp_path, names).partitions() == names
    assert len(source(tmp_path, names[:1]).partitions()) == 2
    (tmp_path / "country=DE").rename(tmp_path / "country=AT")
    assert set(source(tmp_path, names).partitions()) - set(names)


def test_files_with_the_same_prefix_are_distinguished(day: Path) -> None:
    line = "1,u\n" * HEAD_BYTES
    for name in "ab":
        (day / f"{name}.csv").write_text("ts,user\n" + line + f"2,{name}\n")
    assert len(source(day).partitions()) == 3


def test_empty_file_is_skipped_and_reported(day: Path) -> None:
    (day / "empty.csv").touch()
    write(day / "header.csv", 0, 0)
    found = FileSource(find_files(str(day)), DelimitedReader())
    assert [display_name(name) for name in found.partitions()] == ["day.csv"]
    notes = found.match_partitions(())
    assert len(notes) == 2
    assert all("holds no records" in note for note in notes)


def test_skipped_file_warning_is_returned_only_once(day: Path) -> None:
    (day / "empty.csv").touch()
    found = FileSource(find_files(str(day)), DelimitedReader())
    known = found.partitions()
    found.resume({}, 0)
    assert len(found.match_partitions(known)) == 1
    found.resume({}, 0)
    assert found.match_partitions(known) == []


def test_a_parquet_file_with_only_a_schema_is_skipped_silently(tmp_path: Path) -> None:
    pq.write_table(pa.table({"user": pa.array([], pa.string())}), tmp_path / "empty.parquet")
    found = FileSource(find_files(str(tmp_path)), ParquetReader())
    assert (found.partitions(), found.match_partitions(())) == ([], [])


def test_legacy_partition_name_maps_to_the_file_of_that_name(day: Path) -> None:
    assert source(day, ["day.csv"]).partitions() == ["day.csv"]


def test_deleted_file_is_named_in_the_error(day: Path) -> None:
    [name] = source(day).partitions()
    write(day / "day.csv", 500, 700)
    with pytest.raises(SourceError, match=r"day.csv at record 7: the file is gone"):
        list(source(day).read(name, 7))


@pytest.fixture
def enforced_permissions() -> Iterator[None]:
    """Drop this thread's effective capabilities, which let root read every file."""
    libc = ctypes.CDLL(None)
    header = (ctypes.c_uint32 * 2)(0x20080522, 0)  # version 3 of capget(2), and the calling thread
    sets = (ctypes.c_uint32 * 6)()
    assert libc.capget(header, sets) == 0
    effective, sets[0] = sets[0], 0
    assert libc.capset(header, sets) == 0
    yield
    sets[0] = effective
    assert libc.capset(header, sets) == 0


@pytest.mark.usefixtures("enforced_permissions")
def test_unreadable_file_is_a_partition_that_reports_the_error(day: Path) -> None:
    (day / "day.csv").chmod(0)
    [name] = source(day).partitions()
    with pytest.raises(SourceError, match="permission"):
        list(source(day).read(name, 0))


def test_parquet_files_with_the_same_prefix_are_distinguished_by_their_end(tmp_path: Path) -> None:
    for name, last in (("a", 1), ("b", 2)):
        pq.write_table(pa.table({"ts": [*[0] * 100_000, last]}), tmp_path / f"{name}.parquet")
    found = FileSource(find_files(str(tmp_path)), ParquetReader())
    names = found.partitions()
    assert len({name.partition("@")[2] for name in names}) == 2
    (tmp_path / "b.parquet").rename(tmp_path / "c.parquet")
    again = FileSource(find_files(str(tmp_path)), ParquetReader())
    again.match_partitions(names)
    assert again.partitions() == names


def test_names_are_sorted_in_natural_order() -> None:
    names = ["day-10", "day-2", "day-1", "a", "day-2b"]
    assert sorted(names, key=natural_key) == ["a", "day-1", "day-2", "day-2b", "day-10"]


@pytest.mark.system
def test_object_store_errors_become_source_errors_without_secrets(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "test")
    # Not a name that a bucket can have: refused before anything is sent.
    with pytest.raises(SourceError, match="cannot be listed") as caught:
        find_files("s3://someone:hunter2@bucket/clicks")
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("url", ["data", "data/a.csv", "data/*.csv", "data/**", "*/[a-b]*"])
def test_would_find_predicts_matches_before_the_files_exist(tmp_path: Path, url: str) -> None:
    names = ["data/bad.csv", "data/_bad.csv", "data/store/blocks/x", "bad.csv", "data/a.csv"]
    files = [tmp_path / name for name in names]
    (tmp_path / "data").mkdir()
    reported = {str(file) for file in files if would_include(str(tmp_path / url), file)}
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    assert reported == {file.path for file in find_files(str(tmp_path / url))}
