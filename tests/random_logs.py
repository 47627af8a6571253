"""Logs with nothing to learn, in the layouts and orders that exports have."""

from __future__ import annotations

import numpy as np

PAGES, SHOWN = 400, 5
PAGE_LAYOUTS = (
    *("one time", "milliseconds", "seconds", "days", "no time", "no user"),
    *("unknown ID", "interleaved", "click first", "by user", "by item"),
)
SORT_KEYS = ("item", "descending item", "title", "popularity", "rating")


def random_pages(random, layout, labels):
    """Return the columns of a click log. `labels` is "one click" for each page, or "shared" by its rows."""
    page, place = np.divmod(np.arange(PAGES * SHOWN), SHOWN)
    clicked = random.integers(1 if layout == "click first" else SHOWN, size=PAGES)
    clicks = random.random(PAGES)[page] < 0.4 if labels == "shared" else clicked[page] == place
    times_ms = {
        "milliseconds": 90_000 * page + 7 * place,
        "no user": 90_000 * page + 7 * place,
        "seconds": 90_000 * page + 3_000 * place,
        "days": 86_400_000 * (page // 80),
        "interleaved": 300 * page + 1_000 * place,
    }.get(layout, 90_000 * page)
    columns = {
        "time": 1_780_012_800_000 + times_ms,
        "user": np.char.add("u", random.integers(PAGES, size=PAGES).astype(str))[page],
        "item": np.char.add("i", random.integers(100, size=len(page)).astype(str)),
        "click": clicks.astype(int),
    }
    order = np.argsort(columns.get(layout.removeprefix("by "), times_ms), kind="stable")
    if layout == "unknown ID":
        columns["trace"] = np.char.add("t", page.astype(str))
    absent = {"no time": ["time"], "no user": ["user"], "unknown ID": ["time", "user"]}
    return {name: own[order] for name, own in columns.items() if name not in absent.get(layout, ())}


def random_plays(random, key):
    """Return the columns of a log without times, in which each user's random items are sorted by `key`."""
    users = np.arange(100).repeat(20)
    items = np.concatenate([random.choice(200, 20, replace=False) for _ in range(100)])
    ratings = np.round(random.uniform(1, 5, 200)[items] + random.normal(0, 0.3, len(items)))
    values = {
        "item": items,
        "descending item": -items,
        "title": random.permutation(200)[items],
        "popularity": -np.bincount(items)[items],
        "rating": -ratings,
        "nothing": users,
    }
    columns = {"user": users, "item": items} | ({"liking": ratings} if key == "rating" else {})
    return {name: own[np.lexsort((values[key], users))] for name, own in columns.items()}
