"""Records are released when their labels arrive, in that order, from memory or from disk."""

from __future__ import annotations

import tempfile
from contextlib import closing

import numpy as np
import pyarrow as pa
import pytest

from trilith.ingest.joiner import delayed, segments
from trilith.ingest.joiner.delayed import (
    KNOWN,
    NONE_LEFT,
    OFFSET,
    OLDEST,
    WaitingRecords,
    delay_column,
)


@pytest.mark.parametrize("memory_bytes", [0, 1 << 20])
def test_records_are_released_in_label_arrival_order(monkeypatch, tmp_path, memory_bytes):
    monkeypatch.setattr(segments, "SEGMENT_ROWS", 8)
    monkeypatch.setattr(delayed, "DEFAULT_CHUNK_ROWS", 4)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    rng, count = np.random.default_rng(0), 60
    shown_us, ties = np.arange(count), rng.permutation(count).astype(np.uint64)
    known_us = shown_us + rng.integers(0, 30, count)
    released, files = [], []
    with closing(WaitingRecords()) as waiting:
        for end, until_us in [
            *((end, end - 1) for end in range(5, count + 1, 5)),
            (count, NONE_LEFT),
        ]:
            rows = slice(end - 5 * (until_us != NONE_LEFT), end)
            offsets = shown_us[rows]
            waiting.add(
                pa.record_batch({"n": offsets}), known_us[rows], offsets, offsets, ties[rows]
            )
            for batch in waiting.take_due(until_us, memory_bytes):
                assert 0 < batch.num_rows <= 4
                released += batch.to_pylist()
            assert len(released) == np.count_nonzero(known_us[:end] <= until_us)
            files.append(len(list(tmp_path.glob("*/*"))))
    assert [row["n"] for row in released] == np.lexsort((ties, known_us)).tolist()
    for place, row in enumerate(released[:-1]):
        assert (row[OFFSET], row[KNOWN]) == (row["n"], known_us[row["n"]])
        assert row[OLDEST] <= min(later["n"] for later in released[place:])
    assert released[-2][OLDEST] >= count - 35
    assert released[-1][OLDEST] == NONE_LEFT
    assert (max(files) > 0, files[-1]) == (memory_bytes == 0, 0)


def test_a_batch_without_rows_has_empty_columns():
    assert delay_column(pa.record_batch({"n": pa.array([], pa.int8())}), KNOWN).tolist() == []
    assert delay_column(pa.record_batch({KNOWN: [7]}), KNOWN).tolist() == [7]


@pytest.mark.parametrize(("memory_bytes", "files"), [(63, 1), (64, 0), (65, 0)])
def test_records_move_to_disk_only_if_they_exceed_the_memory(
    monkeypatch, tmp_path, memory_bytes, files
):
    monkeypatch.setattr(segments, "SEGMENT_ROWS", 1)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with closing(WaitingRecords()) as waiting:
        for at in np.array([[1], [2]]):  # each record has four columns of 8 bytes
            waiting.add(pa.record_batch({"n": at}), at, at, at, at.astype(np.uint64))
        assert list(waiting.take_due(0, memory_bytes)) == []
        assert len(list(tmp_path.glob("*/*"))) == files
