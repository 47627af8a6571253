"""How a worker cuts its windows into batches.

A window with a barrier yields one batch, because a second one would read its state after the others have pushed.
"""

import json

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from trilith.base.clock import ManualClock, SystemClock
from trilith.ingest.stream.events import EventChunk
from trilith.job import parse_job
from trilith.job.opening.stream import open_stream
from trilith.job.planner import resolve_plan
from trilith.ps.shard.alignment import Membership, Window
from trilith.worker.pacing.windows import Windows
from trilith.worker.stream.micro_batch import MicroBatch
from trilith.worker.stream.pacing import BatchingRules
from trilith.worker.stream.reader import StreamRequest

pytestmark = pytest.mark.system

RECORDS = 600


class GrantingShard:
    """Opens a window with a barrier for every request."""

    windows = 0

    def align(self, report, _wait_s):
        self.windows += 1
        return Window(max(report.fits_until, report.ticks[0]), has_barrier=True)


def plan_with_pair_counts(folder):
    rng = np.random.default_rng(0)
    columns = {name: rng.integers(20, size=RECORDS) for name in ("user", "item")}
    columns |= {"time": 1_700_000_000 + 10 * np.arange(RECORDS)}
    pq.write_table(
        pa.table(columns | {"click": rng.integers(2, size=RECORDS)}), folder / "a.parquet"
    )
    job = {
        "job": "pairs",
        "source": {"format": "parquet", "path": str(folder / "a.parquet")},
        "event_time": {"column": "time", "unit": "s"},
        "label": {"column": "click"},
        "features": [{"name": name, "kind": "categorical"} for name in ("user", "item")],
        "model": {"kind": "fm"},
        "pairs": {"of": [["user", "item"]]},
        "train": {"batch_size": 32},
    }
    return resolve_plan(parse_job(json.dumps(job)))


def test_each_window_of_a_job_with_pair_counts_is_one_batch(tmp_path):
    plan = plan_with_pair_counts(tmp_path)
    partitions = tuple(plan.source.partitions())
    shard, clock = GrantingShard(), SystemClock()
    membership = Membership(partitions, 2, 0, None, drift_ticks=None, timeout_s=60)
    pacing = Windows(shard, 1, membership, clock, is_over=lambda: False)

    _, batches = next(open_stream(plan, StreamRequest(partitions, [{}], {}, pacing=pacing)))
    examples = 0
    for number, prepared in enumerate(batches, start=1):
        assert shard.windows == number
        examples += prepared.batch.size
        for stage in ("prepared", "read", "acknowledged"):
            pacing.advance(stage)
    assert examples == RECORDS


class LimitingShard:
    """Grants an endless window, whose size limit grows by one with every request."""

    limit = 0

    def align(self, _report, _wait_s):
        self.limit += 1
        return Window(1 << 40, batch_size=self.limit)


def cut_into_batches(chunks, shard, drift_ticks):
    """Return the batches that a worker cuts from these chunks of numbers, each of which is its record's position."""
    membership = Membership(("p",), 2, 0, 64, drift_ticks, timeout_s=60)
    pacing = Windows(shard, 1, membership, ManualClock(), is_over=lambda: False)
    rules = BatchingRules(lambda batch: batch.event_ts_us, lambda _: 64, None, None, 0)

    pieces = []
    for numbers in chunks:
        begin = int(numbers[0])
        chunk = EventChunk.from_rows("p", begin, pa.record_batch({"number": numbers}))
        pieces.append(MicroBatch.from_chunk(chunk, numbers, begin))

    batches = []
    for batch in filter(None, pacing.cut(iter(pieces), rules)):
        batches.append(batch)
        for stage in ("prepared", "read", "acknowledged"):
            pacing.advance(stage)
    return batches


@pytest.mark.parametrize(
    ("drift_ticks", "expected"),
    [(30, [1] * 8 + [2] * 8 + [3] * 4), (None, [1, 2, 3, 4, 5, 6, 7, 8])],
    ids=["stateless", "strict"],
)
def test_only_a_job_without_state_uses_a_size_limit_for_several_batches(drift_ticks, expected):
    batches = cut_into_batches([np.arange(36)], LimitingShard(), drift_ticks)
    assert [batch.end - batch.begin for batch in batches] == expected


def test_a_batch_within_one_chunk_is_not_copied():
    chunks = np.split(np.arange(3_000), 3)
    batches = cut_into_batches(chunks, LimitingShard(), drift_ticks=None)

    assert batches[-1].end == 3_000
    for batch in batches:
        numbers = batch.columns["number"].to_numpy()
        assert numbers.tolist() == [*range(batch.begin, batch.end)]
        first, last = numbers[[0, -1]] // 1_000
        assert np.shares_memory(numbers, chunks[first]) == (first == last)
