"""A recommender in combination with serving, streams, stores, expiry, several workers and ps-admin."""

import json
from collections import Counter

import numpy as np
import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

import trilith
from tests.cluster.fleet.counting import item_events
from tests.cluster.fleet.local.operated import rows_of, wait_for_replicas
from tests.conditions import until
from tests.e2e.jobs import write_job
from tests.e2e.serving import serving
from trilith.base.clock import SystemClock
from trilith.cli.admin.app import app as ps_admin
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.job.warmup import warm_up
from trilith.model.deleted_ids import USERS
from trilith.model.fids import make_fid
from trilith.recommend.model.tables import ITEMS, NEIGHBORS, SEEN
from trilith.serving.client import PredictClient

pytestmark = pytest.mark.system

# Rows store these IDs as the bits of signaling NaNs, which any arithmetic or conversion would change.
RING = [0x7F80_0001 + n for n in range(60)]
FIRST_S, ITEM_SLOT = 1_700_000_000, 2
FEATURES = [{"name": name, "kind": "categorical"} for name in ("user", "item")]
MODEL = {"kind": "recommender", "user": "user", "item": "item", "history": 8, "neighbors": 16}
SERVE = {"listen": "127.0.0.1:0", "sync_interval": "20ms"}
BESTSELLER, COLLECTOR = 7, 9_999


def walks(users=300):
    """Return events in which each user has five successive items of the ring. Ten users are active at a time."""
    starts = np.random.default_rng(1).integers(0, len(RING), users).tolist()
    pairs = [
        (user, RING[(starts[user] + step) % len(RING)])
        for first in range(0, users, 10)
        for step in range(5)
        for user in range(first, first + 10)
    ]
    return [(user + 1, item, FIRST_S + 2 * at) for at, (user, item) in enumerate(pairs)]


def append_events(events, pairs, pause_s=0):
    last_s = events[-1][2] + pause_s
    return [*events, *((*pair, last_s + 1 + at) for at, pair in enumerate(pairs))]


def plan_of(folder, events, file_of=lambda *_: 0, **changes):
    """Write the events to files, numbered by file_of(user, item, time), and return the job's plan."""
    for number in {file_of(*event) for event in events}:
        lines = [",".join(map(str, event)) for event in events if file_of(*event) == number]
        (folder / f"part-{number}.csv").write_text("\n".join(["user,item,time", *lines, ""]))
    keys = {
        "source": {"format": "csv", "path": "part-*.csv"},
        "event_time": {"column": "time", "unit": "s"},
        "features": FEATURES,
        "model": MODEL,
        "train": {"batch_size": 50, "shards": 2},
        "serve": SERVE,
    }
    return resolve_plan(load_job(write_job(folder, **keys | changes)))


def trained(plan, read=LocalRun.digest, **options):
    warm_up(plan)
    with LocalRun(plan, clock=SystemClock(), serve=False, **options) as run:
        run.run()
        return read(run)


def state_of(run):
    """Return the bits of each row of each state table."""
    return {
        (table.name, key): row.tobytes()
        for table in run.coordinator.job.layout.specs[0].tables
        if table.is_state_table
        for rows in rows_of(run, table.name)
        for key, row in zip(rows.fids.tolist(), rows.weights, strict=True)
    }


def wait_until_served(client, events):
    def newest_us():
        return min(shard.event_ts_us for shard in client.recommend({}, 1).version.shards)

    until(lambda: newest_us() >= events[-1][2] * 10**6, "the last event is served")


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [{}, {"serve": {**SERVE, "processes": 2}, "tables": {"default": {"served_as": "int8"}}}],
    ids=["defaults", "two processes, quantized"],
)
def test_served_job_recommends_next_items_and_excludes_seen_ones(tmp_path, changes):
    events = append_events(walks(), [(1_000 + n, BESTSELLER) for n in range(150)])
    events = append_events(events, [(COLLECTOR, item) for item in RING[:30]] + [(5_000, RING[40])])
    plan = plan_of(tmp_path, events, **changes)
    with serving(plan) as run, PredictClient(run.addresses, timeout_s=60.0) as client:
        wait_until_served(client, events)
        best = client.recommend({"user": 5_000}, 1)
        assert (best.items, best.reasons) == ((str(RING[41]),), (f"after {RING[40]}",))
        # The history holds only 8 of the collector's 30 items.
        left = client.recommend({"user": COLLECTOR}, 100).items
        assert sorted(map(int, left)) == [BESTSELLER, *RING[30:]]
        stranger = client.recommend({"user": "stranger"}, 1)
        assert (stranger.items, stranger.reasons) == ((str(BESTSELLER),), ("popular",))

        wait_for_replicas(run)
        [process] = run.fleet.replica_processes
        state = state_of(run)
        for (table, key), bits in state.items():
            served = process.replica.read({table: np.array([key], np.uint64)}).rows[table]
            assert served.tobytes() == bits
        for table in (USERS, NEIGHBORS):
            assert any(np.isnan(rows.weights).any() for rows in rows_of(run, table))


def test_appended_events_change_the_recommendations(tmp_path):
    job = {
        "job": "live",
        "source": {"format": "log", "path": str(tmp_path / "events" / "views")},
        "events": {"path": str(tmp_path / "events"), "listen": "127.0.0.1:0"},
        "event_time": {"column": "time", "unit": "s"},
        "features": FEATURES,
        "model": MODEL,
        "serve": SERVE,
    }
    before = walks()
    after = append_events(
        before, [(2_000 + n, item) for n in range(100) for item in (RING[3], BESTSELLER)]
    )
    with trilith.Job(job).serve() as loop:
        until(lambda: loop.recommend({"user": 1}).items == (), "the empty model is served")
        for events, wanted in ((before, RING[4]), (after[len(before) :], BESTSELLER)):
            loop.append("views", [{"user": u, "item": i, "time": t} for u, i, t in events])
            loop.flush()
            wait_until_served(loop, events)
            assert loop.recommend(session=[RING[3]], k=1).items == (str(wanted),)


def test_idle_users_and_items_expire_from_every_table(tmp_path):
    features = [{**feature, "ttl": "1h"} for feature in FEATURES]
    # The first item of the ring stays alive, and so do its lists, which name expired items.
    events = append_events(walks(), [(5_000, RING[0])] * 50, pause_s=3_000)
    events = append_events(events, [(5_001, BESTSELLER), (1, 8)], pause_s=3_000)
    train = {"batch_size": 50, "shards": 2, "max_jump": None}
    plan = plan_of(tmp_path, events, features=features, train=train)
    with serving(plan) as run, PredictClient(run.addresses, timeout_s=60.0) as client:
        wait_until_served(client, events)
        assert sorted(client.recommend({"user": 5_000}, 100).items) == ["7", "8"]
        # User 2 is forgotten, and user 1 has only the latest event.
        assert len(client.recommend({"user": 2}, 100).items) == 3
        assert sorted(client.recommend({"user": 1}, 100).items) == [str(RING[0]), "7"]
        run.target.expire()
        rows = Counter(table for table, _ in state_of(run))
    assert (rows[USERS], rows[SEEN], rows[ITEMS]) == (3, 3, 3 + 1)
    assert rows[NEIGHBORS] <= 2


@pytest.mark.slow
def test_restarts_compaction_and_ps_admin_preserve_state_exactly(tmp_path, monkeypatch):
    def admin(*arguments, store="store"):
        result = CliRunner().invoke(ps_admin, [*arguments, "-t", store, "--json"])
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    def stored(url):
        return {"url": url, "compact_after": {"blocks": 2}}

    monkeypatch.chdir(tmp_path)
    events = walks()
    digest, state = trained(plan_of(tmp_path, events), lambda run: (run.digest(), state_of(run)))
    for count in (500, 1_000, len(events)):
        resumed = trained(plan_of(tmp_path, events[:count], store=stored("store")))
        admin("snapshot", "create", f"at-{count}")
    assert resumed == digest

    admin("verify")
    admin("inspect", "slot", "item")
    tables = {table["table"]: table for table in admin("diff", "at-1000", "at-1500")["tables"]}
    assert tables["default"]["largest_change"] > 0
    assert (tables[NEIGHBORS]["changed"] > 0, tables[NEIGHBORS]["largest_change"]) == (True, None)
    assert not any(table["changed"] for table in admin("diff", "at-1500", "at-1500")["tables"])
    admin("export", "at-1500", "parquet", "--format", "parquet")
    rows = pq.read_table("parquet/rows-default.parquet").to_pylist()
    counts = {row["id"]: row["weights"][0] for row in rows if row["feature"] == "item"}
    assert counts == Counter(item for _, item, _ in events)

    admin("export", "at-1500", "copy")
    admin("reshard", "--shards", "3", "--yes", store="copy")
    admin("verify", store="copy")
    train = {"batch_size": 50, "shards": 3}
    assert trained(plan_of(tmp_path, events, store=stored("copy"), train=train), state_of) == state


def test_several_workers_count_each_event_and_item_cooccurrence(tmp_path):
    def by_user(user, *_):
        return user % 4

    def totals(run):
        # The first word of a list is the sum of its weights, which does not depend on their order.
        lists = {key: row[:4] for (table, key), row in state_of(run).items() if table == NEIGHBORS}
        sums = [np.frombuffer(lists[key], np.float32)[0] for key in sorted(lists)]
        return item_events(rows_of(run, ITEMS)), sums, run.progress().retrieval.hit_rate

    events = walks()
    _, sums, hit_rate = trained(plan_of(tmp_path, events, by_user), totals)
    plan = plan_of(tmp_path, events, by_user, train={"batch_size": 50, "shards": 2, "workers": 4})
    found = trained(plan, totals)
    assert found[0] == Counter(make_fid(ITEM_SLOT, item) for _, item, _ in events)
    assert found[1] == pytest.approx(sums, rel=1e-3)
    assert found[2] > 0.9 * hit_rate > 0.5


@pytest.mark.parametrize(
    ("workers", "file_of", "warns"),
    [
        (2, lambda *event: event[1] % 2, True),
        (1, lambda *event: event[1] % 2, False),
        (2, lambda *event: event[0] % 2, False),
        (2, lambda *event: int(event[2] > FIRST_S + 1_050), False),
    ],
    ids=["by item", "one worker", "by user", "by time"],
)
def test_workers_that_share_users_cause_a_warning(tmp_path, workers, file_of, warns):
    plan = plan_of(tmp_path, walks(), file_of, train={"workers": workers})
    assert any("share users" in note for note in plan.data_notes(plan.source)) == warns
