"""The latest attribute, vector, history entry and last click follow event time, then the stream, and never their value."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pytest

from tests.e2e.jobs import job_text
from tests.seeds import seed_of
from trilith.base.clock import ManualClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import parse_job
from trilith.job.opening.checkpoint import open_checkpoint
from trilith.job.planner import resolve_plan
from trilith.model.features.statistics import Statistics
from trilith.model.fids import make_fid

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.job.plan import Plan

pytestmark = pytest.mark.system

IDS, LAST, START_US = range(1, 13), 6, 1_700_000_000_000_000
FEATURES = [
    {"name": "user", "kind": "categorical", "slot": 1},
    {"name": "item", "kind": "categorical", "slot": 2},
    {"name": "brand", "kind": "categorical", "slot": 3, "attribute_of": "item"},
    {"name": "picture", "kind": "vector", "size": 1, "unit_length": False, "attribute_of": "item"},
    {"name": "before", "kind": "history", "of": "item", "by": "user", "last": LAST},
]


class Click(NamedTuple):
    ts: int
    user: int
    item: int
    brand: int


def clicks(rng: np.random.Generator) -> list[Click]:
    """Return the clicks of one file. They have three event times within one second, in no order."""
    times = rng.choice([1, 2, 700_000], 60, p=[0.6, 0.25, 0.15])
    return [
        Click(START_US + int(time), *rng.choice(IDS, 2).tolist(), int(rng.integers(1, 1_000)))
        for time in times
    ]


def trained(folder: Path, files: dict[str, list[Click]], **train: Any) -> Plan:
    for name, own in files.items():
        lines = [
            f"{event.ts},{event.user},{event.item},{event.brand},{event.brand},1\n" for event in own
        ]
        (folder / name).write_text("".join(["ts,user,item,brand,picture,clicked\n", *lines]))
    text = job_text(
        source={"format": "csv", "path": str(folder / "*.csv")},
        event_time={"column": "ts", "unit": "us"},
        explode={"columns": {"item": "item", "clicked": "clicked"}, "separator": "|"},
        label={"column": "clicked"},
        features=FEATURES,
        statistics={"windows": ["1h"]},
        model={"kind": "deepfm", "dim": 2, "hidden": [2]},
        store={"url": str(folder / "store")},
        train={"batch_size": 7, **train},
    )
    plan = resolve_plan(parse_job(text))
    with LocalRun(plan, clock=ManualClock(), serve=False) as run:
        run.run()
    return plan


def assert_latest(plan: Plan, stream: list[Click]) -> None:
    """Compare a replica of the store with the stream, which is sorted by time and otherwise keeps its order."""
    latest_first = sorted(stream, key=lambda event: event.ts)[::-1]
    brands = [next(event.brand for event in latest_first if event.item == item) for item in IDS]
    histories = [
        [event.item for event in latest_first if event.user == user][:LAST] for user in IDS
    ]

    stored = open_checkpoint(plan, plan.store_url, None, print)
    nothing = pa.nulls(len(IDS))
    columns = {"user": IDS, "item": IDS, "brand": nothing, "picture": nothing, "clicked": [0] * 12}
    examples = stored.spec.examples
    requested = examples.assemble(pa.record_batch(columns), np.full(len(IDS), START_US)).batch
    predictor = stored.predictor(ManualClock())
    batch = predictor.enrich_batch(requested)
    assert batch.columns["brand"].fids.tolist() == [make_fid(3, brand) for brand in brands]
    assert batch.dense[:, examples.features.layout.dense_slices["picture"].start].tolist() == brands
    assert batch.columns["before"].fids.tolist() == [
        make_fid(2, i) for own in histories for i in own
    ]

    statistics = examples.features.statistics
    assert statistics is not None
    rows = predictor.replica.read({Statistics.table: batch.columns["user"].fids}).rows[
        Statistics.table
    ]
    marks = rows.view(np.uint32)[:, statistics.rule.layout.mark_at]
    assert marks.tolist() == [own[0] for own in histories]


def test_one_worker_keeps_latest_values_across_a_restart_with_more_shards(tmp_path: Path) -> None:
    rng = np.random.default_rng(seed_of())
    first, second = clicks(rng), clicks(rng)
    trained(tmp_path, {"b.csv": first})
    # The file that comes later in the stream has the earlier name.
    assert_latest(trained(tmp_path, {"a.csv": second}, shards=3), first + second)


def test_several_workers_follow_the_order_of_the_files(tmp_path: Path) -> None:
    rng = np.random.default_rng(seed_of())
    files = {f"day-{day}.csv": clicks(rng) for day in (2, 3, 10)}
    plan = trained(tmp_path, files, workers=3, shards=2)
    assert_latest(plan, [event for own in files.values() for event in own])
