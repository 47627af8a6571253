"""Decode Parquet files across the cluster with Ray Data, for one worker to train on.

The chunks match those of ingest.sources.formats.columnar.ParquetReader: partitions are files, positions are row
numbers, and chunks arrive in file order.
"""

from __future__ import annotations

import importlib.util
import logging
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import pyarrow as pa
import pyarrow.parquet as pq

from trilith.base.machine import available_cpus
from trilith.ingest.errors import SourceError, SourceSpecError
from trilith.ingest.record_sizes import CHUNK_BYTES, MAX_RECORD_BYTES
from trilith.ingest.sources.file_access.files import READ_ERRORS
from trilith.ingest.sources.formats.columnar import (
    ColumnarReader,
    ParquetTable,
    parquet_columns,
)
from trilith.ingest.sources.formats.row_groups import RowGroupDecoder, rows_per_batch
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator, Sequence
    from io import IOBase

    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.nested.stored_columns import ColumnPath

# A task has about 10 ms of overhead, so small row groups are decoded several at a time.
_TASK_BYTES = 32 << 20


@dataclass(frozen=True, slots=True)
class _RowGroup:
    """A Parquet row group: its index, first row, row count and decoded size."""

    number: int
    first: int
    rows: int
    size_bytes: int


class RayDataParquetReader(ColumnarReader):
    """A reader of Parquet files that every node can reach. Ray tasks decode row groups ahead, in order.

    `select` lists the columns to return (default: all). Raises SourceSpecError if Ray Data is not installed.
    read() raises SourceError if Ray is not connected.
    """

    def __init__(
        self,
        *,
        select: Sequence[str] | None = None,
        chunk_rows: int = DEFAULT_CHUNK_ROWS,
        max_record_bytes: int = MAX_RECORD_BYTES,
    ) -> None:
        if not all(map(importlib.util.find_spec, ("pandas", "ray"))):
            raise SourceSpecError(
                "read_with: ray_data needs Ray Data on every machine; install Trilith with the 'data' "
                "extra, or remove read_with"
            )
        super().__init__(_DistributedTable, select, chunk_rows, max_record_bytes)


class _DistributedTable(ParquetTable):
    """An open Parquet file whose row groups are decoded in tasks."""

    def __init__(self, file: DataFile, raw: IOBase) -> None:
        import ray

        if not ray.is_initialized():
            raise SourceError(
                file.partition,
                0,
                "read_with: ray_data needs a Ray cluster; add --cluster, or remove read_with",
            )
        super().__init__(file, raw)
        self._data_file = file

    def batches(
        self, paths: Sequence[ColumnPath] | None, begin: int
    ) -> Iterator[tuple[int, pa.RecordBatch]]:
        import ray

        groups = [
            _RowGroup(number, first, group.num_rows, group.total_byte_size)
            for number, first, group in self.row_groups(begin)
        ]
        select = parquet_columns(self.schema, paths)
        with closing(_read_row_groups(self._data_file, select, groups)) as tables:
            try:
                yield from _rebatch(tables, groups)
            except ray.exceptions.RayError as error:
                raise _as_source_error(self._data_file, begin, error) from error


def _read_row_groups(
    file: DataFile, select: list[str] | None, groups: list[_RowGroup]
) -> Generator[pa.Table]:
    """Yield the rows of the groups in order, in tables whose size Ray Data chooses."""
    if not groups:
        return
    import ray.data

    # Keep Ray Data's execution logs out of the training log.
    logging.getLogger("ray.data").setLevel(logging.ERROR)
    context = ray.data.DataContext.get_current().copy()
    context.execution_options.preserve_order = True
    context.enable_progress_bars = False

    tasks = _split_into_tasks(groups)
    # Ray Data starts a process for each declared CPU, and `--cluster local` declares far more than it has.
    most_tasks = min(available_cpus(), len(tasks))  # Ray warns of a limit that it cannot reach
    is_single_node = len(ray.nodes()) == 1
    pool = ray.data.TaskPoolStrategy(most_tasks if is_single_node else None)

    decode = partial(_decode_groups, file=file, select=select)
    with ray.data.DataContext.current(context):
        decoded = ray.data.from_items(
            [{"groups": task} for task in tasks], override_num_blocks=len(tasks)
        ).map_batches(decode, batch_size=1, batch_format="pyarrow", compute=pool)
        batches = iter(decoded.iter_batches(batch_size=None, batch_format="pyarrow"))
    yield from batches


def _split_into_tasks(groups: list[_RowGroup]) -> list[list[int]]:
    """Return the row group numbers of each task, which decodes about _TASK_BYTES."""
    tasks: list[list[int]] = [[]]
    size = 0
    for group in groups:
        if tasks[-1] and size + group.size_bytes > _TASK_BYTES:
            tasks.append([])
            size = 0
        tasks[-1].append(group.number)
        size += group.size_bytes
    return tasks


def _decode_groups(
    wanted: pa.Table, *, file: DataFile, select: list[str] | None
) -> Iterator[pa.Table]:
    """Decode the requested row groups. Runs in a Ray task on any node."""
    row_groups: Any = wanted.column("groups")[0].as_py()
    with file.open() as raw:
        decoder = RowGroupDecoder(cast("IOBase", raw), pq.ParquetFile(raw), select, file.path)
        for number in row_groups:
            # Ray Data joins the tables, so all of them must have the file's own types.
            for batch in decoder.decode(number, decoder.plan(number, keeps_dictionaries=False)):
                yield pa.Table.from_batches([batch])


def _rebatch(
    tables: Iterator[pa.Table], groups: list[_RowGroup]
) -> Iterator[tuple[int, pa.RecordBatch]]:
    """Split the rows at the same row group and batch boundaries as the local reader, and long rows further."""
    # The rows that have arrived but were not yielded yet.
    buffered: list[pa.Table] = []
    n_buffered = 0
    for group in groups:
        batch_rows = rows_per_batch(group.rows, group.size_bytes)
        for start in range(0, group.rows, batch_rows):
            first_row = group.first + start
            wanted = min(batch_rows, group.rows - start)
            while wanted:
                while n_buffered < wanted and sum(table.nbytes for table in buffered) < CHUNK_BYTES:
                    buffered.append(next(tables))
                    n_buffered += buffered[-1].num_rows

                whole = pa.concat_tables(buffered)
                count = min(wanted, n_buffered)
                for batch in whole.slice(0, count).combine_chunks().to_batches():
                    yield first_row, batch
                    first_row += batch.num_rows
                buffered = [whole.slice(count)] if count < n_buffered else []
                n_buffered -= count
                wanted -= count


def _as_source_error(file: DataFile, begin: int, error: Any) -> Exception:
    """Convert a task's failure to an OSError for a bad file, or else to a SourceError."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, READ_ERRORS):
            return OSError(str(cause))
        cause = getattr(cause, "cause", None) or cause.__cause__
    return SourceError(
        file.partition,
        begin,
        f"the cluster could not decode {file}: {error}. Check its nodes with `ray status`, or remove "
        "read_with",
    )
