"""Reading a source to its end, with every chunk checked, and what to compare."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any

from tests.worker.streams import assert_chunk_consistent
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.stream.source import Source

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.ingest.stream.events import EventChunk, RejectedRecord

    Row = dict[str, Any]


class PlainFiles(Source):
    """What a reader makes of files, each a partition under its own name."""

    def __init__(self, files: Sequence[DataFile], reader: Reader) -> None:
        self.reader = reader
        self._files = {file.partition: file for file in files}

    def partitions(self) -> Sequence[str]:
        return list(self._files)

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        return self.reader.read(self._files[partition], begin)


def files(path: Path | str, reader: Reader) -> PlainFiles:
    """The files of a path, folder or glob as a source."""
    return PlainFiles(find_files(str(path)), reader)


def read(source: Source, begin: int = 0) -> list[EventChunk]:
    (partition,) = source.partitions()
    chunks = list(source.read(partition, begin))
    for chunk in chunks:
        assert_chunk_consistent(chunk)
    assert all(a.span.end == b.span.begin for a, b in itertools.pairwise(chunks))
    return chunks


def flatten_chunks(chunks: list[EventChunk]) -> tuple[list[tuple[int, Row]], list[RejectedRecord]]:
    rows: list[tuple[int, Row]] = [
        (offset, row)
        for chunk in chunks
        for offset, row in zip(chunk.offsets.tolist(), chunk.columns.to_pylist(), strict=True)
    ]
    return rows, [rejected for chunk in chunks for rejected in chunk.rejected]


def rows_and_rejections(source: Source) -> tuple[list[list[str]], list[tuple[int, str]]]:
    rows = [list(row.values()) for c in read(source) for row in c.columns.to_pylist()]
    return rows, [(r.offset, r.reason) for c in read(source) for r in c.rejected]


def read_all_chunks(source: Source, begin: int = 0) -> list[EventChunk]:
    chunks = [c for p in source.partitions() for c in source.read(p, begin)]
    for chunk in chunks:
        assert_chunk_consistent(chunk)
    return chunks


def rows(source: Source, begin: int = 0) -> list[dict[str, object]]:
    return [row for chunk in read_all_chunks(source, begin) for row in chunk.columns.to_pylist()]
