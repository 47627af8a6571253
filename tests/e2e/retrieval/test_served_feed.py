"""The feed that `trilith init --online` writes, served over HTTP."""

from __future__ import annotations

import json
import shlex
import time
from contextlib import contextmanager
from itertools import count

import numpy as np
import pytest
import yaml
from typer.testing import CliRunner

from tests.conditions import until
from tests.e2e.serving import serving
from tests.faults.closed_loop import records
from tests.ports import free_port
from tests.web import Web
from trilith.cli.app import app
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.model.assembly.assemble import concat_batches
from trilith.recommend.training import feed_scorer
from trilith.worker.guard.observer import StreamObserver

pytestmark = pytest.mark.system

ITEMS = [f"i{number}" for number in range(30)]
EVENTS = "/v1/events/interactions"


def command(*words):
    result = CliRunner().invoke(app, [*map(str, words)])
    assert result.exit_code == 0, result.output
    return result.stdout


def init(folder, lines, *options):
    (folder / "data.csv").write_text("\n".join(lines) + "\n")
    command("init", folder / "data.csv", "--online", "-o", folder / "job.yaml", *options)
    return folder / "job.yaml"


def init_from_items(folder, *options):
    lines = (f"{item},a{at % 5}" for at, item in enumerate(ITEMS))
    return init(folder, ["item,author", *lines], *options)


class Site:
    """A client of one replica."""

    def __init__(self, url):
        self.web = Web(url)

    def post(self, path, body):
        response = self.web.send_unchecked(path, body)
        assert response.status == 200, response.body
        return response.body

    def slate(self, user, k=5, **more):
        return self.post("/v1/recommend", {"context": {"user": user}, "k": k, **more})

    def click(self, slate, item):
        self.post("/v1/feedback", {"request_id": slate["request_id"], "item": item})

    def wait_for_items(self, size, **more):
        def among():
            request = {"context": {"user": "probe"}, "k": 1, "will_report": True, **more}
            return self.web.send_unchecked("/v1/recommend", request).body.get("among")

        until(lambda: among() == size, lambda: f"the catalog has {size} items, not {among()}")

    def eligible_items(self, user, **more):
        """Return all items that a user may get. They are never reported, so they count as not shown."""
        return self.slate(user, 100, will_report=True, **more)["items"]


@contextmanager
def served(job, changes=None):
    """Yield a client of each replica, and one of the status page."""
    page = f"127.0.0.1:{free_port()}"
    ports = dict.fromkeys(
        [("serve", "listen"), ("serve", "http"), ("events", "listen")], "127.0.0.1:0"
    )
    changes = ports | {("status_page", "listen"): page} | (changes or {})
    with serving(resolve_plan(load_job(job, changes=changes), follow=True)) as run:
        yield (
            *(Site(replica.http_url) for replica in run.fleet.replica_processes),
            Web(f"http://{page}"),
        )


def close_windows(sites, page, requests):
    """Move event time past a window of two minutes, and return the metrics once they cover these requests."""
    later_us, metrics = time.time_ns() // 1_000 + 240_000_000, {}

    def are_counted():
        for site in sites:
            site.slate("later", 1, will_report=True, event_ts_us=later_us)
        site.post(
            "/v1/feedback", {"request_id": "none", "action": "unused", "event_ts_us": later_us}
        )
        metrics.update(page.send_unchecked("/status.json").body["metrics"])
        return metrics.get("loop_requests") == requests

    until(are_counted, lambda: str(metrics), most_pause_s=0.2)
    return metrics


def examples(job):
    """Return the impressions with their final labels."""
    joined = records(job.parent / "runs" / "data-online" / job.name, "examples")
    return [example for example in joined if example.get("model_name")]


def test_dry_runs_of_a_feed_log_no_impressions(tmp_path):
    job = init_from_items(tmp_path)
    with served(job) as (site, _):
        site.wait_for_items(len(ITEMS), dry_run=True)
        until(lambda: len(site.slate("tester", dry_run=True)["items"]) == 5, "the slate is full")
        site.slate("visitor")
    logged = records(tmp_path / "runs" / "data-online" / job.name, "impressions")
    assert [record["user"] for record in logged] == ["visitor"] * 5


@pytest.mark.slow
def test_job_generated_by_init_learns_from_clicks_and_resumes(tmp_path):
    job = init_from_items(tmp_path)
    with served(job) as (site, _):
        site.wait_for_items(len(ITEMS))
        users, firsts = count(), []

        def has_learned():
            slate = site.slate(f"u{next(users)}")
            if "i17" in slate["items"]:
                site.click(slate, "i17")
            firsts.append(slate["items"][0])
            return firsts[-10:].count("i17") >= 9

        until(has_learned, "the only item that gets clicks comes first")
        slate = site.slate("ada", 30)
        site.click(slate, "i17")
        until(lambda: "i17" not in site.eligible_items("ada"), "the clicked item does not return")
        # The job file's own examples add an item and send an outside event.
        calls = [
            shlex.split(line.partition("curl ")[2]) for line in job.read_text().splitlines()[1:5]
        ]
        ask, click, add, outside = (
            ("/" + url.partition("/")[2], json.loads(body)) for url, _, body in calls
        )
        site.post(*add)
        until(lambda: "ITEM" in site.post(*ask)["items"], "the new item is shown")
        site.post(*click)
        site.post(*outside)
        until(lambda: "ITEM" not in site.eligible_items("USER"), "the outside event counts")
        late = site.slate("bob")
    with served(job) as (site, _):
        assert {*site.eligible_items("ada")} == {*ITEMS, "ITEM"} - {"i17"}
        site.click(late, late["items"][-1])
        until(lambda: late["items"][-1] not in site.eligible_items("bob"), "the late click counts")


def test_a_model_with_candidates_trains_on_what_it_served(tmp_path, monkeypatch):
    job = init_from_items(tmp_path, "--window", "2m")
    features = yaml.safe_load(job.read_text())["features"]
    features.append({"name": "seen", "kind": "history", "of": "item", "by": "user"})
    features.append({"name": "age", "kind": "numeric", "attribute_of": "user"})
    changes = {
        ("model",): {"kind": "deepfm", "hidden": [4]},
        ("candidates",): {"user": "user", "item": "item"},
        ("features",): features,
        ("statistics",): "auto",
        ("label",): None,
        ("labels",): [{"column": "click"}, {"column": "buy", "given": "click"}],
        ("join", "labels", "buy"): {"window": "3m"},
    }
    trained, compute_step = [], feed_scorer.compute_checked_step

    def record_batch(model, inputs):
        if inputs.batch.spans[0].partition != "warm-up":
            trained.append(inputs.batch)
        return compute_step(model, inputs)

    monkeypatch.setattr(feed_scorer, "compute_checked_step", record_batch)
    guarded = []
    monkeypatch.setattr(
        StreamObserver, "record_further_labels", lambda _, labels: guarded.extend(labels.flat)
    )
    with served(job, changes) as (site, page):
        site.wait_for_items(len(ITEMS))
        site.post(EVENTS, [{"user": "ada", "age": 30}, {"user": "ada", "item": "i1"}])
        others = {*ITEMS} - {"i1"}
        until(lambda: {*site.eligible_items("ada")} == others, "the outside event counts")
        # A replica updates one table at a time, so only a later version shows that it has all of this one.
        site.post(EVENTS, [{"user": "bob", "item": "i1"}])
        until(lambda: {*site.eligible_items("bob")} == others, "a later version is served")
        slate = site.slate("ada", 4)
        for action in ("click", "buy"):
            site.post(
                "/v1/feedback",
                {"request_id": slate["request_id"], "item": slate["items"][0], "action": action},
            )
        close_windows([site], page, 1)
        until(lambda: sum(batch.size for batch in trained) == 5, "both labels have trained")
        # The guard gets the purchase once, from the joiner's record of its final value.
        until(lambda: np.isfinite(guarded).any(), "the guard has the purchase")
    assert [label for label in guarded if not np.isnan(label)] == [1]
    batch = concat_batches(trained)
    assert sorted(np.nan_to_num(batch.labels, nan=-1).tolist()) == [
        [-1, 1],
        *[[0, -1]] * 3,
        [1, -1],
    ]
    # Neither the history nor the statistics show the click. The profile is known.
    assert batch.columns["seen"].lengths.tolist() == [1] * 5
    assert (batch.dense == batch.dense[0]).all()
    assert batch.dense[0, 0] > 0


def test_a_weight_or_group_that_servers_do_not_log_causes_a_warning(tmp_path):
    groups = {"metrics": {"group_by": ["author", "position", "user"]}}
    job = load_job(
        init_from_items(tmp_path), changes={("weight",): {"column": "w"}, ("train",): groups}
    )
    plan = resolve_plan(job, follow=True)
    notes = plan.data_notes(plan.source)
    assert [note.split()[4] for note in notes if "do not log" in note] == ["author", "w"]


def test_feedback_with_value_0_is_not_a_click(tmp_path, caplog):
    job = init_from_items(tmp_path, "--window", "2m")
    with served(job) as (site, page):
        site.wait_for_items(len(ITEMS))
        slate = site.slate("ada", 4)
        for item, value in zip(slate["items"], [{"value": 0}, {}, {"value": None}], strict=False):
            site.post("/v1/feedback", {"request_id": slate["request_id"], "item": item, **value})
        close_windows([site], page, 1)
        assert slate["items"][0] in site.eligible_items("ada")
    labels = {example["item"]: example["click"] for example in examples(job)}
    assert [labels[item] for item in slate["items"]] == [0, 1, 1, 0]
    assert caplog.text.count("value of 0 or less") == 1


def test_a_client_of_the_released_recommender_keeps_working(tmp_path):
    # Each user views an item and then buys the next one.
    lines = [
        f"{1_700_000_000_000 + 60_000 * at + step},{at},{at % 20 + step},{action}"
        for at in range(200)
        for step, action in enumerate(["view", "purchase"])
    ]
    job = init(tmp_path, ["ts,user,sku,action", *lines], "--model=recommender")
    with served(job) as (site, _):
        site.wait_for_items(21)
        site.slate("eve")
        until(lambda: records(job.parent / "runs" / "data-online" / job.name, "examples"))
        command("job", "validate", job)  # the job can restart, although no example has a type yet
        event = {"user": 1000, "sku": 7, "action": "view", "ts": time.time_ns() // 10**6}
        for wrong in ({"action": "veiw"}, {}):
            response = site.web.send_unchecked(EVENTS, {"user": 1000, "sku": 7} | wrong)
            assert response.status == 400
            assert "unknown; send one of: view, purchase" in str(response.body)
        site.post(EVENTS, [event, {"user": "ada", "sku": 3, "action": "purchase"}, {"sku": 99}])
        for user, reason in ((1000, "after 7"), ("ada", "after 3")):
            until(lambda: reason in site.slate(user, 21)["reasons"], reason)  # noqa: B023
        site.wait_for_items(22)
        slate = site.slate(5, 30)
        assert {"5", "6"}.isdisjoint(slate["items"]), "the users of the log have not expired"
        site.click(slate, 99)
        until(lambda: "99" not in site.eligible_items(5), "the click counts")


@pytest.mark.slow
def test_feed_supports_paging_reports_random_slates_and_the_status_page(tmp_path):
    job = init_from_items(tmp_path, "--window", "2m")
    with served(job, {("serve", "replicas"): 2, ("serve", "random_share"): 0.3}) as (*sites, page):
        for site in sites:
            site.wait_for_items(len(ITEMS))
        site, paged, token = sites[0], [], ""
        for number in range(6):
            slate = sites[number % 2].slate("ada", page=token)
            paged, token = paged + slate["items"], slate.get("next_page", "")
        assert sorted(paged) == sorted(ITEMS)
        capped = site.slate("eve", max_per={"author": 1})["items"]
        assert sorted(ITEMS.index(item) % 5 for item in capped) == [*range(5)]

        slate = site.slate("bob", will_report=True, request_id="reported")
        shown = slate["items"][3], slate["items"][0]
        site.post("/v1/shown", {"request_id": "reported", "items": shown})
        site.click(slate, shown[1])
        for number in range(40):
            slate = sites[number % 2].slate(f"u{number}", request_id=f"r{number}")
            site.click(slate, slate["items"][0])
        metrics = close_windows(sites, page, requests=48)

    assert (metrics["loop_catalog_items"], metrics["loop_coverage"]) == (len(ITEMS), 1)
    assert metrics["loop_new_item_wait_p50_s"] > 0
    assert (
        sum(value for name, value in metrics.items() if name.startswith("loop_clicks_from_")) == 41
    )
    assert (metrics["loop_clicks"], metrics["served_share"]) == (41, 1)
    assert "loop_lift" in metrics
    reported = [example for example in examples(job) if example["request_id"] == "reported"]
    assert {(example["item"], example["position"], example["click"]) for example in reported} == {
        (shown[0], 0, 0),
        (shown[1], 1, 1),
    }
    assert (
        3
        < len({example["request_id"] for example in examples(job) if example["served_randomly"]})
        < 28
    )


@pytest.mark.slow
def test_feed_serves_two_challengers_and_promotes_the_recommender(tmp_path):
    job = init_from_items(tmp_path, "--window", "2m")
    live = yaml.safe_load(job.read_text())
    shared = {key: live[key] for key in ("source", "stages", "event_time", "label", "features")}
    challengers = {
        "feed": {
            "model": live["model"] | {"neighbors": 32},
            "features": [*live["features"], {"name": "hour", "kind": "hour_of_day"}],
        },
        "fm": {"model": {"kind": "fm"}, "serve": {"recommend": {"item": "item", "selection": {}}}},
    }
    target = "-t", tmp_path / live["store"]["url"]
    with served(job) as (site, page):
        site.wait_for_items(len(ITEMS))
        site.post(EVENTS, [{"item": "new"}, {"user": "ada", "item": "i3"}])
        site.click(site.slate("ada", 30), "i17")
        until(lambda: {"i3", "i17"}.isdisjoint(site.eligible_items("ada")), "the events count")
        for name, own in challengers.items():
            file = tmp_path / f"{name}.yaml"
            file.write_text(yaml.safe_dump(shared | own | {"job": name, "store": {"url": name}}))
            command("train", file, "--json", tmp_path / "outcome.json")
            outcome = json.loads((tmp_path / "outcome.json").read_text())
            # Only a feed can use the outside event.
            assert (outcome["quarantined"], outcome["passed_over"]) == (0, int(name == "fm"))
            command("models", "add", file, "--share", "30%", *target)
            site.wait_for_items(len(ITEMS) + 1, model=name)
            assert "i17" not in site.eligible_items("ada", model=name)
        for number in range(30):
            slate = site.slate(f"u{number}", request_id=f"r{number}")
            site.click(slate, slate["items"][0])
        command("models", "share", "fm", "0%", *target)
        command("promote", "feed", "--max-behind", "1h", *target)
        slate = site.slate("eve")
        assert slate["model"] == "feed"
        site.click(slate, clicked := slate["items"][0])
        until(
            lambda: clicked not in site.eligible_items("eve", model=live["job"]), "the click counts"
        )
        command("train", tmp_path / "feed.yaml")
        until(lambda: clicked not in site.eligible_items("eve"), "the promoted feed counts it too")
        assert close_windows([site], page, requests=32)["loop_clicks"] == 32
        assert page.send_unchecked("/status.json").body["quarantined"] == {}
    assert {example["model_name"] for example in examples(job)} == {live["job"], *challengers}
