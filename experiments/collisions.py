"""Compare collision-free embeddings with a fixed-size hashed table (Monolith, table 1 and figure 7).

DeepFM trains on MovieLens for several passes and predicts a random 10% holdout. Each ID becomes md5(str(id)) % space,
with separate hash spaces for users and movies.
"""

from __future__ import annotations

import hashlib
from typing import Any

import numpy as np
import pyarrow as pa

from experiments.finding import Effort, Finding, Table, each, gain, mean
from experiments.online_model import OnlineModel
from experiments.plots import panels, plot_curve
from experiments.streams import auc, job_of, load_streams, movielens, shuffled

# At 20,000 as many of these 3,000 users collide as of the paper's 162,541 at a million.
SPACES = (None, 10**6, 10**5, 20_000, 5_000, 1_000)
MODEL = {"kind": "deepfm", "dim": 8, "hidden": [64, 32]}
IDS = ("user", "movie")


def hashed(ids: Any, space: int) -> Any:
    """int64[n] -> int64[n]."""
    each_once, places = np.unique(ids, return_inverse=True)
    digests = (
        hashlib.md5(str(value).encode(), usedforsecurity=False) for value in each_once.tolist()
    )
    return np.array([int(digest.hexdigest(), 16) % space for digest in digests])[places]


def run(space: int | None, seed: int, part: int, passes: int) -> list[float]:
    """The shares of users and of films that lose their own row, the bytes of a row, the rows in use; then AUC after each pass."""
    rng = np.random.default_rng(seed)
    records, lost = shuffled(movielens(seed, part), rng), []
    for name in IDS:
        ids = records[name].cast(pa.int64()).to_numpy()
        rows = ids if space is None else hashed(ids, space)
        lost.append(1 - len(np.unique(rows)) / len(np.unique(ids)))
        records = records.set_column(records.schema.names.index(name), name, pa.array(rows))
    held, learned = records[: len(records) // 10], records[len(records) // 10 :]
    model = OnlineModel(**job_of(records, MODEL), train={"seed": seed, "batch_size": 512})
    areas = []
    for _ in range(passes):
        model.follow(shuffled(learned, rng))
        areas.append(auc(model.predict(held), held))
    return [*lost, model.table.allocated_bytes / len(model.table), len(model.table), *areas]


def find(effort: Effort) -> Finding:
    part, passes = load_streams(["MovieLens"], effort), effort.of(2, 3, 10)
    found = each(run, SPACES, effort.seeds, [part], [passes])[:, :, 0, 0]
    figure, [axes] = panels([""], "passes", "AUC")
    rows = []
    for space, result in zip(SPACES, found, strict=True):
        name = "no hashing" if space is None else f"{space:,}"
        users, films, row_bytes, used = result[:, :4].mean(axis=0)
        memory = f"{row_bytes * (used if space is None else len(IDS) * space) / 1e6:.1f} MB"
        areas = mean(result[:, 4]), mean(result[:, -1]), gain(result[:, -1], found[0, :, -1])
        rows.append((name, f"{100 * users:.1f} %, {100 * films:.1f} %", memory, *areas))
        plot_curve(axes, range(1, passes + 1), [mean(of_pass) for of_pass in result[:, 4:].T], name)
    axes.locator_params(axis="x", integer=True)
    axes.legend(
        title="hash space", frameon=False, fontsize=8, loc="center left", bbox_to_anchor=(1, 0.5)
    )
    headings = (
        "hash space",
        "colliding users, movies",
        "table size",
        "AUC, pass 1",
        f"pass {passes}",
        "AUC vs. no hashing",
    )
    return Finding([Table(headings, rows)], figure)
