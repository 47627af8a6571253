"""With remote shards, a batch takes few round trips, and trains the same model."""

import json

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.ps.net.loopback import LoopbackShard
from tests.worker.framed import Worker
from trilith.ingest.stream.prefetch import Prefetcher
from trilith.job import parse_job
from trilith.job.planner import resolve_plan
from trilith.ps.shard.shard import Shard

pytestmark = pytest.mark.system

BATCHES, RNG = 5, np.random.default_rng(7)
SIZE = 256 * BATCHES
EVENTS = {"user": RNG.integers(90, size=SIZE), "item": RNG.integers(900, size=SIZE)}
CLICKS = {"click": (RNG.random(SIZE) < 0.3).astype(int)}
GUESTS = {
    "user": [int(user) if user % 3 else None for user in EVENTS["user"]],
    "guest": RNG.integers(50, size=SIZE),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "model", "columns", "trips"),
    [
        ({}, {}, {}, 3),
        ({"label": {"column": "click"}}, {}, CLICKS, 3),
        ({}, {"guest": "guest"}, GUESTS, 5),
    ],
    ids=["recommender", "feed", "guests"],
)
def test_prefetching_saves_round_trips_and_changes_no_weight(
    monkeypatch, tmp_path, keys, model, columns, trips
):
    pq.write_table(pa.table({"ts": 1.7e9 + np.arange(SIZE)} | EVENTS | columns), tmp_path / "log")
    job = {
        "job": "trips",
        "source": {"format": "parquet", "path": str(tmp_path / "log")},
        "event_time": {"column": "ts", "unit": "s"},
        "features": [{"name": name, "kind": "categorical"} for name in ("user", "item", *model)],
        "model": {"kind": "recommender", "user": "user", "item": "item", **model},
        "train": {"batch_size": 256, "shards": 2},
    }
    plan = resolve_plan(parse_job(json.dumps(job | keys)))
    local = [*map(Shard, plan.shards)]
    remote = [LoopbackShard(Shard(spec), len(plan.shards)) for spec in plan.shards]
    # The next batch is always ready.
    monkeypatch.setattr(Prefetcher, "next_with_timeout", lambda prefetcher, _: next(prefetcher))
    assert Worker(plan).train(local)
    assert Worker(plan).train(remote)

    assert [handle.shard.digest() for handle in remote] == [shard.digest() for shard in local]
    pushes = np.flatnonzero(["push" in frame for frame in remote[0].request_kinds])
    assert np.diff(pushes).tolist() == [trips] * (BATCHES - 1)
