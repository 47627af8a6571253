"""A released feed gains a label, and keeps its histories and its waiting impressions."""

import json

import pytest

import trilith
from tests.conditions import until
from tests.released.archives import extract_release, records_of
from tests.released.feed import BEGIN_US, FEED, ITEMS, USERS, preview

pytestmark = pytest.mark.system

HOUR_US = 3_600_000_000


def test_released_feed_adds_revenue_without_delaying_its_clicks(tmp_path):
    extract_release("035184b", tmp_path)
    job = json.loads(json.dumps(FEED))
    job["labels"] = [job.pop("label"), {"column": "revenue", "loss": "poisson", "given": "click"}]
    job["join"]["labels"]["revenue"] = {"window": "3d", "value": "last"}
    job["serve"]["recommend"] = {"item": "item", "value": {"revenue": 1}}
    quarantine = tmp_path / "quarantine.jsonl"
    job["train"] = {"quarantine": quarantine.name, "shards": 2}
    (tmp_path / "feed.yaml").write_text(json.dumps(job))

    def slate_after(hours):
        at_us = BEGIN_US + hours * HOUR_US
        feed.feedback("none", 0, "unused", event_ts_us=at_us)
        slate = preview(feed, USERS, at_us)
        feed.flush()
        return slate

    with trilith.Job(tmp_path / "feed.yaml").serve() as feed:
        for user in range(USERS):
            assert {*range(ITEMS)} - {*map(int, preview(feed, user).items)} == {user % ITEMS}
        assert not slate_after(1).heads["revenue"].any()
        until(
            lambda: slate_after(1).items and feed.progress.examples == USERS * ITEMS,
            "the clicks are trained",
            most_pause_s=0.2,
        )
        for user, amount in ((1, 30), (7, 30), (2, -5)):
            feed.feedback(
                f"r{user}", user % ITEMS, "revenue", amount, event_ts_us=BEGIN_US + HOUR_US
            )
        feed.flush()

    def user_rows():
        return sum(
            map(len, feed._run.fleet.replica_processes[0].replica.row_readers("@user_labels"))
        )

    # Item 1 has sold, and 3 and 5 share its shelf.
    def is_learned():
        slate = slate_after(73)
        revenue = dict(zip(map(int, slate.items), slate.heads["revenue"], strict=True))
        return 30 > revenue[1] > revenue[3] > revenue[0] > 0

    with trilith.Job(tmp_path / "feed.yaml").serve() as feed:
        until(is_learned, "the revenue is served", most_pause_s=0.2)
        until(
            lambda: quarantine.exists() and "is negative" in quarantine.read_text(),
            "the negative amount is quarantined",
        )
        until(lambda: user_rows() == USERS - 1, "all valid labels are counted")
        records = records_of(tmp_path / "events" / "examples")
        feed.forget("user", [3])
        until(lambda: user_rows() == USERS - 2, "the user's sums are deleted")
    clicks = [record["click"] for record in records if record["tally"] == "not"]
    assert (len(clicks), sum(clicks)) == (USERS * ITEMS, USERS)
    amounts = [record["revenue"] for record in records if record["tally"] == "labeled"]
    assert sorted(amounts) == [-5, *[0] * (USERS - 3), 30, 30]
