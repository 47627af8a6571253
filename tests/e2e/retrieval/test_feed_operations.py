"""A served feed during an alarm of the guard, a rollback and a resharding."""

from __future__ import annotations

from contextlib import contextmanager

import numpy as np
import pytest
import yaml

from tests.conditions import until
from tests.e2e.operations.test_guard import (
    event_ts_us,
    every_example_is_looked_at,  # noqa: F401  # a fixture
    guard_of,
    until_held,
)
from tests.e2e.retrieval.test_served_feed import EVENTS, Site
from tests.e2e.serving import serving
from trilith.job import load_job
from trilith.job.planner import resolve_plan

pytestmark = pytest.mark.system

BEGIN_S, WINDOW_S, USERS = 1_700_000_100, 300, 60
JOB = {
    "job": "shop",
    "source": {"format": "log", "path": "events/interactions"},
    "label": {"column": "click"},
    "features": [
        {"name": "user", "kind": "categorical"},
        {"name": "item", "kind": "categorical"},
        {"name": "author", "kind": "categorical", "attribute_of": "item"},
        {"name": "device", "kind": "categorical"},
    ],
    "model": {"kind": "recommender", "user": "user", "item": "item", "neighbors": 16},
    "serve": {"listen": "127.0.0.1:0", "http": "127.0.0.1:0", "sync_interval": "0.05s"},
    "events": {"path": "events", "listen": "127.0.0.1:0"},
    "store": {"url": "store", "checkpoint_every": "0.05s"},
    "status_page": "off",
}


class Shop(Site):
    """A feed that gets its impressions with their labels, a window of the guard at a time."""

    def __init__(self, run):
        super().__init__(run.fleet.replica_processes[0].http_url)
        self.run, self.windows, self.random = run, 0, np.random.default_rng(0)
        self.post(EVENTS, self.catalog(range(200), BEGIN_S))

    @staticmethod
    def catalog(items, at_s):
        return [{"item": item, "author": item % 7, "event_ts_us": at_s * 10**6} for item in items]

    def show(self, *, is_bad=False, new_items=(), save_rate=None):
        """Send a window of impressions, and wait until it is saved. A bad one has inverted clicks."""
        begin_s = BEGIN_S + self.windows * WINDOW_S
        records = self.catalog(new_items, begin_s)
        for user in range(USERS):
            at_us = (begin_s + user * WINDOW_S // USERS) * 10**6
            for at, item in enumerate(self.random.choice(200, 8, replace=False).tolist()):
                is_clicked = self.random.random() < (0.5 if item % 10 == 0 else 0.05)
                shown = {"user": user, "device": user % 2, "item": item, "position": at}
                if save_rate is not None:
                    shown["save"] = int(self.random.random() < save_rate)
                records.append(shown | {"click": int(is_clicked != is_bad), "event_ts_us": at_us})
        records[-1]["event_ts_us"] = last_us = at_us + 1
        self.post(EVENTS, records)
        self.windows += 1
        until(lambda: event_ts_us(self.run) == last_us, "a checkpoint has the window")

    def slates(self):
        """Return responses that depend on every table of the feed."""
        same = {"request_id": "r", "k": 20, "event_ts_us": (BEGIN_S + 86_400) * 10**6}
        responses = (
            self.post("/v1/recommend", same | {"context": {"user": user, "device": 1}})
            for user in (0, 1, 2, "new")
        )
        return [
            (response["among"], response["items"], response["probabilities"])
            for response in responses
        ]

    def published(self):
        """Return the slates once the replica has the shards' version."""

        def is_current():
            status = self.run.target.status()
            return [*status.replicas[0].epochs] == [shard.epoch for shard in status.shards]

        until(is_current, "the replica is up to date")
        return self.slates()


@contextmanager
def shop_of(folder, **sections):
    job = {key: value for key, value in (JOB | sections).items() if value is not None}
    (folder / "job.yaml").write_text(yaml.safe_dump(job))
    with serving(resolve_plan(load_job(folder / "job.yaml"), follow=True)) as run:
        yield Shop(run)


@pytest.mark.slow
def test_a_rollback_restores_the_slates_and_resharding_keeps_them(tmp_path):
    with shop_of(tmp_path, train={"shards": 2}) as shop:
        target = shop.run.target
        for _ in range(3):
            shop.show()
        good, slates = target.create_snapshot("good"), shop.published()
        shop.show(is_bad=True)
        assert shop.published() != slates
        ends = target.checkpoints()[-1].positions
        skips = {name: ((good.positions[name], end),) for name, end in ends.items()}
        target.rollback(good.epoch, skips, dry_run=False)
        assert shop.published() == slates
        target.reshard(3, dry_run=False)
        assert shop.published() == slates
        shop.post(EVENTS, shop.catalog(range(200, 220), BEGIN_S + 4 * WINDOW_S))
        shop.show()
        assert shop.published()[0][0] == 220
        assert shop.slate("new", 40, request_id="r")["reasons"][-1] == "new"


@pytest.mark.slow
def test_the_guard_checks_a_label_after_the_click(tmp_path):
    guard = {"window": f"{WINDOW_S}s", "warm_up": f"{12 * WINDOW_S}s"}
    labels = [{"column": "click"}, {"column": "save"}]
    with shop_of(tmp_path, guard=guard, label=None, labels=labels) as shop:
        for _ in range(16):
            shop.show(save_rate=0.2)
        until(lambda: guard_of(shop.run).state == "watching", "the guard has a baseline")

        for _ in range(2):
            shop.show(save_rate=0.0)
        until(lambda: guard_of(shop.run).state == "holding", "the guard raises an alarm")
        [reason] = guard_of(shop.run).reasons
        assert reason.startswith("label save: positive labels: 0.")


@pytest.mark.slow
def test_replicas_serve_the_last_good_slates_during_an_alarm(tmp_path):
    guard = {"window": f"{WINDOW_S}s", "warm_up": f"{12 * WINDOW_S}s", "on_alarm": "roll_back"}
    with shop_of(tmp_path, guard=guard) as shop:
        run, versions = shop.run, {}
        while guard_of(run).state != "watching":
            shop.show()
            versions[event_ts_us(run)] = shop.published()
            # The guard must record this checkpoint, not one from the middle of the window.
            polled_s = run.target._guard._polled_s
            until(lambda: run.target._guard._polled_s > polled_s, "the guard polls")  # noqa: B023
        shop.show(is_bad=True, new_items=range(200, 220))
        epoch = until_held(run)
        [good] = (
            checkpoint for checkpoint in run.target.checkpoints() if checkpoint.epoch == epoch
        )
        assert shop.slates() == versions[good.event_ts_us]
        best = shop.slates()[-1][1][0]
        shop.post("/v1/items/withdraw", {"items": [best]})
        until(lambda: best not in shop.eligible_items("new"), "the withdrawal holds in the alarm")
        while guard_of(run).state == "holding":
            shop.show()
        assert run.target.status().skips
        until(lambda: shop.published()[0][0] == 220, "the skipped range's catalog updates are back")
        assert shop.post("/v1/items/get", {"items": [best]})["items"][0]["state"] == "withdrawn"
