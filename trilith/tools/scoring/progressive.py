"""Collect the predictions that a training run's metrics score, and write them in the order of the input.

Training identifies a record by its partition and offset, but the output needs its number in the input file. The two
differ if a file is split into several partitions, sorted or shuffled, or if negatives are drawn for its records.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import arrow_array
from trilith.ingest.sources.file_access.parts import FilePart
from trilith.ingest.sources.ordering.passes import strip_pass_suffix
from trilith.ingest.stream.closing import close_stream
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS
from trilith.ps.stream import display_name, parse_stage_partition
from trilith.tools.scoring.prediction_file import open_predictions
from trilith.tools.scoring.regrouping import Spill
from trilith.tools.scoring.score import ITEM, RECORD, REJECTED, SORTED_AT_ONCE, ScoreCounts

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.base.arrays import F32, I64
    from trilith.ingest.arrow import ArrowArray
    from trilith.job.plan import Plan
    from trilith.job.schema.job_file import LoadedJob
    from trilith.worker.stream.micro_batch import MicroBatch

PARTITION = "partition"
_DROPPED = "its batch was dropped, because the gradient was not finite"
# Predictions are sorted in temporary files, each for SORTED_AT_ONCE consecutive records of one input file. A temporary
# file's number has the input file's index above this many bits, so that the numbers follow the order of the input.
_PARTITION_SHIFT = 44
_NO_ITEM = -1


class _Numbering(NamedTuple):
    """The information that maps a partition's offsets to record numbers in its input file.

    file_index: The index of the file among the input files.
    first: The number of the partition's first record, since a partition may be only part of a file.
    order: If the partition was sorted, the original position of the record at each offset.
    """

    file_index: int
    first: int
    order: I64 | None


class _Rows(NamedTuple):
    """Output rows of one partition. They all have a prediction, or all have the same reason for lacking one."""

    partition: str
    offsets: I64
    in_file: I64  # each record's number in its file if the file is shuffled, or else -1
    items: I64  # each example's index in its record's lists, or _NO_ITEM
    predictions: F32 | str


class ProgressivePredictions:
    """A disk-backed collection of the predictions of one training run. add() is thread-safe.

    `_lock` guards all mutable state during training. write() runs after the last add(), and so takes no lock.
    """

    def __init__(self, job: LoadedJob, plan: Plan, folder: Path) -> None:
        """`folder` must not exist yet. It holds temporary files, and the caller deletes it."""
        settings = job.settings
        draw = settings.drawn_negatives
        history = None if settings.stages is None else settings.stages.history
        self._offsets_per_record = 1 if draw is None else 1 + draw.per_record
        self._sorts_source = getattr(settings.source, "order_by", None) is not None
        self._sorts_history = getattr(history, "order_by", None) is not None
        self._source = plan.source
        self._prediction_columns = plan.examples.output_names
        self._has_items = plan.examples.explode is not None
        self._spill = Spill(folder)
        self._lock = threading.Lock()
        self._numberings: dict[str, _Numbering] = {}
        self._file_indexes: dict[str, int] = {}
        self._pending: list[_Rows] = []
        self._pending_rows = 0

    def add(self, records: MicroBatch, predictions: F32 | None) -> None:
        """Collect a batch's predictions and rejected records. `predictions` is None if the batch was dropped."""
        partition_indexes, offsets = records.sources()
        items = records.item_indices()
        in_file = records.file_records()
        parts = [
            _Rows(
                record.partition,
                np.array([record.offset]),
                np.array([-1 if record.in_file is None else record.in_file]),
                np.array([_NO_ITEM]),
                record.reason,
            )
            for record in records.rejected
        ]
        for index in np.unique(partition_indexes).tolist():
            rows = partition_indexes == index
            values = _DROPPED if predictions is None else predictions[rows]
            parts.append(
                _Rows(records.partitions[index], offsets[rows], in_file[rows], items[rows], values)
            )

        with self._lock:
            self._pending += parts
            self._pending_rows += len(offsets) + len(records.invalid_records)
            if self._pending_rows >= SORTED_AT_ONCE:
                self._spill_pending()

    def write(self, name: str) -> ScoreCounts:
        """Write the file after training has ended, and return its counts. Raises RunError."""
        self._spill_pending()
        partitions = self._source.partitions()
        file_names = {*self._file_indexes, *map(_file_display_name, partitions)}
        has_partitions = len(file_names) > 1 or self._source.is_live
        columns: dict[str, pa.DataType] = {
            **({PARTITION: pa.string()} if has_partitions else {}),
            RECORD: pa.int64(),
            **({ITEM: pa.int32()} if self._has_items else {}),
            **dict.fromkeys(self._prediction_columns, pa.float32()),
            REJECTED: pa.string(),
        }

        counts = ScoreCounts()
        with open_predictions(name, columns) as writer:
            for unsorted in self._spill.drain():
                batch = _sort_and_deduplicate(unsorted)
                reasons = batch.column(REJECTED)
                counts.records += len(np.unique(batch.column(RECORD).to_numpy()))
                counts.predictions += reasons.null_count
                counts.rejected.update(map(str, reasons.drop_null().to_pylist()))
                for begin in range(0, batch.num_rows, DEFAULT_CHUNK_ROWS):
                    part = batch.slice(begin, DEFAULT_CHUNK_ROWS)
                    writer.write({name: _to_python_values(part.column(name)) for name in columns})
        return counts

    def _spill_pending(self) -> None:
        by_partition: dict[str, list[_Rows]] = {}
        for rows in self._pending:
            by_partition.setdefault(strip_pass_suffix(rows.partition), []).append(rows)
        self._pending = []
        self._pending_rows = 0
        for partition, parts in by_partition.items():
            self._spill_partition(partition, parts)

    def _spill_partition(self, partition: str, parts: list[_Rows]) -> None:
        numbering = self._get_numbering(partition)
        width = len(self._prediction_columns)

        offsets = np.concatenate([part.offsets for part in parts])
        in_file = np.concatenate([part.in_file for part in parts])

        # Each record is followed by its drawn negatives, so the remainder `drawn` is 0 for the record itself.
        records, drawn = np.divmod(offsets, self._offsets_per_record)
        # Undo the shuffling, and then the sorting. Both steps count the records from the partition's start.
        records = np.where(in_file < 0, records, in_file - numbering.first)
        if numbering.order is not None:
            records = numbering.order[records]
        records += numbering.first

        items = np.concatenate([part.items for part in parts])
        values = np.full((len(offsets), width), np.nan, np.float32)
        reasons = np.full(len(offsets), None, object)
        end = 0
        for part in parts:
            rows = slice(end, end + len(part.offsets))
            end = rows.stop
            if isinstance(part.predictions, str):
                reasons[rows] = part.predictions
            else:
                values[rows] = part.predictions.reshape(-1, width)

        batch = pa.RecordBatch.from_pydict(
            {
                PARTITION: pa.repeat(_file_display_name(partition), len(offsets)),
                RECORD: pa.array(records, pa.int64()),
                ITEM: pa.array(items, pa.int32(), mask=items == _NO_ITEM),
                **{
                    name: pa.array(values[:, label], mask=np.isnan(values[:, label]))
                    for label, name in enumerate(self._prediction_columns)
                },
                REJECTED: pa.array(reasons, pa.string()),
            }
        )

        # A drawn negative is not a record of the input.
        real = np.flatnonzero(drawn == 0)
        files = (numbering.file_index << _PARTITION_SHIFT) + records[real] // SORTED_AT_ONCE
        self._spill.add(batch.take(arrow_array(real)), files)

    def _get_numbering(self, partition: str) -> _Numbering:
        if partition not in self._numberings:
            file_name = _file_display_name(partition)
            if file_name not in self._file_indexes:
                # Number all new files in the source's order. The source may no longer list this file.
                for name in (*map(_file_display_name, self._source.partitions()), file_name):
                    self._file_indexes.setdefault(name, len(self._file_indexes))
            first = FilePart.from_name(partition).first
            numbering = _Numbering(
                self._file_indexes[file_name], first, self._record_order(partition)
            )
            self._numberings[partition] = numbering
        return self._numberings[partition]

    def _record_order(self, partition: str) -> I64 | None:
        """Return the original position of the record at each offset, or None if the partition is not sorted."""
        stage = parse_stage_partition(partition)
        is_history = stage is not None and stage[0] == "history"
        if not (self._sorts_history if is_history else self._sorts_source):
            return None
        chunks = self._source.preview(partition)
        try:
            return next(chunks).order
        finally:
            close_stream(chunks)


def _file_display_name(partition: str) -> str:
    """Return a partition's display name, which is the same for all record ranges of a file."""
    return display_name(FilePart.from_name(partition).file)


def _sort_and_deduplicate(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Sort rows by record and item. If a rollback made the run score an example again, keep the last row."""
    records = batch.column(RECORD).to_numpy()
    items = batch.column(ITEM).fill_null(_NO_ITEM).to_numpy()
    order = np.lexsort((items, records))  # the sort is stable, so later rows stay later
    is_last = np.append((np.diff(records[order]) != 0) | (np.diff(items[order]) != 0), True)
    return batch.take(arrow_array(order[is_last]))


def _to_python_values(column: ArrowArray) -> list[Any]:
    if column.type == pa.float32():
        # Convert via strings, which use the fewest digits that identify each float32.
        return list(column.cast(pa.string()).cast(pa.float64()).to_pylist())
    return list(column.to_pylist())
