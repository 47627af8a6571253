"""Files that hold each shown example's prediction and stateful features, addressed by its source offset.

A *segment* covers SEGMENT_RECORDS consecutive offsets, and a record's *number* is its index within the segment. Each
segment is one file of 32-bit words, in which a *position* counts words from the start. The file has two parts:

- The index has one word per record: 0 if the record was not shown, _DROPPED, or the position of its first row.
- Each put() appends one row per example, and then the IDs of those rows. An ID takes two words.

A row has the record's number plus 1, the predictions, the numeric inputs, and the position and count of the IDs of each
stateful feature. The 1 distinguishes a row from unwritten zeros. A record with several examples has consecutive rows.
"""

from __future__ import annotations

import math
import mmap
import os
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
from xxhash import xxh3_64_hexdigest

from trilith.base.private_files import PRIVATE_FILE
from trilith.model.batch import Batch, FidColumn
from trilith.worker.stream.waiting_folder import SEGMENT_RECORDS

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from trilith.base.arrays import I64, U32, Bool
    from trilith.model.features import FeatureLayout
    from trilith.model.features.enricher import Enricher
    from trilith.ps.stream import Span
    from trilith.worker.stream.waiting_folder import WaitingFolder

_DROPPED = 1
_WORD = 4  # bytes


class ServedValues:
    """The served values of one model's examples. Methods raise OSError if the folder is unusable."""

    def __init__(
        self,
        folder: WaitingFolder,
        layout: FeatureLayout,
        enrichers: Sequence[Enricher],
        heads: Sequence[str],
    ) -> None:
        self._folder = folder
        self._ids = [*dict.fromkeys(name for enricher in enrichers for name in enricher.id_columns)]
        self._numbers = layout.dense_width if enrichers else 0

        # The indices of the fields in a row. `_id_fields` has the index of each feature's pair (position, count).
        self._served = slice(1, 1 + max(len(heads), 1))
        self._dense = slice(self._served.stop, self._served.stop + self._numbers)
        self._width = self._dense.stop + 2 * len(self._ids)
        self._id_fields = dict(zip(self._ids, range(self._dense.stop, self._width, 2), strict=True))

        # Values that were saved with other features count as lost.
        self._layout = xxh3_64_hexdigest(repr((self._width, self._ids, layout.numbers)).encode())
        # So do those of other labels, because predictions are saved by position.
        self._labels = xxh3_64_hexdigest(repr(tuple(heads)).encode()) if heads else ""

    def put(self, span: Span, offsets: I64, batch: Batch) -> None:
        """Save examples with their `served` predictions, and mark the span's other records as dropped.

        offsets: The ascending offsets of the examples' records.
        """
        # `first` is the offset at which a segment begins, and [begin, end) is the part of the span within it.
        for first in range(span.begin - span.begin % SEGMENT_RECORDS, span.end, SEGMENT_RECORDS):
            begin = max(span.begin, first)
            end = min(span.end, first + SEGMENT_RECORDS)
            examples = slice(*np.searchsorted(offsets, (begin, end)).tolist())
            file = self._segment_path(span.partition, first // SEGMENT_RECORDS)
            if not file.parent.exists():
                file.parent.mkdir(parents=True, exist_ok=True)
            self._folder.mark_segment_needed(span.partition, first // SEGMENT_RECORDS)

            with os.fdopen(os.open(file, os.O_RDWR | os.O_CREAT, PRIVATE_FILE), "r+b") as out:
                file_words = math.ceil(out.seek(0, os.SEEK_END) / _WORD)
                position = max(SEGMENT_RECORDS, file_words)  # after the index and all earlier rows
                words = self._encode_batch(
                    batch.slice(examples, ()), offsets[examples] - first, position
                )

                index = np.full(end - begin, _DROPPED, np.uint32)
                shown_offsets, first_rows = np.unique(offsets[examples], return_index=True)
                index[shown_offsets - begin] = position + first_rows * self._width

                out.seek(position * _WORD)
                out.write(words.tobytes())
                out.seek((begin - first) * _WORD)
                out.write(index.tobytes())

    def find(self, partition: str, offsets: I64) -> tuple[Bool, Bool]:
        """Return masks of the records whose values are saved, and of those that were dropped when shown."""
        is_saved, is_dropped = np.zeros((2, len(offsets)), np.bool_)
        for in_segment, records, words in self._iter_segments(partition, offsets):
            starts = words[records].astype(np.int64)
            # After a power failure, the index may point to a row that was never written.
            is_within = (starts > _DROPPED) & (starts + self._width <= len(words))
            first_words = words[starts * is_within]  # an invalid start reads word 0 instead
            is_saved[in_segment] = is_within & (first_words == records + 1)
            is_dropped[in_segment] = starts == _DROPPED
        return is_saved, is_dropped

    def restore_into(
        self, batch: Batch, rows: I64, partition: str, offsets: I64, items: I64
    ) -> Batch:
        """Return the batch with the saved values in `rows`. find() must have reported their records as saved.

        offsets, items: For each of `rows`, the offset of its record, and its index among that record's examples.
        """
        assert batch.served is not None  # noqa: S101  # the caller has allocated it
        served = batch.served.copy()
        dense = batch.dense.copy()
        columns = dict(batch.columns)

        for in_segment, records, words in self._iter_segments(partition, offsets):
            starts = words[records] + items[in_segment] * self._width
            saved = words[starts[:, None] + np.arange(self._width)]
            served.reshape(batch.size, -1)[rows[in_segment]] = saved[:, self._served].view(
                np.float32
            )
            dense[rows[in_segment], : self._numbers] = saved[:, self._dense].view(np.float32)

            # To replace IDs, append the saved ones to the column, and select them in place of the current ones.
            chosen = np.arange(batch.size)
            chosen[rows[in_segment]] = batch.size + np.arange(len(in_segment))
            for name, place in self._id_fields.items():
                id_starts, id_counts = saved[:, place : place + 2].astype(np.int64).T
                ids = _decode_ids(words, id_starts, id_counts)
                if columns[name].offsets is None:  # the column has exactly one ID per example
                    ids = FidColumn(ids.fids)
                columns[name] = FidColumn.concatenate([columns[name], ids]).take(chosen)
        return replace(batch, served=served, dense=dense, columns=columns)

    def _encode_batch(self, batch: Batch, records: I64, position: int) -> U32:
        """Return the rows of a batch followed by its IDs, to be written at `position`."""
        assert batch.served is not None  # noqa: S101  # the caller has predicted
        rows = np.empty((batch.size, self._width), np.uint32)
        rows[:, 0] = records + 1
        served = rows[:, self._served].view(np.float32)
        served[:] = batch.served.reshape(served.shape)
        rows[:, self._dense].view(np.float32)[:] = batch.dense[:, : self._numbers]

        parts = [rows.reshape(-1)]
        position += rows.size
        for name, place in self._id_fields.items():
            column = batch.columns[name]
            ids_before = np.cumsum(column.lengths) - column.lengths
            rows[:, place] = position + 2 * ids_before
            rows[:, place + 1] = column.lengths
            parts.append(np.ascontiguousarray(column.fids).view(np.uint32))
            position += len(parts[-1])
        return np.concatenate(parts)

    def _iter_segments(self, partition: str, offsets: I64) -> Iterator[tuple[I64, I64, U32]]:
        """Yield each existing segment's indices into `offsets`, their record numbers, and its words."""
        numbers, records = np.divmod(offsets, SEGMENT_RECORDS)
        for number in np.unique(numbers).tolist():
            try:
                file = self._segment_path(partition, number).open("rb")
            except FileNotFoundError:
                continue
            with file:
                size = file.seek(0, os.SEEK_END) // _WORD
                if not size:
                    continue
                # Mapped for one batch only, so that waiting examples take no memory.
                data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
            in_segment = np.flatnonzero((numbers == number) & (records < size))
            yield in_segment, records[in_segment], np.frombuffer(data, np.uint32, size)

    def _segment_path(self, partition: str, segment: int) -> Path:
        path = self._folder.partition_folder(partition) / f"{segment}.{self._layout}"
        # The file names of earlier releases do not depend on the labels.
        return path if path.exists() else path.with_name(path.name + self._labels)


def _decode_ids(words: U32, starts: I64, counts: I64) -> FidColumn:
    """Return a column whose example i has the counts[i] IDs that begin at the word starts[i]."""
    ends = np.cumsum(counts)
    # Example i's words begin at 2 * (ends[i] - counts[i]) in the result, so each is shifted by a constant. For example,
    # the starts [10, 20] and the counts [1, 2] select the words 10, 11, 20, 21, 22 and 23.
    places = np.repeat(starts - 2 * (ends - counts), 2 * counts) + np.arange(2 * counts.sum())
    return FidColumn(words[places].view(np.uint64), np.append(0, ends))
