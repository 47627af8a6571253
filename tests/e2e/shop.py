"""A small shop's log with a column for each kind of feature, and the models that train on it."""

from __future__ import annotations

import json
from functools import cache

import numpy as np

from tests.e2e.jobs import write_job
from trilith.base.clock import ManualClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.opening.checkpoint import open_checkpoint
from trilith.job.planner import resolve_job_config, resolve_plan
from trilith.serving.predict.query import QueryRules, read_query
from trilith.serving.requests import row_wise_request

FIRST_S, ITEMS = 1_700_000_000, 150
USER, ITEM = ({"name": name, "kind": "categorical"} for name in ("user", "item"))
BRAND = {"name": "brand", "kind": "categorical", "attribute_of": "item"}
PRICE = {"name": "price", "kind": "numeric", "transform": "log1p", "attribute_of": "item"}
LOOK = {"name": "look", "kind": "vector", "size": 3, "attribute_of": "item"}
BEFORE = {"name": "before", "kind": "history", "of": "item", "by": "user", "last": 4}
FEATURES = [USER, ITEM, BRAND, PRICE, LOOK, BEFORE]


@cache
def _look(item: int) -> tuple[float, ...]:
    return tuple(np.random.default_rng(item).normal(size=3).round(3).tolist())


def item_attributes(item: int) -> dict:
    vector = [*_look(item)]
    return {"item": f"i{item}", "brand": f"b{item % 5}", "price": 1 + item % 40 / 4, "look": vector}


def records(count: int = 1_500, items: int = ITEMS) -> list[dict]:
    """Half of the users like what looks one way, the others the other."""
    rng, found = np.random.default_rng(1), []
    for at in range(count):
        user, item = int(rng.integers(12)), item_attributes(at * 7 % items)
        click = int(rng.random() < (0.8 if (item["look"][0] > 0) == user % 2 else 0.1))
        more = {
            "tags": "|".join("abcd"[rng.integers(4)] for _ in range(rng.integers(3))),
            "age": int(rng.integers(-2, 9)),
        }
        found.append(
            {
                "ts": FIRST_S + 2 * at,
                "user": user,
                **item,
                **more,
                "click": click,
                "spent": click * user,
            }
        )
    return found


def shop_job(folder, shown=None, **changes):
    lines = (json.dumps(record) + "\n" for record in (records() if shown is None else shown))
    (folder / "log.jsonl").write_text("".join(lines), encoding="utf-8")
    settings = {
        "source": {"format": "jsonl", "path": "log.jsonl"},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "click"},
        "features": FEATURES,
        "train": {"batch_size": 50},
        "store": {"url": "store"},
        "admin": None,
    }
    return write_job(folder, **(settings | changes))


def train(job, **options):
    """The digest of what was learned, and how it went."""
    with LocalRun(resolve_plan(load_job(job)), clock=ManualClock(), serve=False, **options) as run:
        progress = run.run()
        return run.digest(), progress


def open_job_store(job):
    """What a job's store has."""
    config = resolve_job_config(load_job(job))
    return open_checkpoint(config, config.store_url, None, print)


def query(predictor, context, candidates):
    request = row_wise_request(context, candidates)
    request.ignore_unknown_features = True
    return read_query(request, QueryRules(predictor.fields, 10_000, 1 << 22), FIRST_S * 1_000_000)
