"""Run the BARS protocol (Zhu et al. 2021) on the first 10,000 records of Criteo and Avazu.

As in its x4_001 datasets, the split is a random 8:1:1, rare values are merged, Criteo's numbers become IDs, and training
stops when validation AUC falls. The published results are for tuned FuxiCTR models on 45 and 40 million records.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa

from benchmarks import click_sets
from experiments.finding import Effort, Finding, Table, each, gain, mean
from experiments.online_model import OnlineModel
from experiments.plots import dots, panels
from experiments.streams import LABEL, TIME, auc, data_file, job_of, log_loss, shuffled

KINDS = ("logistic", "fm", "deepfm", "dcn")
PUBLISHED = {"criteo": (0.7934, 0.8086, 0.8143, 0.8144), "avazu": (0.7775, 0.7887, 0.7930, 0.7931)}
LEAST_COUNT = {"criteo": 10, "avazu": 2}
MOST_PASSES = 6


def as_ids(name: str, most: int) -> pa.RecordBatch:
    """A log with all values as whole numbers from 0 on."""
    stream = click_sets.STREAMS[name]()
    table: Any = stream.table.slice(0, most)
    columns: dict[str, Any] = {}
    for column in (*stream.categories, *stream.numbers):
        values = table[column].cast(pa.string()).fill_null("").to_numpy()
        if column in stream.numbers:
            x = table[column].fill_null(-1_000).to_numpy()
            values = np.where(x > 2, np.floor(np.log(np.maximum(x, 1)) ** 2), x)
        columns[column] = np.unique(values, return_inverse=True)[1]
    times = np.zeros(len(table), np.int64)
    return pa.record_batch({**columns, LABEL: table[LABEL].to_numpy(), TIME: times})


def run(name: str, kind: str, seed: int, most: int) -> tuple[float, float, int]:
    """AUC and log loss of the third part, and after how many passes."""
    rng = np.random.default_rng(seed)
    records = shuffled(as_ids(name, most), rng)
    tenth = len(records) // 10
    for at, column in enumerate(records.schema.names[:-2]):
        ids = records[column].to_numpy()
        counts = np.bincount(ids[: 8 * tenth], minlength=ids.max() + 1)
        known = np.where(counts[ids] >= LEAST_COUNT[name], ids, -1)
        records = records.set_column(at, column, pa.array(known))
    learned, chosen_by, held = (
        records[: 8 * tenth],
        records[8 * tenth : 9 * tenth],
        records[9 * tenth :],
    )
    model = OnlineModel(**job_of(records, {"kind": kind}), train={"seed": seed})
    best, found = 0.0, (0.0, 0.0, 0)
    for number in range(1, MOST_PASSES + 1):
        model.follow(shuffled(learned, rng))
        area = auc(model.predict(chosen_by), chosen_by)
        if area <= best:
            break
        predicted = model.predict(held)
        best, found = area, (auc(predicted, held), log_loss(predicted, held), number)
    return found


def find(effort: Effort) -> Finding:
    for name in PUBLISHED:
        data_file(f"{name}-10k")
    found = each(run, list(PUBLISHED), KINDS, effort.seeds, [effort.of(500, 10_000, 10_000)])[
        ..., 0, :
    ]
    figure, every = panels(
        [name.title() for name in PUBLISHED], "AUC above logistic regression", height=2.4
    )
    rows: list[Any] = []
    for axes, (name, published), of_set in zip(every, PUBLISHED.items(), found, strict=True):
        gains = [gain(one[:, 0], of_set[0, :, 0]) for one in of_set]
        for kind, theirs, one, above in zip(KINDS, published, of_set, gains, strict=True):
            metrics = mean(one[:, 0], 3), above, mean(one[:, 1], 3), mean(one[:, 2], 1)
            rows.append((f"{name.title()}, {kind}", f"{theirs:.4f}", *metrics))
        dots(axes, KINDS, gains)
        axes.plot(np.subtract(published, published[0]), range(len(KINDS)), "x", label="published")
    every[0].legend(frameon=False, fontsize=8)
    headings = (
        "model",
        "AUC, published (all records)",
        "AUC, measured",
        "gain over logistic",
        "log loss",
        "passes",
    )
    return Finding([Table(headings, rows)], figure)
