"""Versions of one job, each with its own job file and code, and the synthetic log that they train on."""

from __future__ import annotations

import json
import shutil
import sys
from dataclasses import dataclass, field, replace

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

import trilith

MODULE = "edited_ranker"
CODE = """
import torch
from torch import nn


class Ranker(nn.Module):
    def __init__(self, shapes):
        super().__init__()
        width = len(shapes.ids) * shapes.dim + len(shapes.numbers)
        self.hidden = nn.Linear(width, 24)
        self.dropout = nn.Dropout(0.1)
        self.register_buffer("projection", torch.randn(24, 200) / 5)
        self.top = nn.Linear(200, shapes.labels)

    def forward(self, x):
        values = self.hidden(torch.cat([x.flat, x.numbers], 1)).relu()
        return self.top(self.dropout(values) @ self.projection)
"""


def make_log(size, seed):
    """Return records whose labels depend on the item, the user and the price, and on no other column."""
    rng = np.random.default_rng(seed)
    item, user, noise, device = rng.integers(0, 12, (4, size))
    price = rng.normal(size=size)
    logits = {
        "click": (item - 5.5) / 2.5 + user % 2 - price / 2,
        "like": (3 - user) / 2.5,
        "share": item % 3 - 3.0,
    }
    labels = {name: (rng.logistic(size=size) < z).astype(int) for name, z in logits.items()}
    columns = {"item": item, "user": user, "noise": noise, "device": device, "price": price}
    return pa.table({**columns, "constant": np.ones(size, int), **labels})


LOG = make_log(6_000, seed=0)
HELD_OUT = make_log(3_000, seed=1)


@dataclass(frozen=True)
class Version:
    model: dict = field(default_factory=lambda: {"kind": "torch", "raw_logits": True})
    features: tuple = ("item", "noise", "user", "constant", "price")
    labels: tuple = ("click", "like")
    code: str = CODE
    keys: dict = field(default_factory=dict)

    @property
    def is_module(self):
        return self.model["kind"] == "torch"

    def edit(self, old, new):
        assert old in self.code
        return replace(self, code=self.code.replace(old, new))

    def without(self, feature):
        return replace(self, features=tuple(name for name in self.features if name != feature))

    def write(self, folder, *, after=None, log=LOG):
        """Write the job into a new folder, with a copy of the store of the job file `after`."""
        folder.mkdir()
        pq.write_table(log, folder / "log.parquet")
        if after is not None:
            shutil.copytree(after.with_name("store"), folder / "store")

        (folder / f"{MODULE}.py").write_text(self.code)
        sys.modules.pop(MODULE, None)

        job = folder / "job.yaml"
        job.write_text(json.dumps(self._job_keys()))
        return job

    def _job_keys(self):
        labels = [{"column": name} for name in self.labels]
        keys = {
            "job": "ranker",
            "source": {"format": "parquet", "path": "log.parquet"},
            **({"labels": labels} if labels[1:] else {"label": labels[0]}),
            "features": [
                {"name": name, "kind": "numeric" if name == "price" else "categorical"}
                for name in self.features
            ],
            "model": self.model,
            "train": {"batch_size": 100},
            "store": {"url": "store"},
            "serve": {"listen": "127.0.0.1:0"},
            "admin": "off",
            "status_page": "off",
        }
        if self.is_module:
            keys["model"] = {
                "module": f"{MODULE}:Ranker",
                "dim": 4,
                "served_by": "torch",
                **self.model,
            }
        return keys | self.keys


def add_layer(version):
    layers = "nn.Sequential(nn.Linear(200, 8), nn.ReLU(), nn.Linear(8, shapes.labels))"
    return version.edit("nn.Linear(200, shapes.labels)", layers)


def negate_logits(version):
    return version.edit("return self.top", "return -self.top")


def log_losses(version, predictions):
    """Return the held-out loss of each label, given predictions in the version's order."""
    columns = np.reshape(predictions, (len(HELD_OUT), -1)).T
    return {
        name: -np.log(np.where(HELD_OUT[name].to_numpy(), column, 1 - column)).mean()
        for name, column in zip(version.labels, columns, strict=True)
    }


def predict(job):
    return trilith.load(job).predict(HELD_OUT)


def store_contents(job):
    """Return all files of a job's store, except those of its lock."""
    store = job.with_name("store")
    files = set(store.rglob("*")) - set(store.glob("claims/*"))
    return {file: file.read_bytes() for file in files if file.is_file()}
