"""A numeric feature is equally useful in any unit, and an uninformative one does not hurt the model."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml

from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.sources.datasets.synthetic import ClickEffects, ClickStreamSpec, SyntheticClicks
from trilith.job import load_job
from trilith.job.planner import resolve_plan

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.base.arrays import F64

pytestmark = pytest.mark.system

RECORDS = 20_000
IDS = ("user_id", "item_id", "device")


@pytest.fixture(scope="module")
def clicks() -> pa.Table:
    """Clicks that the price of an item has a say in."""
    source = SyntheticClicks(ClickStreamSpec(RECORDS, effects=ClickEffects(number=0.8)))
    chunks = [chunk.columns for chunk in source.read(source.partitions()[0], 0)]
    table = pa.Table.from_batches(chunks)
    return table.select([*IDS, "item_price", "event_ts_us", "click"])


def auc(clicks: pa.Table, folder: Path, number: F64 | None, **scale: Any) -> float:
    """Progressive AUC of a job over the ids, and over a number where there is one."""
    features: list[dict[str, Any]] = [{"name": name, "kind": "categorical"} for name in IDS]
    if number is not None:
        clicks = clicks.append_column("number", pa.array(number))
        features.append({"name": "number", "kind": "numeric", **scale})
    pq.write_table(clicks, folder / "clicks.parquet")
    job = {
        "job": "numbers",
        "source": {"format": "parquet", "path": str(folder / "clicks.parquet")},
        "event_time": {"column": "event_ts_us"},
        "label": {"column": "click"},
        "features": features,
        "model": {"kind": "logistic"},
        "admin": None,
    }
    file = folder / "job.yaml"
    file.write_text(yaml.safe_dump(job))
    with LocalRun(resolve_plan(load_job(file)), clock=SystemClock(), serve=False) as run:
        found = run.run().auc
    assert found is not None
    return found


def test_price_feature_helps_at_any_scale_and_with_outliers(
    clicks: pa.Table, tmp_path: Path
) -> None:
    price = clicks["item_price"].to_numpy().astype(np.float64)
    by_hand = auc(clicks, tmp_path, price, transform="log1p", mean=2.0, scale=0.8)
    assert by_hand > auc(clicks, tmp_path, None) + 0.005
    absurd = price.copy()
    absurd[3::1_000] = 1e12
    absurd[5] = -1e12
    for number in (price, price * 100, absurd):
        assert auc(clicks, tmp_path, number) == pytest.approx(by_hand, abs=0.005)


def test_ids_and_timestamps_given_as_numbers_do_no_harm(clicks: pa.Table, tmp_path: Path) -> None:
    without = auc(clicks, tmp_path, None)
    for column in ("user_id", "event_ts_us"):
        number = clicks[column].to_numpy().astype(np.float64)
        assert auc(clicks, tmp_path, number) == pytest.approx(without, abs=0.005)
