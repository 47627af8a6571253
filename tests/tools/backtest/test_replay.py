"""The examples of a replay come back from disk as they were trained on."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest

from trilith.cluster.errors import RunError
from trilith.model.assembly.assemble import concat_batches
from trilith.model.batch import Batch, FidColumn
from trilith.tools.backtest import replay


def records_of(batch):
    zeros = np.zeros(batch.size, np.int64)
    columns = pa.record_batch({"unused": zeros})
    return SimpleNamespace(columns=columns, partitions=("log",), sources=lambda: (zeros, zeros))


def batch_of(lengths, seed):
    random, size = np.random.default_rng(seed), len(lengths)
    offsets = None if {*lengths} == {1} else np.append(0, np.cumsum(lengths))
    columns = {
        "user": FidColumn(random.integers(0, 2**63, size, np.uint64)),
        "tags": FidColumn(random.integers(0, 2**63, sum(lengths), np.uint64), offsets),
        "none": FidColumn.empty(size),
    }
    numbers = random.random((size, 3), np.float32)
    return Batch(size, columns, numbers, random.integers(0, 99, size), numbers[:, 0].round())


def test_list_features_survive_spilling_whichever_batch_has_them_first(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(replay, "_WRITTEN_TOGETHER", 2)
    batches = [
        batch_of(lengths, seed) for seed, lengths in enumerate([[1, 1], [0, 3], [1, 1], [2]])
    ]
    spill = replay._ExampleSpill(tmp_path, lambda _: None)
    for batch in batches:
        spill.add(records_of(batch), batch, batch.dense[:, 1])
    log, whole = spill.finish(rejected=0), concat_batches(batches)
    for name, column in whole.columns.items():
        assert log.examples.columns[name].fids.tolist() == column.fids.tolist()
        assert log.examples.columns[name].lengths.tolist() == column.lengths.tolist()
    assert np.array_equal(log.examples.dense, whole.dense)
    assert np.array_equal(log.labels, whole.labels)
    assert np.array_equal(log.online, whole.dense[:, 1])
    assert np.array_equal(log.known_us, whole.event_ts_us)


def test_a_folder_that_cannot_be_written_is_reported(tmp_path) -> None:
    spill, batch = replay._ExampleSpill(tmp_path / "gone", lambda _: None), batch_of([1], 0)
    spill.add(records_of(batch), batch, batch.labels)
    with pytest.raises(RunError, match="set TMPDIR"):
        spill.finish(rejected=0)
