"""New items stay reachable for their trials after a shard has lost pushes."""

import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import pytest

from tests.e2e.jobs import write_job
from trilith.base.clock import ManualClock
from trilith.job import load_job
from trilith.job.opening.stream import open_stream
from trilith.job.planner import resolve_plan
from trilith.ps.client import RoutingClient
from trilith.ps.messages import Push, StateUpdate
from trilith.ps.server.turns import Meeting, TurnOrder
from trilith.ps.shard.buckets import even_shard_map, fid_buckets
from trilith.ps.shard.handle import CompletedCall, ShardHandle
from trilith.ps.shard.shard import Shard
from trilith.ps.stream import Span
from trilith.recommend.model.exposure import (
    ARRIVALS,
    OUTCOMES,
    Exposure,
    Shown,
    item_arrival_count,
)
from trilith.recommend.model.tables import pack_entries
from trilith.worker.accounting.quarantine import Quarantine
from trilith.worker.assigned_stream import AssignedStream
from trilith.worker.batch_loop import BatchLoop
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.reporting.heartbeat import Assignment

pytestmark = pytest.mark.system

ITEMS, FIRST_S = 600, 1_700_000_000
FEED = {"model": {"kind": "recommender", "user": "user", "item": "item"}}
RULES = {"model": {"kind": "fm"}, "serve": {"recommend": {"item": "item", "selection": {}}}}
# Each log has one or two records (time, item) for each item.
LOGS = {
    "bulk load": [(0, item) for item in range(ITEMS)],
    "one by one": [(item, item) for item in range(ITEMS)],
    "second record is older": [(item - age, item) for item in range(ITEMS) for age in (0, 1)],
}


class SharedShard(ShardHandle):
    """A handle through which several threads use one shard, and can take turns."""

    def __init__(self, shard):
        self._shard, self._lock, self._order = shard, threading.Lock(), TurnOrder()
        self.meet = Meeting().arrive

    def _call(self, method, *args, **options):
        with self._lock:
            return getattr(self._shard, method)(*args, **options)

    def begin_pull(self, fids, *, dense):
        return self._call("begin_pull", fids, dense=dense)

    def begin_push(self, push):
        apply = partial(self._call, "push", push)
        return CompletedCall(self._order.apply_in_turn(push.turn, apply) if push.turn else apply())

    def fence(self, owners):
        self._call("fence", owners)

    def positions(self):
        return self._call("positions")


class Job:
    """A job whose records are dealt to two files, and the calls that train on them and read its trials."""

    def __init__(self, folder, log, shards, changes=FEED):
        for file in (0, 1):
            lines = [f"{FIRST_S + at},1,{item},0" for at, item in LOGS[log] if item % 2 == file]
            (folder / f"{file}.csv").write_text("\n".join(["ts,user_id,item_id,click", *lines, ""]))
        job = {
            "source": {"format": "csv", "path": "*.csv"},
            "event_time": {"column": "ts", "unit": "s"},
            "label": {"column": "click"},
            "train": {"batch_size": 64, "shards": shards},
        }
        self.plan = resolve_plan(load_job(write_job(folder, **job | changes)))
        self.files = tuple(self.plan.source.partitions())
        features = self.plan.examples.features
        self.exposure = Exposure(features.selection, features.fid_features[1].slot, (), False)

    def new_shards(self):
        return [*map(Shard, self.plan.shards)]

    def train(self, shards, files, batches=None, **sharing):
        """Train with a new worker, to the end of the files or for about this many batches."""
        plan, clock = self.plan, ManualClock()
        opening = partial(open_stream, plan)
        loop = BatchLoop(plan.make_model(), plan.parts(), opening, plan.train, StageTimer(clock))
        stream = AssignedStream(Assignment(1, files, {}, **sharing), plan.train, Quarantine())
        client = stream.claim_partitions(shards, [])
        loop.train(
            stream, client, lambda: "land" if batches and stream.batches >= batches else None
        )

    def arrivals(self, shards, items, time_s=FIRST_S):
        """Return the updates of a worker that reads these items now."""
        fids = np.array(items, np.uint64) | np.uint64(self.exposure.item_slot << 48)
        zeros = np.zeros(len(fids), np.float32)
        shown = Shown(fids, fids, np.full(len(fids), time_s * 1_000_000), zeros, zeros)
        counted = self.exposure.count_impressions(shown, RoutingClient(shards).pull)
        return counted.updates

    def reachable_items(self, shards):
        """Return the items that requests can sample, in order and with any repetitions."""
        pull = RoutingClient(shards).pull
        count = item_arrival_count(
            pull({OUTCOMES: self.exposure.global_counter_keys[1:]})[OUTCOMES]
        )
        return sorted(self.exposure.arrivals_at_ages(np.linspace(0, 1, count), count, pull))


def push(shards, updates):
    """Push state updates as the next record of a partition that no worker reads."""
    offset = shards[0].positions().get("other", 0)
    spans = (Span("other", offset, offset + 1),)
    RoutingClient(shards).push(Push(spans, FIRST_S * 1_000_000, state=updates))


def seal_and_export(shard):
    shard.seal(0)
    return shard.export(0)


@pytest.fixture(
    scope="module",
    params=[*((log, FEED) for log in LOGS), ("one by one", RULES)],
    ids=[*LOGS, "rules"],
)
def trained(request, tmp_path_factory):
    """Return a job, its reachable items, and a final and an early base snapshot of each of its three shards."""
    log, changes = request.param
    job = Job(tmp_path_factory.mktemp("arrivals"), log, 3, changes)
    job.train(shards := job.new_shards(), job.files)
    early = []
    for shard in range(3):
        job.train(checkpoint := job.new_shards(), job.files, batches=1 + shard)
        early.append(seal_and_export(checkpoint[shard]))
    return job, job.reachable_items(shards), [*map(seal_and_export, shards)], early


@pytest.mark.slow
@pytest.mark.parametrize("restored", [(0,), (1,), (2,), (0, 2)])
def test_each_item_is_listed_once_after_shards_are_restored(trained, restored):
    job, expected, final, early = trained
    assert len(expected) == ITEMS
    shards = job.new_shards()
    for number, shard in enumerate(shards):
        shard.apply((early if number in restored else final)[number])
    assert shards[restored[0]].positions() != final[restored[0]].positions
    # The files are repeated in another order, as by two workers, so even a restored counter gives other numbers.
    for file in reversed(job.files):
        job.train(shards, (file,))
    assert job.reachable_items(shards) == expected


@pytest.mark.parametrize("changes", [FEED, RULES], ids=["feed", "rules"])
@pytest.mark.parametrize("restored", [0, 1])
def test_items_that_follow_the_repeated_batches_are_reachable(tmp_path, changes, restored):
    job = Job(tmp_path, "one by one", 2, changes)
    shards = job.new_shards()
    job.train(shards, job.files, batches=3)
    assert 0 < len(job.reachable_items(shards)) < ITEMS
    shards[restored] = job.new_shards()[restored]
    job.train(shards, job.files)
    assert len(set(job.reachable_items(shards))) == ITEMS


@pytest.mark.parametrize("restored", [0, 1])
def test_workers_that_take_turns_list_each_item_once_on_a_restored_shard(tmp_path, restored):
    job = Job(tmp_path, "bulk load", 2)
    shards = job.new_shards()
    job.train(shards, job.files)
    expected = job.reachable_items(shards)
    shards[restored] = job.new_shards()[restored]
    shared = [*map(SharedShard, shards)]
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda at: job.train(shared, job.files, member=at, members=3), range(3)))
    assert job.reachable_items(shards) == expected


@pytest.mark.parametrize("each", [1, 20])
def test_any_number_of_workers_can_add_items_at_once(tmp_path, each):
    job = Job(tmp_path, "bulk load", 3)
    shards = job.new_shards()
    items = np.arange(1, 1 + 50 * each)
    for updates in [job.arrivals(shards, part) for part in np.split(items, 50)]:
        push(shards, updates)
    assert job.reachable_items(shards) == items.tolist()


@pytest.mark.parametrize("restored", [0, 1])
def test_the_last_items_are_reachable_if_the_repeated_batches_count_fewer(tmp_path, restored):
    job = Job(tmp_path, "one by one", 2)
    shards = job.new_shards()
    # Workers that meet the same new items at once each count them. They do not when they repeat their batches.
    for updates in [job.arrivals(shards, range(16), FIRST_S + ITEMS) for _ in range(8)]:
        push(shards, updates)
    job.train(shards, job.files)
    shards[restored] = job.new_shards()[restored]
    job.train(shards, job.files)
    assert set(job.reachable_items(shards)) >= set(range(16, ITEMS))


def test_a_repeated_batch_lists_its_items_although_older_records_came_in_between(tmp_path):
    job = Job(tmp_path, "bulk load", 1)
    shards = job.new_shards()
    listed = []
    for time_s in (FIRST_S, FIRST_S - 1, FIRST_S):
        push(shards, updates := job.arrivals(shards, [7], time_s))
        listed.append(len(updates[ARRIVALS].fids))
    assert listed == [1, 0, 1]


def test_the_pages_of_earlier_releases_are_read_and_continued(tmp_path):
    job = Job(tmp_path, "bulk load", 3)
    shards = job.new_shards()
    # Two full rows with consecutive keys, and a counter that points into the second.
    keys = np.array([1, 2], np.uint64) | np.uint64(job.exposure.item_slot << 48)
    rows = pack_entries(np.arange(64) + 1.0, np.full(64, FIRST_S)).reshape(2, 1, -1)
    for key, row in zip(keys[:, None], rows, strict=True):
        table = shards[even_shard_map(3)[fid_buckets(key)[0]]].table(ARRIVALS)
        table.upsert(key, row, row[:, :0], np.array([FIRST_S], np.uint32))
    entry = np.array([[FIRST_S, 20.0, 0]]).view(np.float32)
    counter = StateUpdate(job.exposure.global_counter_keys[1:], entry)
    push(shards, {OUTCOMES: counter})
    assert job.reachable_items(shards) == [*range(64)]
    push(shards, job.arrivals(shards, range(64, 100)))
    assert job.reachable_items(shards) == [*range(100)]


def test_a_page_has_the_first_key_of_its_range_in_the_bucket_of_the_counter(tmp_path):
    exposure = Job(tmp_path, "bulk load", 1).exposure
    bucket = fid_buckets(exposure.global_counter_keys)[1]
    for page in (0, 1, 10**8):
        first = exposure.item_slot << 48 | 1 << 47 | page << 16
        keys = np.uint64(first) + np.arange(1 << 16, dtype=np.uint64)
        assert exposure.page_keys(np.array([page]))[1] == keys[fid_buckets(keys) == bucket][0]
