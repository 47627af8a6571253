"""Calibration by segment is trained with the weights, and applies on every inference path."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pytest

from tests.e2e.jobs import job_text
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.sources.datasets.synthetic import ClickStreamSpec, SyntheticClicks
from trilith.job import parse_job
from trilith.job.errors import JobFileError
from trilith.job.opening.checkpoint import open_checkpoint
from trilith.job.planner import resolve_job_config, resolve_plan
from trilith.model.stages.platt import SCALING
from trilith.serving.predict.query import Query

if TYPE_CHECKING:
    from pathlib import Path

FEATURES = [
    {"name": name, "kind": "categorical", "column": column}
    for name, column in (("user", "user_id"), ("item", "item_id"), ("device", "device"))
]
BY_DEVICE = {"by": "device", "values": [0, 1, 2]}


@pytest.mark.system
@pytest.mark.parametrize("grain", ["example", "batch"])
def test_calibration_is_trained_and_served_with_the_weights(tmp_path: Path, grain: str) -> None:
    """Also where the job was stopped in the middle: all that was learned is the same, to the bit."""

    def learn(store: str, *records: int) -> str:
        for most in records:
            text = job_text(
                source={"format": "synthetic", "records": 20_000},
                features=FEATURES,
                calibration=BY_DEVICE,
                negatives={"keep": 0.5},
                store={"url": str(tmp_path / store)},
                train={"grain": grain, "batch_size": 500, "max_examples": most},
            )
            with LocalRun(resolve_plan(parse_job(text)), clock=SystemClock(), serve=False) as run:
                run.run(threading.Event())
                digest = run.digest()
        return digest

    assert learn("whole", 20_000) == learn("stopped", 8_000, 20_000)
    text = job_text(
        features=FEATURES,
        calibration=BY_DEVICE,
        negatives={"keep": 0.5},
        store={"url": str(tmp_path / "whole")},
    )
    config = resolve_job_config(parse_job(text))
    model = open_checkpoint(config, config.store_url, None, print)
    known = model.read_replica(SystemClock()).read({}).dense[SCALING]
    assert known.shape == (4, 5)
    assert (known[1:, 0] > 50).all()  # some hundred positives each
    source = SyntheticClicks(ClickStreamSpec(30_000))
    chunks = [chunk.columns for chunk in source.read("synthetic-0", 20_000)]
    [later] = pa.Table.from_batches(chunks).combine_chunks().to_batches()
    nothing = pa.RecordBatch.from_arrays([pa.nulls(1)], ["\0"])
    query = Query(later.select(["user_id", "item_id", "device"]), nothing, 0)
    found = model.predictor(SystemClock()).predict(query).probabilities.sum()
    assert found == pytest.approx(later["true_probability"].to_numpy().sum(), rel=0.15)


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"calibration": {"by": "devce", "values": [1]}}, "did you mean device"),
        ({"calibration": {"by": "device"}}, "both `by` and `values`"),
        ({"calibration": {"by": "device", "values": [1, "1.0"]}}, "has a value twice"),
        (
            {"calibration": {}, "label": {"column": "item_price", "loss": "squared"}},
            "the logistic loss",
        ),
    ],
)
def test_invalid_calibration_is_rejected(changes: dict[str, Any], said: str) -> None:
    with pytest.raises(JobFileError, match=said):
        resolve_plan(parse_job(job_text(features=FEATURES, **changes)))
