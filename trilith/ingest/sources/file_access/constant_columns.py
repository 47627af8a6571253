"""Columns with one value per file, such as the partition values in Hive and Spark paths."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.compute as pc

from trilith.ingest.stream.closing import map_stream

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.ingest.arrow import ArrowArray
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.ingest.stream.events import EventChunk

    Constants = Mapping[str, pa.Scalar[Any]]

# Hive's folder name for a null partition value.
_NO_VALUE = "__HIVE_DEFAULT_PARTITION__"


def hive_partition_values(path: str) -> dict[str, str | None]:
    """Return the Hive partition values in a path such as "clicks/day=2026-03-02/part-0.parquet".

    Values are strings, which give the same IDs, numbers and times as typed values, or None for null.
    """
    if "=" not in path:
        return {}
    named = (part.partition("=") for part in PurePosixPath(path).parts[:-1])
    return {
        unquote(name): None if value == _NO_VALUE else unquote(value)
        for name, equals, value in named
        if name and equals
    }


def hive_values_differ(first: str, other: str) -> bool:
    """Return whether two paths have conflicting partition values, such as country=DE and country=FR."""
    values = hive_partition_values(first)
    others = hive_partition_values(other)
    return any(values[name] != others[name] for name in values.keys() & others.keys())


def hive_partition_scalars(file: DataFile) -> Constants:
    """Return a file's Hive partition values as Arrow scalars."""
    return {
        name: pa.scalar(value, pa.string())
        for name, value in hive_partition_values(file.path).items()
    }


def needed_columns(file: DataFile) -> set[str]:
    """Return the columns that a reader must not defer. They include those whose nulls get a value from the path."""
    return {*(() if file.skim is None else file.skim.needed), *hive_partition_values(file.path)}


class ConstantColumnsReader:
    """A reader wrapper that adds per-file constant columns. A record's own value takes precedence.

    select: The columns that the inner reader reads, or None for all.
    """

    def __init__(self, reader: Reader, select: Sequence[str] | None) -> None:
        self._reader = reader
        self._select = None if select is None else frozenset(select)

    def columns(self, file: DataFile) -> Sequence[str]:
        stored = self._reader.columns(file)
        if not stored:
            return stored
        return [*stored, *(name for name in hive_partition_scalars(file) if name not in stored)]

    def head(self, file: DataFile) -> EventChunk | None:
        chunk = self._reader.head(file)
        wanted = self._selected_constants(file)
        return chunk if chunk is None or not wanted else _with_constants(chunk, wanted)

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        wanted = self._selected_constants(file)
        chunks = self._reader.read(file, begin)
        return map_stream(partial(_with_constants, constants=wanted), chunks) if wanted else chunks

    def _selected_constants(self, file: DataFile) -> Constants:
        constants = hive_partition_scalars(file)
        if self._select is None or not constants:
            return constants
        return {name: value for name, value in constants.items() if name in self._select}


def _with_constants(chunk: EventChunk, constants: Constants) -> EventChunk:
    if chunk.is_idle_marker:
        return chunk
    columns = dict(zip(chunk.columns.schema.names, chunk.columns.columns, strict=True))
    for name, value in constants.items():
        columns[name] = _fill_nulls(columns.get(name), value, chunk.columns.num_rows)
    return replace(chunk, columns=pa.RecordBatch.from_pydict(columns))


def _fill_nulls(column: ArrowArray | None, value: Any, rows: int) -> ArrowArray:
    if column is None or column.null_count == rows:
        same: ArrowArray = pa.repeat(value, rows)
        return same
    if not column.null_count:
        return column
    try:
        value = value.cast(column.type)
    except pa.ArrowInvalid, pa.ArrowNotImplementedError:
        return column  # the column has an incompatible type
    filled: ArrowArray = pc.fill_null(column, value)
    return filled
