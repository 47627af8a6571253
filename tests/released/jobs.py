"""The jobs and input data of the archives. Releases import this module too, so it uses only the standard library."""

from __future__ import annotations

import csv
import json
from pathlib import Path
from typing import Any

RECORDS = Path(__file__).parents[2] / "examples" / "data" / "recipes.csv"
# The number of records in total, that a release trains on, and that it scores.
RECORDED, LEARNED, ASKED = 240, 160, 12
# The number of trained events that visits.csv delivers again after the upgrade.
REPEATED = 5

_FEATURES: list[dict[str, Any]] = [
    {"name": "reader", "kind": "categorical", "ttl": "90d"},
    {"name": "recipe", "kind": "categorical", "admission": {"after": 2}},
    {"name": "diets", "kind": "multi_valued", "separator": ";", "pooling": "mean"},
    {"name": "quick", "kind": "bucketised", "column": "minutes", "boundaries": [15, 30, 60]},
    {"name": "minutes", "kind": "numeric"},
    {"name": "reader_x_diet", "kind": "cross", "of": ["reader", "diets"]},
]
_NAMED = {"name": "device", "kind": "categorical", "keep_names": True}
_HISTORY = {"name": "cooked_before", "kind": "history", "of": "recipe", "by": "reader", "last": 4}
# Requests omit these, so scores depend on the stored values.
_ATTRIBUTES: list[dict[str, Any]] = [
    {"name": "cuisine", "kind": "categorical", "attribute_of": "recipe"},
    {"name": "price", "kind": "numeric", "attribute_of": "recipe"},
    {"name": "picture", "kind": "vector", "size": 3, "attribute_of": "recipe"},
]
_JOB: dict[str, Any] = {
    "source": {"format": "csv", "path": "recipes.csv"},
    "event_time": {"column": "shown_at", "unit": "iso"},
    "label": {"column": "cooked"},
    "features": _FEATURES,
    "train": {"batch_size": 16, "metrics": {"window": "1d", "group_by": ["device"]}},
}
_JOBS: dict[str, dict[str, Any]] = {
    "fm": {"model": {"kind": "fm", "dim": 4}},
    "logistic": {"model": {"kind": "logistic"}, "features": [*_FEATURES, _NAMED], "train": {}},
    "deepfm": {
        "model": {"kind": "deepfm", "dim": 4, "hidden": [8]},
        "train": {"batch_size": 16, "shards": 2},
    },
    "stateful": {
        "source": {
            "format": "csv",
            "path": "visits.csv",
            "unique": {"column": "event", "within": "30d"},
        },
        "features": [*_FEATURES, *_ATTRIBUTES, {**_HISTORY, "pooling": "attention"}],
        "statistics": {"of": ["reader", "recipe"], "windows": ["1h", "7d"]},
        "model": {"kind": "deepfm", "dim": 4, "hidden": [8]},
        "serve": {"recommend": {"item": "recipe"}},
    },
    "torch": {
        "features": [*_FEATURES, _HISTORY],
        "model": {
            "kind": "torch",
            "module": "released_ranker:Ranker",
            "dim": 4,
            "served_by": "torch",
        },
    },
    "delayed": {
        "label": {"column": "cooked", "delay": "1d"},
        "features": [*_FEATURES, _HISTORY],
        "statistics": {"of": ["recipe"], "windows": ["7d"]},
        "model": {"kind": "fm", "dim": 4},
    },
}
# The stores in each archive that were trained to the end of their source.
RELEASES = {
    "5e68cc3": ("fm", "logistic", "deepfm"),
    "146bcbb": ("fm",),
    "499ec90": ("fm", "logistic", "deepfm", "stateful", "torch"),
    "cf08d55": (),
    "035184b": (),
}

# The batch norm adds buffers, which are stored beside the parameters.
RANKER = """\
import torch
from torch import nn


class Ranker(nn.Module):
    def __init__(self, shapes):
        super().__init__()
        width = (len(shapes.ids) + 1) * shapes.dim + len(shapes.numbers)
        self.mlp = nn.Sequential(nn.Linear(width, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 1))

    def forward(self, x):
        inputs = [x.ids.flatten(1), x.histories["cooked_before"][:, 0], x.numbers]
        return x.linear + self.mlp(torch.cat(inputs, 1))[:, 0]
"""


def store_job(name: str, listen: str) -> dict[str, Any]:
    """Return the job that writes the store of this name and serves gRPC at `listen`."""
    store = {"url": f"stores/{name}", "compact_after": {"blocks": 2}}
    job = {"job": name, **_JOB, "store": store, **_JOBS[name]}
    return {**job, "serve": {**job.get("serve", {}), "listen": listen}}


def http_job() -> dict[str, Any]:
    """Return a job that serves the stateful store over HTTP, accepts events, and trains no further."""
    job = store_job("stateful", "127.0.0.1:0")
    return {
        **job,
        "train": {**job["train"], "max_examples": LEARNED},
        "serve": {**job["serve"], "http": "127.0.0.1:0"},
        "events": {"path": "received", "listen": "127.0.0.1:0"},
    }


def source_lines(path: str) -> list[str]:
    """Return the lines of recipes.csv, or of visits.csv, which adds event IDs, attributes and repeated events."""
    header, *records = RECORDS.read_text().splitlines()
    if path == "recipes.csv":
        return [header, *records]
    visits = []
    for event, line in enumerate(records):
        n = int(line.split(",")[2].removeprefix("r"))
        visits.append(f"{line},e{event},c{n % 3},{n + 2},{n % 2} {n % 5} 1")
    return [
        f"{header},event,cuisine,price,picture",
        *visits[:LEARNED],
        *visits[LEARNED - REPEATED :],
    ]


def scored_requests() -> str:
    """Return the content of ask.jsonl: the features of the last records."""
    requests = [
        {
            "reader": record["reader"],
            "recipe": record["recipe"],
            "diets": record["diets"].split(";"),
            "minutes": int(record["minutes"]),
            "device": None,
            # trilith score needs these columns; a null selects the stored value.
            **{attribute["name"]: None for attribute in _ATTRIBUTES},
        }
        for record in list(csv.DictReader(RECORDS.read_text().splitlines()))[-ASKED:]
    ]
    return "".join(json.dumps(request) + "\n" for request in requests)
