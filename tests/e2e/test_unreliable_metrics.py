"""Jobs report sorted rows and copies of rows, with any features, workers and restarts."""

import threading

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.e2e.test_label_delay import WITH_STATE, clicks, plan_of
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.cluster.verdict import verdict_on

pytestmark = pytest.mark.system

LABEL = {"label": {"column": "click"}}


def verdict_of(plan):
    with LocalRun(plan, clock=SystemClock(), serve=False) as run:
        run.run(threading.Event())
        return verdict_on(run.metrics).text


@pytest.mark.parametrize(
    "sections",
    [
        WITH_STATE,
        {"train": {"workers": 2, "active_workers": "all", "metrics": {"group_by": ["item_id"]}}},
        {"store": {"url": "kept"}},
        {"label": {"column": "click", "delay": "1m"}},
    ],
    ids=["stateful", "workers", "resumed", "delayed"],
)
def test_a_second_export_of_a_log_is_reported(tmp_path, sections):
    log, sections = clicks(600), LABEL | sections
    assert "UNRELIABLE" not in verdict_of(plan_of(tmp_path, log, **sections))
    pq.write_table(log, tmp_path / "second.parquet", compression="none")
    assert "remove the copies" in verdict_of(plan_of(tmp_path, **sections))


def test_a_log_that_is_sorted_by_label_within_each_day_is_reported(tmp_path):
    log = clicks(900)
    log = log.set_column(2, "ts", pa.array(1_700_000_000 + np.arange(900) // 300 * 86_400))
    log = log.sort_by([("ts", "ascending"), ("click", "descending")])
    assert "shuffle" in verdict_of(plan_of(tmp_path, log, **LABEL))
