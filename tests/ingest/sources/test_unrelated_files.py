"""Files of a folder that are no part of the log, and columns that are called otherwise."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.ingest.sources.reading import rows
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.checks.unrelated_files import (
    DataFileFinder,
    RelatedFilesReader,
    attached_rename_warning,
)
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.sources.followed_files import FollowedFiles
from trilith.ingest.sources.formats.columnar import ParquetReader
from trilith.ingest.sources.formats.jsonl import JsonLinesReader

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ingest.sources.file_access.reader import Reader

WANTED = ["at", "user", "clicked"]
LOG: dict[str, tuple[Reader, bytes]] = {
    "csv": (DelimitedReader(select=WANTED), b"at,user,clicked\n1,a,0\n"),
    "jsonl": (JsonLinesReader(select=WANTED), b'{"at": 1, "user": "a", "clicked": 0}\n'),
}
STRANGERS = {
    "README.txt": b"Clicks of March.\nAsk the shop.\n",
    "day.csv.md5": b"d41d8cd98f00b204e9800998ecf8427e  day.csv\n",
    "manifest.json": b'{"files": ["day.csv"], "rows": 40}\n',
    "photo.png": b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR\0\0",
    "users.csv": b"user,country\na,DE\nb,FR\n",
}


def log_of(folder: Path, reader: Reader) -> FileSource:
    found = find_files(str(folder))

    def make_reader(names: list[str]) -> Reader:
        return type(reader)(select=names)

    related = RelatedFilesReader(reader, WANTED, ["at", "clicked"], lambda: found, make_reader)
    return FileSource(found, related)


def write_events(path: Path, header: str, first: int = 0) -> None:
    lines = (f"{1_700_000_000 + n},u{n % 9},{n % 2}\n" for n in range(first, first + 40))
    path.write_text(f"{header}\n" + "".join(lines))


@pytest.mark.parametrize("kind", LOG)
@pytest.mark.parametrize("name", STRANGERS)
@pytest.mark.parametrize("place", ["0-", "z-"])
def test_unrelated_file_is_reported_once_and_skipped(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, kind: str, name: str, place: str
) -> None:
    reader, text = LOG[kind]
    (tmp_path / f"day.{kind}").write_bytes(text)
    (tmp_path / f"{place}{name}").write_bytes(STRANGERS[name])
    source = log_of(tmp_path, reader)
    assert [row["user"] for row in rows(source)] == [row["user"] for row in rows(source)] == ["a"]
    reported = [*source.match_partitions(()), *(record.getMessage() for record in caplog.records)]
    assert len(reported) == 1
    assert f"{place}{name} " in reported[0]
    assert "is skipped" in reported[0]


def test_checksum_files_are_reported_in_one_line(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for day in range(3):
        for name in (f"day-{day}.csv", f"day-{day}.csv.md5"):
            (tmp_path / name).write_text("at,user,clicked\n")
    (tmp_path / "alone.md5").write_text("at,user,clicked\n")
    find = DataFileFinder(str(tmp_path))
    names = ["alone.md5", "day-0.csv", "day-1.csv", "day-2.csv"]
    assert [file.partition for file in find()] == [file.partition for file in find()] == names
    [reported] = [record.getMessage() for record in caplog.records]
    assert reported.startswith("skipping 3 checksum files, such as ")


def test_non_parquet_files_are_skipped_and_corrupt_parquet_is_an_error(
    tmp_path: Path,
) -> None:
    table = pa.table({"at": [1], "user": ["a"], "clicked": [0]})
    pq.write_table(table, tmp_path / "day-1.parquet")
    for name, text in STRANGERS.items():
        (tmp_path / name).write_bytes(text)
    assert len(rows(log_of(tmp_path, ParquetReader(select=WANTED)))) == 1
    whole = (tmp_path / "day-1.parquet").read_bytes()
    (tmp_path / "day-2.parquet").write_bytes(whole[: len(whole) // 2])
    with pytest.raises(SourceError, match=r"day-2\.parquet is damaged"):
        rows(log_of(tmp_path, ParquetReader(select=WANTED)))


def test_log_file_without_its_header_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "day-1.csv").write_text("at,user,clicked\n1,a,0\n")
    (tmp_path / "day-2.csv").write_text("2,b,0\n3,c,1\n")
    with pytest.raises(SourceError, match="set header: false"):
        rows(log_of(tmp_path, LOG["csv"][0]))


def test_file_without_the_label_column_is_still_part_of_the_log(tmp_path: Path) -> None:
    (tmp_path / "day-1.jsonl").write_text('{"at": 1, "user": "a", "clicked": 1}\n')
    (tmp_path / "day-2.jsonl").write_text('{"at": 2, "user": "b"}\n')
    found = find_files(str(tmp_path))
    reader = RelatedFilesReader(LOG["jsonl"][0], WANTED, ["clicked"], lambda: found)
    assert [row["user"] for row in rows(FileSource(found, reader))] == ["a", "b"]


def test_source_without_a_matching_file_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "users.csv").write_text("id,country\na,DE\n")
    with pytest.raises(SourceError, match="has no column at, user, clicked"):
        rows(log_of(tmp_path, LOG["csv"][0]))


@pytest.mark.parametrize("other", ["user_id", "userId", "the user"])
def test_renamed_column_is_an_error_with_its_likely_name(tmp_path: Path, other: str) -> None:
    (tmp_path / "day-1.csv").write_text("at,user,shop_user,clicked\n1,a,s,0\n")
    (tmp_path / "day-2.csv").write_text(f"at,{other},shop_user,clicked\n2,b,s,0\n")
    source = log_of(tmp_path, LOG["csv"][0])
    note = f"day-2.csv has no column user; it has {other},"
    with pytest.raises(SourceError, match=note):
        rows(source)
    heads = [next(source.preview(name)) for name in source.partitions()]
    assert [note in (attached_rename_warning(head) or "") for head in heads] == [False, True]


def test_uppercase_parquet_column_is_an_error(tmp_path: Path) -> None:
    for day, name in enumerate(("user", "USER")):
        table = pa.table({"at": [day], name: ["a"], "clicked": [0]})
        pq.write_table(table, tmp_path / f"day-{day}.parquet")
    with pytest.raises(SourceError, match=r"day-1\.parquet has no column user; it has USER,"):
        rows(log_of(tmp_path, ParquetReader(select=WANTED)))


@pytest.mark.parametrize("header", ["ts,user,y", "at,user,y", "at,customer,clicked", "ts,uid,y"])
@pytest.mark.parametrize("name", ["day-0.csv", "day-2.csv"])
def test_columns_with_unlike_names_are_recognized_by_their_values(
    tmp_path: Path, header: str, name: str
) -> None:
    write_events(tmp_path / "day-1.csv", "at,user,clicked")
    write_events(tmp_path / name, header, first=40)
    with pytest.raises(SourceError, match=f"{name} has no column"):
        rows(log_of(tmp_path, LOG["csv"][0]))

    (tmp_path / name).rename(tmp_path / f"_{name}")
    assert len(rows(log_of(tmp_path, LOG["csv"][0]))) == 40


def test_stray_files_do_not_stall_a_followed_folder(tmp_path: Path) -> None:
    reader, text = LOG["jsonl"]
    (tmp_path / "day-1.jsonl").write_bytes(text)
    (tmp_path / "day-2.jsonl").write_bytes(text.replace(b"user", b"user_id"))
    (tmp_path / "manifest.json").write_bytes(STRANGERS["manifest.json"])
    found = find_files(str(tmp_path))
    related = RelatedFilesReader(reader, WANTED, ["at", "clicked"], lambda: found)
    source = FollowedFiles(related, lambda: found)
    data, renamed, manifest = (source.read(name, 0) for name in source.partitions())
    assert list(manifest) == []
    with pytest.raises(SourceError, match="it has user_id"):
        next(renamed)
    assert next(data).columns.num_rows == 1


def test_lookup_table_with_a_date_and_a_flag_is_skipped(tmp_path: Path) -> None:
    write_events(tmp_path / "day-1.csv", "at,user,clicked")
    lines = (f"u{n},2024-01-0{n + 1},{n % 2}\n" for n in range(9))
    (tmp_path / "users.csv").write_text("user,joined,is_member\n" + "".join(lines))
    assert len(rows(log_of(tmp_path, LOG["csv"][0]))) == 40


def test_trained_file_may_keep_its_old_column_names(tmp_path: Path) -> None:
    write_events(tmp_path / "day-1.csv", "at,user_id,clicked")
    write_events(tmp_path / "day-2.csv", "at,user,clicked", first=40)
    source = log_of(tmp_path, LOG["csv"][0])
    old, _ = source.partitions()
    source.resume({old: 40}, None)
    assert len(rows(source)) == 80
    source.resume({old: 39}, None)
    with pytest.raises(SourceError, match="has no column user"):
        rows(source)


@pytest.mark.parametrize(
    ("early", "late"),
    [
        ("user_agent", "user_agent,user"),  # added beside a column with a similar name
        ("user", "country"),  # dropped, while an unlike column is added
        ("user", "user_agent,user"),
    ],
)
def test_added_or_dropped_column_is_no_renaming(tmp_path: Path, early: str, late: str) -> None:
    for day, names in enumerate((early, late)):
        values = ",".join(f"{name}-1" for name in names.split(","))
        (tmp_path / f"day-{day}.csv").write_text(f"at,clicked,{names}\n{day},0,{values}\n")
    assert len(rows(log_of(tmp_path, LOG["csv"][0]))) == 2


def test_column_added_in_later_files_is_not_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "day-1.csv").write_text("at,clicked,shop\n1,0,s\n")
    (tmp_path / "day-2.csv").write_text("at,clicked,shop,user\n2,0,s,b\n")
    assert [row["user"] for row in rows(log_of(tmp_path, LOG["csv"][0]))] == [None, "b"]
    assert not caplog.records
