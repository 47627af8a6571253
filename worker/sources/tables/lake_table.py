"""Tables whose log says which of the files in their folder count, as files with columns."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.model.numbers import numbers_of
from trilith.worker.arrow import arrow_array, where
from trilith.worker.sources.stored_columns import locate
from trilith.worker.stream.events import close_stream

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from trilith.ps.arrays import I64
    from trilith.worker.sources.constant_columns import Constants
    from trilith.worker.sources.files import DataFile
    from trilith.worker.sources.reader import Reader
    from trilith.worker.stream.events import EventChunk


# The mark of deleted records: no table has a column of this name.
_DELETED = "\0deleted"
# SageMaker's offline store adds these to every table. A row with the first set only says that an entity is gone.
_IS_DELETED = "is_deleted"
_OF_SAGEMAKER = frozenset([_IS_DELETED, "write_time", "api_invocation_time"])


@dataclass(frozen=True, slots=True)
class LakeTable:
    """One version of a table.

    files: those that count, named by their place in its folder. schema: its columns. stored: under which names a file
    has some of them. constants: what the log alone says of a file. deleted: by path, the records that do not count any
    more, int64, ascending.
    """

    files: Sequence[DataFile]
    schema: pa.Schema
    stored: Callable[[DataFile, Sequence[str]], Sequence[str]]
    constants: Callable[[DataFile], Constants]
    deleted: Mapping[str, I64] = field(default_factory=dict)

    def lacking(self, names: Sequence[str]) -> list[str]:
        """Those of the names that are neither a column nor can lie within one."""
        fields: Any = self.schema
        return [name for name in names if locate(fields, name) is None]


class LakeTableReader:
    """The records of a table's files, with columns as the table calls them.

    Those that were deleted are marked, for UndeletedReader: whoever sorts a file gives each record its place, and must
    give it the same one once others are deleted.
    """

    def __init__(
        self,
        table: LakeTable,
        select: Sequence[str],
        make_reader: Callable[[Sequence[str]], Reader],
    ) -> None:
        """make_reader: what reads columns by the names that files have for them."""
        self._table = table
        self._select = list(select)
        # A job that reads the mark learns from such rows, too.
        is_marked = _OF_SAGEMAKER.issubset(table.schema.names) and _IS_DELETED not in select
        self._marks = [_IS_DELETED] if is_marked else []
        self._make_reader = make_reader
        self._readers: dict[tuple[str, ...], Reader] = {}

    def columns(self, file: DataFile) -> Sequence[str]:
        del file
        return self._table.schema.names

    def head(self, file: DataFile) -> EventChunk | None:
        return next(self.read(file, 0), None)

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        stored = tuple(self._table.stored(file, [*self._select, *self._marks]))
        if stored not in self._readers:
            self._readers[stored] = self._make_reader(stored)
        deleted = self._table.deleted.get(file.path)
        chunks = self._readers[stored].read(file, begin)
        try:
            for chunk in chunks:
                columns, names = list(chunk.columns.columns), list(self._select)
                gone = [] if deleted is None else [np.isin(chunk.offsets, deleted)]
                if self._marks:
                    gone.append(numbers_of(columns.pop()).values == 1)
                if gone:
                    columns.append(arrow_array(np.any(gone, axis=0)))
                    names.append(_DELETED)
                yield replace(chunk, columns=pa.RecordBatch.from_arrays(columns, names=names))
        finally:
            close_stream(chunks)


class UndeletedReader:
    """The records of a LakeTableReader, or of one that sorts them, without those that were deleted: they are skipped."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader

    def columns(self, file: DataFile) -> Sequence[str]:
        return self._reader.columns(file)

    def head(self, file: DataFile) -> EventChunk | None:
        chunk = self._reader.head(file)
        return None if chunk is None else _undeleted(chunk)

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        chunks = self._reader.read(file, begin)
        try:
            yield from map(_undeleted, chunks)
        finally:
            close_stream(chunks)


def _undeleted(chunk: EventChunk) -> EventChunk:
    names = chunk.columns.schema.names
    if _DELETED not in names:
        return chunk
    kept = ~chunk.columns[_DELETED].to_numpy(zero_copy_only=False)
    columns = chunk.columns.select([name for name in names if name != _DELETED])
    return replace(
        chunk,
        offsets=chunk.offsets[kept],
        columns=where(columns, kept),
        skipped=chunk.skipped + int(np.count_nonzero(~kept)),
    )
