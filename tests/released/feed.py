"""The served feed of 035184b: its job, and its traffic before the upgrade."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import trilith
from tests.conditions import until
from tests.released.loops import STATEFUL_LOOP

if TYPE_CHECKING:
    from pathlib import Path

BEGIN_US, USERS, ITEMS = 1_700_000_000_000_000, 12, 6
FEED: dict[str, Any] = {
    **{key: STATEFUL_LOOP[key] for key in ("job", "events", "join", "source", "label", "store")},
    "stages": {
        "history": {"format": "csv", "path": "items.csv"},
        "catalog": True,
        "until": "2023-11-14",
    },
    "event_time": {"column": "event_ts_us", "unit": "us"},
    "features": [
        {"name": "user", "kind": "categorical"},
        {"name": "item", "kind": "categorical"},
        {"name": "shelf", "kind": "categorical", "attribute_of": "item"},
    ],
    "model": {"kind": "recommender", "user": "user", "item": "item"},
    "serve": {"listen": "127.0.0.1:0", "impressions": {}},
}


def preview(client: trilith.Client, user: int, at_us: int = BEGIN_US) -> Any:
    """Return all items that a user may get. They are never reported, so they count as not shown."""
    return client.recommend(
        {"user": user}, ITEMS, event_ts_us=at_us, will_report=True, timeout_s=60.0
    )


def make_feed(folder: Path) -> None:
    """Show each user all items, of which user n clicks n % ITEMS, and stop while all impressions wait."""
    lines = [f"{item},s{item % 2}\n" for item in range(ITEMS)]
    (folder / "items.csv").write_text("".join(["item,shelf\n", *lines]))
    (folder / "feed.yaml").write_text(json.dumps(FEED))
    with trilith.Job(folder / "feed.yaml").serve() as feed:
        until(lambda: len(preview(feed, 0).items) == ITEMS, "the catalog is served")
        for user in range(USERS):
            feed.recommend({"user": user}, ITEMS, request_id=f"r{user}", event_ts_us=BEGIN_US)
            feed.feedback(f"r{user}", user % ITEMS, event_ts_us=BEGIN_US + 1)
        feed.flush()
        until(
            lambda: all(len(preview(feed, user).items) < ITEMS for user in range(USERS)),
            "all clicks are served",
        )
