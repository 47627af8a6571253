"""A source in the order of a column."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from tests.ingest.sources.reading import files, read
from trilith.ingest.arrow import filter_rows
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.ingest.sources.ordering.ordered import OrderedReader

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.stream.events import EventChunk


def ordered(tmp_path: Path, text: str) -> tuple[list[str], list[tuple[int, str]]]:
    (tmp_path / "x.csv").write_text(f"t,v\n{text}")
    chunks = read(files(tmp_path / "x.csv", OrderedReader(DelimitedReader(), "t", chunk_rows=2)))
    values = [str(v) for chunk in chunks for v in chunk.columns["v"].to_pylist()]
    return values, [(r.offset, r.reason) for chunk in chunks for r in chunk.rejected]


def test_sort_is_numeric_and_stable_with_rejected_records_last(tmp_path: Path) -> None:
    values, rejected = ordered(tmp_path, "100,a\n9,b\nx,c\n100,d\nbad\n-1,e\n,f\n")
    assert values == ["e", "b", "a", "d"]
    assert rejected == [
        (4, "t has no value to order by"),
        (5, "fewer than 2 fields"),
        (6, "t has no value to order by"),
    ]


def test_floats_and_iso_times_are_sorted(tmp_path: Path) -> None:
    assert ordered(tmp_path, "10.5,a\n9,b\n1e1,c\n")[0] == ["b", "c", "a"]
    assert ordered(tmp_path, "2024-10-02T00:00Z,a\n2024-09-30T00:00Z,b\n")[0] == ["b", "a"]


def test_times_in_different_time_zones_are_sorted(tmp_path: Path) -> None:
    text = "2024-03-14T10:30:00+02:00,b\n2024-03-14T09:00:00Z,c\n2024-03-14T03:00:00-05:00,a\n"
    assert ordered(tmp_path, text)[0] == ["a", "b", "c"]


def test_skipped_records_are_sorted_last(tmp_path: Path) -> None:
    class Without(DelimitedReader):
        """Passes every second record over."""

        def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
            for chunk in super().read(file, begin):
                kept = chunk.offsets % 2 == 0
                columns = filter_rows(chunk.columns, kept)
                skipped = int((~kept).sum())
                yield replace(chunk, offsets=chunk.offsets[kept], columns=columns, skipped=skipped)

    (tmp_path / "x.csv").write_text("t,v\n5,a\n4,b\n3,c\n")
    found = files(tmp_path / "x.csv", OrderedReader(Without(), "t"))
    [chunk] = found.read(found.partitions()[0], 0)
    assert (chunk.span.end, chunk.skipped) == (3, 1)
    assert chunk.columns["v"].to_pylist() == ["c", "a"]


def test_sorting_by_a_missing_column_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text("t,v\n1,2\n")
    with pytest.raises(SourceError, match="no column 'z' to order by; there are t, v"):
        read(files(tmp_path / "x.csv", OrderedReader(DelimitedReader(), "z")))


def test_ordering_by_lists_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "x.jsonl").write_text('{"t": [2]}\n{"t": [1]}\n')
    with pytest.raises(SourceError, match=r"cannot sort by t of type list"):
        read(files(tmp_path / "x.jsonl", OrderedReader(JsonLinesReader(), "t")))


def test_members_with_mixed_types_are_sorted(tmp_path: Path) -> None:
    (tmp_path / "x.jsonl").write_text('{"t": 10}\n{"t": 9.5}\n{"t": "11"}\n{"t": 2, "v": 1}\n')
    reader = OrderedReader(JsonLinesReader(chunk_rows=1), "t")
    (chunk,) = read(files(tmp_path / "x.jsonl", reader))
    assert [str(value) for value in chunk.columns["t"].to_pylist()] == ["2", "9.5", "10", "11"]
    assert [str(value) for value in chunk.columns["v"].to_pylist()] == ["1", "None", "None", "None"]
