"""Files that others write to while they are read: all records there were, or a named error."""

from __future__ import annotations

import gzip
import os
import random
from functools import cache
from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.feather as feather
import pyarrow.parquet as pq
import pytest

from tests.ingest.sources.formats import READERS, open_source, write
from tests.ingest.sources.reading import files, flatten_chunks, read
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.ingest.sources.text.last_line import LastLinePolicy

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

_ROWS = 40_000


@cache
def long_texts() -> list[str]:
    rng = random.Random(1)  # noqa: S311
    return [f"{rng.getrandbits(160):040x}" for _ in range(_ROWS)]


def write_long(path: Path) -> None:
    """_ROWS records in several blocks, row groups or batches, which do not compress well."""
    texts = long_texts()
    if path.suffix == ".parquet":
        pq.write_table(pa.table({"a": texts}), path, row_group_size=4_000)
    elif path.suffix == ".arrow":
        table = pa.table({"a": texts})
        feather.write_feather(table, str(path), compression="uncompressed", chunksize=4_000)
    elif path.suffix == ".jsonl":
        path.write_text("".join(f'{{"a": "{text}"}}\n' for text in texts))
    else:
        data = "\n".join(["a", *texts, ""]).encode()
        path.write_bytes(gzip.compress(data, 1) if path.suffix == ".gz" else data)


def truncate_file(path: Path) -> None:
    os.truncate(path, 1_000)


def overwrite(path: Path) -> None:
    size = path.stat().st_size
    with path.open("r+b") as file:
        file.write(bytes(size))


def rewrite(path: Path) -> None:
    path.write_bytes(path.read_bytes().replace(b"1", b"2"))


def delete(path: Path) -> None:
    path.unlink()


def replace(path: Path) -> None:
    other = path.with_name("other")
    other.write_bytes(b"something else")
    other.replace(path)


@pytest.mark.parametrize("change", [truncate_file, overwrite, rewrite])
@pytest.mark.parametrize("name", ["csv", "csv.gz", "jsonl", "parquet", "arrow"])
def test_file_modified_during_reading_raises_a_clear_error(
    name: str, change: Callable[[Path], None], tmp_path: Path
) -> None:
    path = tmp_path / f"x.{name}"
    write_long(path)
    reading = open_source(path, 1_000).read(path.name, 0)
    seen = next(reading).span.end
    change(path)
    with pytest.raises(SourceError, match="another process") as caught:  # noqa: PT012
        for chunk in reading:
            seen = chunk.span.end
    assert caught.value.offset >= seen
    assert seen < _ROWS


@pytest.mark.parametrize("change", [delete, replace])
@pytest.mark.parametrize("name", ["csv", "csv.gz", "jsonl", "parquet", "arrow"])
def test_a_file_that_is_deleted_or_replaced_is_read_as_it_was_opened(
    name: str, change: Callable[[Path], None], tmp_path: Path
) -> None:
    path = tmp_path / f"x.{name}"
    write_long(path)
    reading = open_source(path, 1_000).read(path.name, 0)
    next(reading)
    change(path)
    *_, last = reading
    assert last.span.end == _ROWS


def test_records_that_are_appended_while_a_log_is_read_are_read(tmp_path: Path) -> None:
    path = tmp_path / "x.csv"
    write_long(path)
    reading = open_source(path, 1_000).read(path.name, 0)
    next(reading)
    with path.open("a") as file:
        file.write("x\n" * 1_000)
    *_, last = reading
    assert last.span.end == _ROWS + 1_000


@pytest.mark.parametrize(
    ("name", "head", "whole", "half"),
    [
        ("csv", b"a,b\n1,2\n", b"3,4", b"3"),
        ("csv.gz", b"a,b\n1,2\n", b"3,4", b"3"),
        ("jsonl", b'{"a": 1}\n', b'{"a": 2}', b'{"a": 2'),
    ],
)
def test_complete_last_line_without_a_newline_is_read(
    name: str, head: bytes, whole: bytes, half: bytes, tmp_path: Path
) -> None:
    path = tmp_path / f"x.{name}"
    pack = gzip.compress if name.endswith("gz") else bytes
    path.write_bytes(pack(head + whole))
    source = open_source(path, 100)
    assert len(flatten_chunks(read(source))[0]) == 2
    assert read(source, 2) == []
    path.write_bytes(pack(head + half))
    rows, rejected = flatten_chunks(read(source))
    assert (len(rows), rejected) == (1, [])
    path.write_bytes(pack(head + whole + b"\n"))
    assert [offset for offset, _ in flatten_chunks(read(source, 1))[0]] == [1]


def test_last_line_waits_for_its_newline_while_the_file_is_written(tmp_path: Path) -> None:
    path = tmp_path / "x.csv"
    source = files(_touch(path), DelimitedReader())
    with path.open("w") as file:
        file.write("a,b\n1,2\n3,4")
        file.flush()
        assert len(flatten_chunks(read(source))[0]) == 1
        assert read(source, 2) == []  # it was whole when it was read, and is longer now
        file.write("5\n")
        file.flush()
        assert [row for _, row in flatten_chunks(read(source, 1))[0]] == [{"a": "3", "b": "45"}]


def test_incomplete_last_json_line_is_held_back(tmp_path: Path) -> None:
    path = _touch(tmp_path / "x.jsonl")
    path.write_text('{"a": 1}\n{"a": ')
    assert len(flatten_chunks(read(files(path, JsonLinesReader())))[0]) == 1


@pytest.mark.parametrize("name", READERS)
def test_permission_error_names_the_file(name: str, tmp_path: Path) -> None:
    path = tmp_path / f"x.{name}"
    write(path, 10)
    source = open_source(path, 100)
    path.unlink()
    path.mkdir()  # root may read anything but a folder
    with pytest.raises(SourceError, match=f"cannot open .*{name}"):
        read(source)


def _touch(path: Path) -> Path:
    path.touch()
    return path


@pytest.mark.parametrize(("name", "half"), [("csv", "a,b\n1,2\n3"), ("jsonl", '{"a": 1}\n{"a": ')])
def test_partial_last_line_is_reported_or_rejected_if_the_file_is_final(
    name: str, half: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = _touch(tmp_path / f"x.{name}")
    path.write_text(half)
    reader = DelimitedReader if name == "csv" else JsonLinesReader
    assert flatten_chunks(read(files(path, reader())))[1] == []
    assert "ends with an incomplete record, which will be read once" in caplog.text
    rows, rejected = flatten_chunks(
        read(files(path, reader(last_lines=LastLinePolicy(are_final=True))))
    )
    assert ([offset for offset, _ in rows], [record.offset for record in rejected]) == ([0], [1])
