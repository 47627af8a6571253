"""Enrichers share a pull unless one needs the IDs that another fills in."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

from tests.e2e.jobs import job_text
from trilith.job import parse_job
from trilith.job.planner import resolve_plan
from trilith.model.features.enricher import Examples
from trilith.ps.shard.shard import Shard

FEATURES = [
    {"name": "user", "kind": "categorical"},
    {"name": "item", "kind": "categorical"},
    {"name": "brand", "kind": "categorical", "attribute_of": "item"},
    {"name": "image", "kind": "vector", "size": 2, "attribute_of": "item"},
    {"name": "clicked", "kind": "history", "of": "brand", "by": "user"},
]
INDEPENDENT = {"@attributes", "@vectors", "@histories"}


@pytest.mark.parametrize(
    ("counted", "expected"),
    [("item", [{*INDEPENDENT, "@statistics"}]), ("brand", [INDEPENDENT, {"@statistics"}])],
)
def test_independent_reads_are_combined_into_one_pull(counted, expected):
    job = job_text(
        features=FEATURES,
        statistics={"of": [counted]},
        label={"column": "click"},
        model={"kind": "deepfm"},
    )
    plan = resolve_plan(parse_job(job))
    shard, pulls = Shard(plan.shards[0]), []
    columns = {"user": [1, 1], "item": [2, 2], "brand": [3, None], "click": [1, 0]}
    records = pa.record_batch({**columns, "image": [[0.0, 1.0], None]})
    batch = plan.examples.assemble(records, np.array([0, 10**7])).batch

    def pull(keys):
        pulls.append(set(keys))
        return shard.pull(keys)

    examples = Examples.for_training(batch, np.arange(2))
    plan.examples.features.enrichment.run(examples, pull)
    assert pulls == expected
    brand = batch.columns["brand"].fids[0]
    assert examples.columns["brand"].fids.tolist() == [brand, brand]
    assert examples.columns["clicked"].fids.tolist() == [brand]
    assert examples.dense[1, :2].tolist() == [0, 1]
    assert np.isnan(batch.dense[1]).all(), "the extracted batch may be shared"
