"""The item calls of a served feed, over HTTP and gRPC and on the command line."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime

import numpy as np
import pytest
import yaml
from typer.testing import CliRunner

import trilith
from tests.conditions import until
from tests.e2e.retrieval.test_served_feed import Site
from tests.e2e.serving import serving
from trilith.base.clock import SystemClock
from trilith.base.errors import JobBusyError
from trilith.cli.app import app
from trilith.cluster.admin.offline.changes import export
from trilith.ingest.errors import SinkError
from trilith.ingest.events_service.catalog import JobCatalog
from trilith.ingest.log.reader import LogReader
from trilith.job import load_job
from trilith.job.opening.checkpoint import open_checkpoint
from trilith.job.planner import resolve_plan
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.serving_record import ModelSource
from trilith.recommend.serving import served_items

pytestmark = pytest.mark.system

ITEMS = {f"i{number}" for number in range(20)}
ACTIONS = "/v1/events/actions"
JOB = {
    "job": "shop",
    "source": {"format": "log", "path": "events/examples"},
    "label": {"column": "click"},
    "features": [
        {"name": "user", "kind": "categorical"},
        {"name": "item", "kind": "categorical"},
        {"name": "brand", "kind": "categorical", "attribute_of": "item", "keep_names": True},
        {"name": "stock", "kind": "numeric", "attribute_of": "item"},
    ],
    "model": {"kind": "recommender", "user": "user", "item": "item", "neighbors": 16},
    "serve": {
        "listen": "127.0.0.1:0",
        "http": "127.0.0.1:0",
        "impressions": {},
        "recommend": {"item": "item", "available": "stock"},
    },
    "events": {"path": "events", "listen": "127.0.0.1:0"},
    "join": {"labels": {"click": {"window": "10m"}}},
    "store": {"url": "store"},
    "status_page": "off",
}


class Shop(Site):
    def __init__(self, run, job):
        super().__init__(run.fleet.replica_processes[0].http_url)
        self.run, self.job = run, job

    def expect(self, items, **more):
        def offered():
            request = {"k": 50, "will_report": True, **more}
            return set(self.web.send_unchecked("/v1/recommend", request).body.get("items", ()))

        until(lambda: offered() == items, lambda: f"the items differ in {offered() ^ items}")

    def expect_attributes(self, item, **attributes):
        """Wait for an item's attributes. A replica updates its tables one by one, so expect() may end earlier."""

        def served():
            return self.command("get", item)["items"][0]["attributes"]

        until(lambda: served() == attributes, lambda: f"{item} has {served()}")

    def count_actions(self):
        return LogReader(self.job.parent / "events/actions").durable_end().end

    def command(self, name, *words, code=0):
        target = ["--target", self.run.addresses[0]] if name in ("get", "sync") else []
        result = CliRunner().invoke(
            app, ["items", name, *map(str, [self.job, *words]), *target, "--json"]
        )
        assert result.exit_code == code, result.output
        return json.loads(result.stdout)


@contextmanager
def shop_in(folder, **serve):
    is_new = not (job := folder / "job.yaml").exists()
    job.write_text(yaml.safe_dump(JOB | {"serve": JOB["serve"] | serve}))
    with serving(resolve_plan(load_job(job), follow=True)) as run:
        shop = Shop(run, job)
        if is_new:
            shop.post("/v1/items", [{"item": item, "brand": "acme", "stock": 3} for item in ITEMS])
            shop.expect(ITEMS)
        yield shop


@pytest.mark.slow
def test_withdrawals_outlive_a_pause_a_rollback_a_restart_and_an_export(tmp_path):
    with shop_in(tmp_path) as shop:
        target = shop.run.target
        target.pause("training")
        good = target.create_snapshot("good")  # unlike pause(), this waits until the workers stop
        checkpoint = open_checkpoint(
            shop.run.coordinator.plan, str(tmp_path / "store"), "good", print
        )
        shop.post("/v1/items/withdraw", {"items": ["i0", "i1"]})
        shop.post(ACTIONS, [{"item": "i2", "stock": 0}, {"item": "new"}])
        # The model has a later value than this update.
        shop.post(ACTIONS, {"item": "i3", "stock": 0, "event_ts_us": good.event_ts_us - 1})
        shop.expect(expected := ITEMS - {"i0", "i1", "i2"})
        assert len(checkpoint.predictor(SystemClock()).withdrawals.current.items) == 2
        target.resume("training")
        shop.expect(expected := expected | {"new"})
        ends = target.create_snapshot("later").positions
        skips = {name: ((good.positions[name], end),) for name, end in ends.items()}
        target.rollback(good.epoch, skips, dry_run=False)
    shop.command("withdraw", "i4", "i5")  # the job has stopped
    shop.command("restore", "i5")
    with shop_in(tmp_path, processes=2) as shop:
        shop.expect(expected - {"i4"})
        shop.command("restore", "i4")
        shop.expect(expected)
        shop.post("/v1/items/restore", {"items": ["i0"]})
        shop.post("/v1/items", {"item": "i2", "stock": None})
        shop.expect(expected | {"i0", "i2"})
    export(
        checkpoint.location,
        checkpoint.manifest,
        open_location(str(tmp_path / "copy")),
        on_progress=print,
    )
    assert set(trilith.load(tmp_path / "copy", job=shop.job).recommend(k=50).items) == ITEMS - {
        "i1"
    }


def test_the_client_and_the_commands_change_and_read_items(tmp_path, monkeypatch):
    with (
        shop_in(tmp_path) as shop,
        trilith.Client(shop.run.addresses, shop.run.events_address, timeout_s=60) as client,
    ):
        with pytest.raises(trilith.RecordsError, match="did you mean 'brand'"):
            client.update_items({"item": "i0", "brnad": "x"})
        client.update_items([{"item": "i0", "brand": None}, {"item": 7, "brand": "zeta"}])
        client.withdraw_items(["i0", "i1", "i2"])
        client.restore_items("i1")
        shop.command("restore", "i2")
        shop.command("update", "7", "8", "--set", "stock=2")
        shop.expect(ITEMS - {"i0"} | {"7", "8"})
        shop.expect_attributes("7", brand="zeta", stock=2)
        shop.expect_attributes("i0", brand=None, stock=3)
        assert client.get_items("i0") == [
            trilith.Item("i0", "withdrawn", {"brand": None, "stock": 3})
        ]

        warning = shop.post(ACTIONS, [{"item": 7}, {"item": 8, "stock": "soon"}])["warning"]
        assert all(part in warning for part in ("quarantine 1 record", "stock", "soon"))

        def fail(*_, **__):
            raise JobBusyError("it is restarting")

        monkeypatch.setattr(shop.run.coordinator.withdrawals, "change", fail)
        assert "availability is delayed" in shop.post(ACTIONS, {"item": 8, "stock": 0})["warning"]
        shop.expect(ITEMS - {"i0"} | {"7"})


@pytest.mark.slow
def test_a_retry_never_undoes_a_later_call(tmp_path, monkeypatch):
    def lose_response(method, *later_call):
        """Make the next call fail after its last step, and after another call."""
        real = getattr(JobCatalog, method)

        def fail(catalog, request, *arguments):
            response = real(catalog, request, *arguments)
            if not response.items:
                return response
            monkeypatch.setattr(JobCatalog, method, real)
            Shop(shop.run, shop.job).post(*later_call)
            raise SinkError("the response was lost")

        monkeypatch.setattr(JobCatalog, method, fail)

    with (
        shop_in(tmp_path) as shop,
        trilith.Client(shop.run.addresses, shop.run.events_address, timeout_s=60) as client,
    ):
        lose_response("update", ACTIONS, {"item": "i0", "stock": 0})
        shop.post("/v1/items", {"item": "i0", "stock": 5})
        lose_response("update", "/v1/items", {"item": "i1", "stock": 0})
        client.update_items({"item": "i1", "stock": 5})
        lose_response("withdraw", "/v1/items/restore", {"items": ["i2"]})
        shop.command("withdraw", "i2")
        lose_response("restore", "/v1/items/withdraw", {"items": ["i3"]})
        shop.post("/v1/items/restore", {"items": ["i3"]})
        repeated = f"/v1/items?event_ts_us={SystemClock().now_us()}", {"item": "i4", "stock": 5}
        shop.post(*repeated)
        shop.post("/v1/items", {"item": "i4", "stock": 0})
        for time in "soon", 1_700_000_000, 10**17:
            rejected = shop.web.send_unchecked(f"/v1/items?event_ts_us={time}", {"item": "x"})
            assert rejected.body["error"]["code"] == "INVALID_ARGUMENT"
    with shop_in(tmp_path) as shop:
        shop.post(*repeated)
        assert shop.count_actions() == len(ITEMS) + 6
        shop.expect_attributes("i4", brand="acme", stock=0)
        shop.expect(ITEMS - {"i0", "i1", "i3", "i4"})


@pytest.mark.slow
@pytest.mark.parametrize("route", ["/v1/items", ACTIONS])
def test_updates_change_availability_both_ways_during_a_pause(tmp_path, monkeypatch, route):
    def fail(_):
        raise JobBusyError("the disk is full")

    with shop_in(tmp_path) as shop:
        shop.post(route, [{"item": item, "stock": 0} for item in ("i0", "i1")])
        shop.expect_attributes("i1", brand="acme", stock=0)
        shop.run.target.pause("publishing")
        shop.post("/v1/items/withdraw", {"items": ["i2", "i3", "i4"], "until_updated": True})
        # An event and an invalid update put no item back.
        shop.post(ACTIONS, [{"item": "i4", "user": "anna"}, {"item": "i4", "stock": "soon"}])
        shop.post(route, [{"item": "i0", "stock": 1}, {"item": "i5", "stock": 0}])
        shop.post(route, {"item": "i2"})
        shop.expect(ITEMS - {"i1", "i3", "i4", "i5"})
        assert shop.command("get", "i0")["items"][0]["state"] == "available"
        with monkeypatch.context() as patch:
            patch.setattr(shop.run.coordinator.job.store, "save_withdrawals", fail)
            stored = shop.count_actions()
            response = shop.post(route, [{"item": item, "stock": 1} for item in ("i1", "i3")])
            assert "the disk is full" in response["warning"]
            assert shop.count_actions() == stored + 2
        shop.expect(ITEMS - {"i4", "i5"})


@pytest.mark.parametrize("has_joiner", [True, False])
def test_training_orders_the_updates_of_one_day(tmp_path, monkeypatch, has_joiner):
    monkeypatch.setitem(JOB, "event_time", {"column": "day", "format": "%Y%m%d"})
    if not has_joiner:
        monkeypatch.delitem(JOB, "join")
        monkeypatch.delitem(JOB["serve"], "impressions")
    with shop_in(tmp_path) as shop:
        first_us = SystemClock().now_us()
        shop.post("/v1/items", [{"item": "i0", "stock": 5}])
        # This is the retry of a call whose first attempt did not reach the log.
        shop.post(f"/v1/items?event_ts_us={first_us}", [{"item": "i0", "stock": 0, "brand": "b"}])
        day = int(datetime.fromtimestamp(first_us // 1_000_000, UTC).strftime("%Y%m%d"))
        appended = {"item": "i1", "stock": 0, "day": day, "event_ts_us": first_us}
        shop.post(ACTIONS if has_joiner else "/v1/events/examples", appended)
        shop.expect_attributes("i1", brand="acme", stock=0)
        shop.expect_attributes("i0", brand="b", stock=5)
        shop.expect(ITEMS - {"i1"})


def test_an_update_between_examples_of_its_day_is_not_a_clock_error(tmp_path, monkeypatch):
    now = datetime.now(UTC)
    zone = f"Etc/GMT{now.hour - 12:+}"  # it is about noon there
    monkeypatch.setitem(JOB, "event_time", {"column": "day", "format": "%Y%m%d", "zone": zone})
    monkeypatch.delitem(JOB, "join")
    monkeypatch.delitem(JOB["serve"], "impressions")
    examples = [{"user": n, "item": "i1", "click": 0, "day": f"{now:%Y%m%d}"} for n in range(100)]
    with shop_in(tmp_path) as shop:
        shop.run.target.pause("training")
        shop.run.target.create_snapshot("paused")
        shop.post("/v1/events/examples", examples)
        shop.post("/v1/items", [{"item": "i0", "stock": 5, "brand": "b"}])
        shop.post("/v1/events/examples", examples)
        shop.run.target.resume("training")
        shop.expect_attributes("i0", brand="b", stock=5)


@pytest.mark.slow
def test_a_challenger_adds_its_availability_rule_to_that_of_the_job(tmp_path, caplog):
    copy = str(tmp_path / "copy")

    def add(name, store, **keys):
        serve = JOB["serve"] | {"recommend": {"item": "item", **keys}}
        text = yaml.safe_dump(JOB | {"job": name, "serve": serve})
        source = ModelSource("", text, "next.yaml", str(tmp_path), store)
        shop.run.target.add_model(source, 0.0, new_columns=False)

    with shop_in(tmp_path, processes=1) as shop:
        shop.post("/v1/items", [{"item": "i0", "brand": "gone"}, {"item": "i1", "stock": 0}])
        shop.expect_attributes("i1", brand="acme", stock=0)
        shop.run.target.create_snapshot("now")
        saved = open_checkpoint(shop.run.coordinator.plan, str(tmp_path / "store"), "now", print)
        for store in copy, copy + "2":
            export(saved.location, saved.manifest, open_location(store), on_progress=print)
        add("same", copy + "2", available="stock")
        assert "its own availability rule" not in caplog.text
        add("next", copy, exact_up_to=77, available="brand", unavailable=["gone"])
        assert "its own availability rule" in caplog.text
        shop.expect(ITEMS - {"i0", "i1"}, model="next")
        models = shop.run.fleet.replica_processes[0]._models
        assert models._followed["next"].answers.recommender.keeper._exact_up_to == 77
        # No job trains the challengers, so only the list of withdrawals gives them these values.
        shop.post("/v1/items", [{"item": "i1", "stock": 1}, {"item": "i2", "stock": 0}])
        shop.expect(ITEMS - {"i2"}, model="same")
        shop.run.target.promote("next", max_behind_s=3600)
    with shop_in(tmp_path) as shop:
        shop.expect(ITEMS - {"i0", "i2"})


def test_a_withdrawal_passes_a_flood_of_slow_deletions(tmp_path, monkeypatch):
    released = threading.Event()

    def forget(user):
        body = {"feature": "user", "ids": [user]}
        return Shop(shop.run, shop.job).web.send_unchecked("/v1/forget", body).status

    with shop_in(tmp_path) as shop, ThreadPoolExecutor(70) as pool:
        monkeypatch.setattr(shop.run.coordinator, "forget", lambda *_: released.wait())
        calls = [pool.submit(forget, user) for user in range(70)]
        try:
            until(lambda: sum(call.done() for call in calls) >= 70 - 32)
            shop.post("/v1/items/withdraw", {"items": ["i0"]})
        finally:
            released.set()
        assert 429 in {call.result() for call in calls}
        assert forget(70) == 200
        shop.expect(ITEMS - {"i0"})


def test_sync_follows_the_export_and_asks_before_a_large_withdrawal(tmp_path, monkeypatch):
    monkeypatch.setattr(served_items, "_PAGE_ITEMS", 6)

    def sync(items, *options, code=0):
        (tmp_path / "new.csv").write_text(
            "item,brand,stock\n" + "".join(f"{item},,1\n" for item in items)
        )
        return shop.command("sync", tmp_path / "new.csv", *options, code=code)

    with shop_in(tmp_path) as shop:
        shop.command("withdraw", "i0")
        few = {"i1", "i2", "new"}
        until(lambda: sync(few, "--dry-run")["withdrawn"] == 17, "the server lists its items")
        assert "lacks 17 of the job's 19 items" in sync(few, code=2)["message"]
        assert "cannot be read" in sync([*ITEMS, "a,b,c"], "--yes", code=1)["message"]
        shop.expect(ITEMS - {"i0"})
        report = sync(few, "--yes")
        assert (report["added"], report["updated"], report["withdrawn"]) == (1, 2, 17)
        shop.expect(few)
        shop.expect_attributes("i1", brand=None, stock=1)
        sync(ITEMS, "--keep-missing")
        shop.expect(ITEMS - {"i0"} | {"new"})


def test_a_job_without_an_events_service_can_withdraw_items(tmp_path):
    (tmp_path / "log.csv").write_text("user,item\n" + "".join(f"7,{item}\n" for item in ITEMS))
    settings = {key: JOB[key] for key in ("job", "model", "store", "status_page")} | {
        "source": {"format": "csv", "path": "log.csv"},
        "features": JOB["features"][:2],
        "event_time": {"records_per_s": 1},
        "serve": {"listen": "127.0.0.1:0", "http": "127.0.0.1:0"},
    }
    (job := tmp_path / "job.yaml").write_text(yaml.safe_dump(settings))
    with serving(resolve_plan(load_job(job), follow=True)) as run:
        shop = Shop(run, job)
        shop.command("withdraw", "i0", "i1")
        shop.command("restore", "i1")
        shop.expect(ITEMS - {"i0"})
        # A replica that no coordinator instructs, as during a deployment, reads the store.
        [replica] = run.fleet.replica_processes
        replica.stop_following_job()
        shop.command("withdraw", "i2")
        run.coordinator.job.deletions.change(lambda old: old.with_ids({"user": np.uint64([7])}))
        until(lambda: set(shop.eligible_items(7)) == ITEMS - {"i0", "i2"}, "the user is new")


def test_a_command_reports_a_stopped_job_without_long_retries(tmp_path, monkeypatch):
    monkeypatch.setattr("trilith.cli.items._CONNECT_S", 0.05)
    (job := tmp_path / "job.yaml").write_text(yaml.safe_dump(JOB))
    result = CliRunner().invoke(app, ["items", "withdraw", str(job), "i0", "--json"])
    assert result.exit_code != 0
    assert "start the job with trilith serve" in json.loads(result.stdout)["message"]


@pytest.mark.parametrize("features", [2, 3])
def test_a_loaded_catalog_is_no_backlog_and_counts_only_its_items(tmp_path, monkeypatch, features):
    are_live = []
    monkeypatch.setattr(
        "trilith.worker.metrics.backlog.Backlog.record_batch",
        lambda self, *_: are_live.append(self.is_live),
    )
    (tmp_path / "items.csv").write_text("item,brand\n" + "".join(f"{i},acme\n" for i in ITEMS))
    history = {"format": "csv", "path": "items.csv"}
    settings = JOB | {
        "features": JOB["features"][:features],
        "model": JOB["model"] | {"catalog_only": True},
        "serve": JOB["serve"] | {"recommend": {"item": "item"}},
        "event_time": {"column": "event_ts_us", "unit": "us"},
        "stages": {"history": history, "catalog": True, "until": "2024-01-01"},
    }
    (job := tmp_path / "job.yaml").write_text(yaml.safe_dump(settings))
    with serving(resolve_plan(load_job(job), follow=True)) as run:
        shop = Shop(run, job)
        shop.post(ACTIONS, [{"user": 1, "item": "typo"}, {"item": "new"}])
        shop.expect(ITEMS | {"new"})
        until(lambda: shop.post("/v1/recommend", {"k": 1})["among"] == 21, "21 items are listed")
    assert (are_live[0], are_live[-1]) == (False, True)
