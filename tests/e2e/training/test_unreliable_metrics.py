"""Jobs report sorted rows and copies of rows, with any features, workers and restarts."""

import threading

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.e2e.modeling.test_label_delay import WITH_STATE, clicks, plan_of
from trilith import DataWarning, Model
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.worker.metrics.assessment import assess_job_quality

pytestmark = pytest.mark.system

LABEL = {"label": {"column": "click"}}


def verdict_of(plan):
    with LocalRun(plan, clock=SystemClock(), serve=False) as run:
        run.run(threading.Event())
        return assess_job_quality(run.metrics).text


@pytest.mark.parametrize(
    "sections",
    [
        WITH_STATE,
        {"train": {"workers": 2, "active_workers": "all", "metrics": {"group_by": ["item_id"]}}},
        {"store": {"url": "kept"}, "event_time": None},  # with event times, the export is an error
        {"label": {"column": "click", "delay": "1m"}},
    ],
    ids=["stateful", "workers", "resumed", "delayed"],
)
def test_corrected_export_of_a_log_is_reported(tmp_path, sections):
    log, sections = clicks(600), LABEL | sections
    assert "UNRELIABLE" not in verdict_of(plan_of(tmp_path, log, **sections))

    # An exact export is an error. This one could also be the log of another shop.
    rows = log.to_pylist()
    rows[300]["click"] = 1 - rows[300]["click"]
    pq.write_table(pa.Table.from_pylist(rows), tmp_path / "second.parquet")
    assert "remove the copies" in verdict_of(plan_of(tmp_path, **sections))


def test_a_log_that_is_sorted_by_label_within_each_day_is_shuffled_or_reported(tmp_path):
    log = clicks(900)
    log = log.set_column(2, "ts", pa.array(1_700_000_000 + np.arange(900) // 300 * 86_400))
    log = log.sort_by([("ts", "ascending"), ("click", "descending")])
    assert verdict_of(plan_of(tmp_path, log, **LABEL)).startswith("No clear gain")
    in_order = {"format": "parquet", "path": "*.parquet", "shuffle": False}
    assert "shuffle" in verdict_of(plan_of(tmp_path, source=in_order, **LABEL))


def test_a_bandit_may_repeat_its_choices_for_returning_visitors():
    # Each visitor rejects two items, and then clicks the third on every visit.
    visitor, visit = np.tile(np.arange(200), 5), np.arange(1_000) // 200
    log = pa.table(
        {"user": visitor, "item": (visitor + visit.clip(max=2)) % 7, "click": 1 * (visit >= 2)}
    )
    features = dict.fromkeys(["user", "item"], "categorical")
    model = Model(label="click", features=features, bandit={"item": "item"})
    assert "UNRELIABLE" not in model.fit(log).metrics["verdict"]
    with pytest.warns(DataWarning, match="remove the copies"):
        model.fit(pa.concat_tables([log, log]))
