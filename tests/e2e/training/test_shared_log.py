"""Workers that take turns at one file, or at files of consecutive periods."""

import threading
from dataclasses import replace
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest

from tests.cluster.fleet.counting import newest, restored_client
from tests.e2e.jobs import write_job
from tests.e2e.training.test_many_workers import HISTORY, Inputs, shared_user, trained
from tests.worker.counted import Page, Stream
from trilith.base.clock import ManualClock
from trilith.cluster.coordinator.partitions.parallelism import Parallelism
from trilith.cluster.coordinator.partitions.sharing import Sharing
from trilith.job import load_job
from trilith.job.opening.stream import open_stream
from trilith.job.planner import resolve_plan
from trilith.ps.client import RoutingClient
from trilith.ps.shard.shard import Shard
from trilith.recommend.model.exposure import OUTCOMES, Exposure, item_arrival_count
from trilith.worker.accounting.quarantine import Quarantine
from trilith.worker.assigned_stream import AssignedStream
from trilith.worker.batch_loop import BatchLoop
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.reporting.heartbeat import Assignment

RECORDS, FIRST_S = 3_000, 1_700_000_000
ROWS = np.arange(RECORDS)
LAYOUTS = {"one file": 0 * ROWS, "by time": ROWS // 500, "by user": ROWS % 4}
LAYOUTS["by time and user"] = ROWS // 500 * 2 + ROWS % 2
LAYOUTS["by user and time"] = ROWS % 2 * 6 + ROWS // 500
# Every hundredth record has no label.
USABLE = ROWS[ROWS % 100 > 0]


@pytest.fixture(autouse=True)
def _wait_for_all_workers(monkeypatch):
    monkeypatch.setattr("trilith.cluster.coordinator.partitions.ownership._SETTLE_S", 60.0)


def plan_for(folder, layout, kind="csv", train=None, **changes):
    clicks = pa.array(ROWS % 2, mask=ROWS % 100 == 0)
    columns = {"ts": FIRST_S + ROWS, "user_id": ROWS % 8, "item_id": ROWS % 31, "click": clicks}
    write = pa.csv.write_csv if kind == "csv" else pq.write_table
    for number in np.unique(files := LAYOUTS[layout]):
        write(pa.table(columns).filter(files == number), folder / f"part-{number:02}.{kind}")
    job = {
        "source": {"format": kind, "path": f"part-*.{kind}"},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "click"},
        "train": {"batch_size": 64, "workers": 4, **(train or {})},
    }
    return resolve_plan(load_job(write_job(folder, **job | changes)))


class Trained:
    def __init__(self):
        self.records, self.workers = [], set()

    def __call__(self, _records, batch, _predictions):
        self.records += (batch.event_ts_us // 10**6 - FIRST_S).tolist()
        self.workers.add(threading.current_thread().name)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layout", "kind", "train"),
    [
        ("one file", "csv", {}),
        ("one file", "parquet", {"shards": 2, "passes": 2, "early_stopping": False}),
        ("by time", "csv", {"shards": 3, "grain": "batch"}),
        ("by time and user", "parquet", {"shards": 2}),
    ],
)
def test_all_workers_train_and_each_record_counts_once(tmp_path, layout, kind, train):
    progress, *_ = trained(plan_for(tmp_path, layout, kind, train), seen := Trained())
    assert sorted(seen.records) == USABLE.repeat(train.get("passes", 1)).tolist()
    assert (progress.examples, len(seen.workers)) == (len(seen.records), 4)


@pytest.mark.system
def test_each_run_resumes_with_its_own_number_of_workers(tmp_path):
    for workers, begin, end in [(1, 0, 555), (4, 555, 1_501), (3, 1_501, 2_222), (1, 2_222, 3_000)]:
        train = {"workers": workers, "shards": 2, "max_examples": end}
        plan = plan_for(tmp_path, "one file", train=train, store={"url": "store"})
        progress, *_ = trained(plan, seen := Trained())
        assert sorted(seen.records) == [row for row in USABLE if begin <= row < end]
        assert (progress.examples, len(seen.workers)) == (USABLE.searchsorted(end), workers)


@pytest.mark.system
@pytest.mark.parametrize(("paging", "shards"), [("impression", 2), ("explode", 1)])
def test_state_lacks_only_the_batches_in_flight_and_never_leaks(paging, shards):
    stream, seconds = shared_user([800], paging)
    inputs = Inputs(plan := stream.plan(64, workers=4, shards=shards))
    assert trained(plan, inputs)[0].examples == 2 * len(seconds)
    assert inputs.check_none_is_from_the_future(seconds).max() <= 64


@pytest.mark.system
def test_history_keeps_simultaneous_events_of_different_workers_in_order():
    pages = [Page(0, 1, (item,), ((1,),)) for item in range(8)]
    pages += [Page(10, 2, (0,), ((0,),))] * 8 + [Page(20, 1, (0,), ((0,),))]
    features = [{"name": name, "kind": "categorical"} for name in ("user", "item")]
    stream = Stream({"p": pages}, changes={"features": [*features, HISTORY | {"last": 8}]})

    def last_history(workers):
        batches = {}
        plan = stream.plan(1, workers=workers, shards=2)
        trained(plan, lambda records, batch, _: batches.update({records.begin: batch}))
        return batches[16].columns["seen"].fids.tolist()

    assert len(alone := last_history(1)) == 8
    assert last_history(4) == alone


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"model": {"kind": "recommender", "user": "user", "item": "item"}},
        {"model": {"kind": "fm"}, "serve": {"recommend": {"item": "item", "selection": {}}}},
    ],
    ids=["feed", "selection rules"],
)
@pytest.mark.parametrize("files", [1, 4], ids=["turns", "own partitions"])
def test_every_item_of_a_catalog_can_get_a_trial(tmp_path, changes, files):
    items = range(1, 1_025)
    for file in range(files):
        updates = (f"{1_700_000_000 + item // 512},,{item}," for item in items[file::files])
        lines = ["ts,user_id,item_id,click", *updates, "1700000003,1,1,1", "1700000003,1,2,0"]
        (tmp_path / f"items-{file}.csv").write_text("\n".join(lines) + "\n")
    job = {
        "source": {"format": "csv", "path": "items-*.csv"},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "click"},
        "train": {"batch_size": 256, "workers": 4},
        "store": {"url": "kept"},
    }
    trained(plan := resolve_plan(load_job(write_job(tmp_path, **job | changes))), None)
    slot = plan.examples.features.fid_features[1].slot
    exposure = Exposure(plan.examples.features.selection, slot, (), keeps_clicks=False)
    pull = restored_client(tmp_path, plan, newest(tmp_path)).pull
    counter = pull({OUTCOMES: exposure.global_counter_keys[1:]})[OUTCOMES]
    count = item_arrival_count(counter)
    assert len(set(exposure.arrivals_at_ages(np.linspace(0, 1, count), count, pull))) == len(items)
    assert exposure.arrived_item_count(pull) == len(items)


@pytest.mark.system
def test_worker_that_takes_turns_lists_every_item_on_a_shard_that_missed_a_push(tmp_path):
    items = range(1, 257)
    lines = ["ts,user_id,item_id,click", *(f"1700000000,,{item}," for item in items)]
    (tmp_path / "items.csv").write_text("\n".join([*lines, "1700000001,1,1,1"]) + "\n")
    job = {
        "source": {"format": "csv", "path": "items.csv"},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "click"},
        "model": {"kind": "recommender", "user": "user", "item": "item"},
        "train": {"batch_size": 512, "shards": 2},
    }
    plan, clock = resolve_plan(load_job(write_job(tmp_path, **job))), ManualClock()
    shards, model = [*map(Shard, plan.shards)], plan.make_model()
    exposure = model.retrieval.exposure
    opening = partial(open_stream, plan)
    loop = BatchLoop(model, plan.parts(), opening, plan.train, StageTimer(clock))

    def train(members, only_uneven):
        own = Assignment(1, tuple(plan.source.partitions()), {}, members=members)
        stream = AssignedStream(own, plan.train, Quarantine())
        client = stream.claim_partitions(shards, [])
        loop.train(stream, client, lambda: None, only_uneven=only_uneven)

    train(members=1, only_uneven=False)
    counter = {OUTCOMES: exposure.global_counter_keys[1:]}
    [lagging] = [at for at in (0, 1) if shards[at].table(OUTCOMES).contains(counter[OUTCOMES])]
    shards[lagging] = Shard(plan.shards[lagging])
    train(members=4, only_uneven=True)
    pull = RoutingClient(shards).pull
    count = item_arrival_count(pull(counter)[OUTCOMES])
    assert len(set(exposure.arrivals_at_ages(np.linspace(0, 1, count), count, pull))) == len(items)


@pytest.mark.parametrize(
    ("layout", "workers", "train", "active", "takes_turns", "reason"),
    [
        ("by user", 4, {}, 4, False, ""),
        ("by user", 8, {}, 8, True, ""),
        ("by time", 2, {}, 2, True, ""),
        ("by time and user", 4, {}, 4, True, ""),
        ("by time", 4, {"max_drift_s": 1e6}, 4, False, ""),
        ("by user", 8, {"passes": 2}, 4, False, "set train.early_stopping: false"),
        ("by time", 4, {"delay": object()}, 1, False, "a label delay needs"),
        ("by time and user", 2, {"delay": object()}, 2, False, ""),
        ("by user and time", 2, {"unique": object()}, 2, False, ""),
        ("one file", 4, {"unique": object()}, 1, False, "dropping duplicate events needs"),
    ],
)
def test_workers_take_turns_if_that_keeps_more_of_them_busy(
    tmp_path, layout, workers, train, active, takes_turns, reason
):
    plan = plan_for(tmp_path, layout)
    sharing = Sharing(plan.source, replace(plan.train, **train), plan.examples.event_time)
    limit, found = sharing.choose(plan.source.partitions(), Parallelism(plan.train, None), workers)
    assert (limit.workers, found, bool(limit.reason)) == (active, takes_turns, bool(reason))
    assert reason in limit.reason


@pytest.mark.system
def test_item_that_another_worker_is_listing_causes_no_warning(tmp_path, caplog):
    lines = [
        "user_id,item_id",
        *(f"{user},{item}" for item in range(40) for user in ("", 1)),
        "1,99",
    ]
    (tmp_path / "log.csv").write_text("\n".join(lines) + "\n")
    job = {
        "source": {"format": "csv", "path": "log.csv"},
        "event_time": {"records_per_s": 1},
        "model": {"kind": "recommender", "user": "user", "item": "item", "catalog_only": True},
        "train": {"batch_size": 1, "workers": 4},
    }
    trained(resolve_plan(load_job(write_job(tmp_path, **job))), None)
    assert [text.split()[1] for text in caplog.messages if "not in the catalog" in text] == ["'99'"]
