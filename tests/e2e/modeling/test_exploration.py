"""The uncertainty intervals in a job's responses cover the true probabilities."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

import numpy as np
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
from trilith.serving.exploration.policies import Explore, Ucb
from trilith.serving.predict.query import Query

if TYPE_CHECKING:
    from pathlib import Path

COLUMNS = ("user_id", "item_id", "user_segment", "device", "item_category", "position")
SERVE = {"listen": "127.0.0.1:0", "uncertainty": True}
RECORDS = 300_000


@pytest.mark.system
def test_uncertainty_intervals_cover_the_true_probabilities(tmp_path: Path) -> None:
    """In 80 % of them, rare ids or frequent ones. The model comes from a store, as that of a restarted replica does."""
    text = job_text(
        source={"format": "synthetic", "records": RECORDS},
        features=[{"name": name, "kind": "categorical"} for name in COLUMNS],
        serve=SERVE,
        store={"url": str(tmp_path / "store")},
        train={"metrics": {"frozen": None}},
    )
    with LocalRun(resolve_plan(parse_job(text)), clock=SystemClock(), serve=False) as run:
        run.run(threading.Event())
    clock = SystemClock()
    config = resolve_job_config(parse_job(text))
    model = open_checkpoint(config, config.store_url, None, print)

    source = SyntheticClicks(ClickStreamSpec(RECORDS + 20_000))
    chunks = [chunk.columns for chunk in source.read("synthetic-0", 0)]
    [records] = pa.Table.from_batches(chunks).combine_chunks().to_batches()
    later = records.slice(RECORDS)
    nothing = pa.RecordBatch.from_arrays([pa.nulls(1)], ["\0"])
    response = model.predictor(clock).explore(
        Query(later.select(COLUMNS), nothing, 0), Explore(Ucb()), ""
    )
    low, high = response.interval(0.8)
    truth = later["true_probability"].to_numpy()
    is_inside = (low < truth) & (truth < high)
    ids, counts = np.unique(records["item_id"].to_numpy()[:RECORDS], return_counts=True)
    items = later["item_id"].to_numpy()
    places = np.minimum(np.searchsorted(ids, items), len(ids) - 1)
    seen = np.where(ids[places] == items, counts[places], 0)
    for fewest, most in ((0, 100), (100, 1_000), (1_000, RECORDS)):
        share = is_inside[(seen >= fewest) & (seen < most)].mean()
        assert 0.7 < share < 0.9, (fewest, most)


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"model": {"kind": "dcn"}}, "use logistic, fm or deepfm"),
        ({"tables": {"default": {"optimizer": {"kind": "sgd"}}}}, "with kalman, ftrl, adagrad"),
        ({"label": {"column": "item_price", "loss": "squared"}}, "a single label that is 0 or 1"),
    ],
)
def test_uncertainty_is_rejected_for_models_that_do_not_support_it(
    changes: dict[str, Any], said: str
) -> None:
    with pytest.raises(JobFileError, match=said) as error:
        resolve_plan(parse_job(job_text(serve=SERVE, **changes)))
    assert "serve.uncertainty" in str(error.value)
