"""A window with a barrier yields one batch, because a second one would read its state after the others have pushed."""

import json

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from trilith.base.clock import SystemClock
from trilith.job import parse_job
from trilith.job.opening.stream import open_stream
from trilith.job.planner import resolve_plan
from trilith.ps.shard.alignment import Membership, Window
from trilith.worker.pacing.windows import Windows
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

    _, batches = next(open_stream(plan, clock, StreamRequest(partitions, [{}], {}, pacing=pacing)))
    examples = 0
    for number, prepared in enumerate(batches, start=1):
        assert shard.windows == number
        examples += prepared.batch.size
        for stage in ("prepared", "read", "acknowledged"):
            pacing.advance(stage)
    assert examples == RECORDS
