"""Selection of members from JSON strings in text-only formats such as CSV."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.types as pt

from trilith.ingest.sources.nested.stored_columns import nested_column_names
from trilith.ingest.sources.nested.stored_entries import extract_json_member

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.ingest.arrow import ArrowArray
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.ingest.stream.events import EventChunk


def with_json_members(make: Callable[[Sequence[str]], Reader], select: Sequence[str]) -> Reader:
    """Return a reader of the columns `select`, where "user.id" may mean the key id in the JSON column user.

    make: A function that creates a reader of literal column names, which are null if a file lacks them.
    """
    return TextMembersReader(make, select) if any("." in name for name in select) else make(select)


class TextMembersReader:
    """A reader wrapper that resolves dotted names inside JSON strings. See with_json_members()."""

    def __init__(self, make: Callable[[Sequence[str]], Reader], select: Sequence[str]) -> None:
        prefixes = [prefix for name in select for prefix in _dotted_prefixes(name)]
        self._reader = make(list(dict.fromkeys([*select, *prefixes])))
        self._select = select

    def columns(self, file: DataFile) -> Sequence[str]:
        """Return the file's column names. If a selected dotted name is not among them, add nested JSON keys."""
        names = self._reader.columns(file)
        lacking = [name for name in self._select if name not in names]
        head = self._reader.head(file) if any("." in name for name in lacking) else None
        if head is None:
            return names
        return list(dict.fromkeys([*names, *nested_column_names(head.columns, lacking)]))

    def head(self, file: DataFile) -> EventChunk | None:
        head = self._reader.head(file)
        return None if head is None else self._select_columns(head)

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        return map(self._select_columns, self._reader.read(replace(file, skim=None), begin))

    def _select_columns(self, chunk: EventChunk) -> EventChunk:
        if chunk.is_idle_marker:
            return chunk
        present = {
            name: column
            for name, column in zip(chunk.columns.schema.names, chunk.columns.columns, strict=True)
            if not pt.is_null(column.type)
        }
        columns = [_resolve_column(present, name, chunk.columns.num_rows) for name in self._select]
        batch = pa.RecordBatch.from_arrays(columns, names=list(self._select))
        return replace(chunk, columns=batch)


def _dotted_prefixes(name: str) -> list[str]:
    """Return the columns that could contain a member, such as "a" and "a.b" for "a.b.c"."""
    return [name[:dot] for dot in range(1, len(name)) if name[dot] == "."]


def _resolve_column(columns: dict[str, ArrowArray], name: str, size: int) -> ArrowArray:
    """Return the column with this name, or a member of another column's JSON strings, or nulls."""
    if name in columns:
        return columns[name]
    for prefix in reversed(_dotted_prefixes(name)):
        if prefix in columns:
            return extract_json_member(columns[prefix], name.removeprefix(f"{prefix}."))
    return pa.nulls(size)
