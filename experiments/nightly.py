"""Compare an online model with boosted trees that are retrained every night.

The data is one week of EB-NeRD and nine days of Globo.com (one user in eight, or all with --full). Trilith gets raw columns
and `statistics: auto`. LightGBM and CatBoost get live statistics. Every model predicts a day before it trains on that day.
Means are weighted by examples and exclude the first two days. Intervals come from a bootstrap over days.

The logs, the statistics and LightGBM's replay script are not part of the repository (shared/data, shared/nightly).
"""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq

from experiments.command import main
from experiments.finding import Effort, Estimate, Finding, Table, each
from experiments.plots import panels
from experiments.streams import DAY_S, auc, data_file, log_loss
from trilith.worker.kernels.ranking import compare_impressions
from trilith.worker.metrics.sums import SUM_UNIT

METRICS = ("auc", "gauc", "log_loss")
SITES = {"ebnerd": "EB-NeRD", "globo": "Globo"}
# CatBoost learns from as many days as LightGBM does, and from as many examples at most.
DAYS = {"ebnerd": 7, "globo": 2}
MOST_EXAMPLES = 500_000
DRAWS = 2_000
COLUMNS = {
    "ebnerd": ("user_id", "article", "device_type", "is_sso_user", "is_subscriber"),
    "globo": (
        "user_id",
        "article",
        "click_environment",
        "click_deviceGroup",
        "click_os",
        "click_country",
        "click_region",
        "click_referrer_type",
    ),
}
JOB = """\
job: nightly-{name}
source: {{format: parquet, path: "{file}"}}
event_time: {{column: ts, unit: s}}
label: {{column: label}}
features:
{features}
statistics: auto
model: {{kind: deepfm}}
train: {{metrics: {{impression: group, window: 1d}}}}
"""


def score_trilith(name: str, folder: Path) -> tuple[Any, float]:
    """Trilith: METRICS of each day from the third on, and processor seconds."""
    features = "".join(f"  - {{name: {column}, kind: categorical}}\n" for column in COLUMNS[name])
    job, metrics = folder / f"{name}.yaml", folder / f"{name}.json"
    job.write_text(
        JOB.format(name=name, file=folder / f"{name}.parquet", features=features.rstrip())
    )
    cpu_s = run([Path(sys.executable).parent / "trilith", "train", job, "--json", metrics], folder)[
        0
    ]
    days = [window for window in json.loads(metrics.read_text())["windows"] if window["examples"]]
    return [[day[figure] for figure in METRICS] for day in days[2:]], cpu_s


def score_lightgbm(name: str, folder: Path) -> tuple[Any, float]:
    """The same of LightGBM."""
    replay = data_file("../nightly/replay.py").resolve()
    cpu_s, output = run([sys.executable, replay, name, "live", "retrain", folder], folder)
    return [
        [float(word) for word in day.split()[1:]] for day in output.strip().splitlines()[1:-1]
    ], cpu_s


def score_catboost(name: str, folder: Path) -> tuple[Any, float]:
    """The same of CatBoost, over the same counters."""
    began_s = time.process_time()
    sys.path.insert(0, str(data_file("../nightly").resolve()))
    sys.dont_write_bytecode = True
    counters, catboost = import_module("features"), import_module("catboost")
    log = pq.read_table(folder / f"{name}.parquet")
    inputs = counters.build(name, log.to_pandas(), live=True).to_numpy()
    labels, pages, days = (
        log["label"].to_numpy(),
        log["group"].to_numpy(),
        log["ts"].to_numpy() // DAY_S,
    )
    found = []
    for today in np.unique(days)[2:]:
        past = (days < today) & (days >= today - DAYS[name])
        past &= pages % max(1, past.sum() // MOST_EXAMPLES) == 0
        trees = catboost.CatBoostClassifier(
            iterations=200,
            learning_rate=0.1,
            border_count=127,
            thread_count=1,
            random_seed=1,
            verbose=False,
            allow_writing_files=False,
        )
        own = days == today
        predicted = trees.fit(inputs[past], labels[past]).predict_proba(
            inputs[own], thread_count=1
        )[:, 1]
        records: Any = log.filter(own)
        found.append(
            [
                auc(predicted, records),
                gauc(predicted, labels[own], pages[own]),
                log_loss(predicted, records),
            ]
        )
    return found, time.process_time() - began_s


def gauc(predicted: Any, labels: Any, pages: Any) -> float:
    """The AUC of each page that has both labels, weighted by its examples; ties count half."""
    order = np.argsort(pages, kind="stable")
    begins = np.append(np.unique(pages[order], return_index=True)[1], len(pages))
    scores, sums = (
        predicted[order, None].astype(np.float32),
        np.zeros((len(begins) - 1, 2), np.int64),
    )
    compare_impressions(scores, labels[order] > 0, begins, SUM_UNIT, sums)
    return float(sums[:, 1].sum() / SUM_UNIT / sums[:, 0].sum())


LEARNERS = {"Trilith": score_trilith, "LightGBM": score_lightgbm, "CatBoost": score_catboost}


def daily_metrics(who: str, name: str, folder: Path) -> Any:
    """float64[days, METRICS + 1], the last being processor seconds of the whole."""
    days, cpu_s = LEARNERS[who](name, folder)
    return np.column_stack([days, np.full(len(days), cpu_s)])


def bootstrap_mean(values: Any, weights: Any, *, signed: bool = False) -> Estimate:
    """A weighted mean, and its interval by the bootstrap."""
    drawn = np.random.default_rng(1).integers(0, len(values), (DRAWS, len(values)))
    low, high = np.quantile(np.average(values[drawn], 1, weights[drawn]), [0.025, 0.975])
    return Estimate(float(np.average(values, weights=weights)), float(high - low) / 2, 3, signed)


def run(command: list[Any], folder: Path) -> tuple[float, str]:
    """Processor time of a command, and what it printed."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    one_thread = {**os.environ, "OPENBLAS_NUM_THREADS": "1", "PYTHONDONTWRITEBYTECODE": "1"}
    done = subprocess.run(  # noqa: S603  # this program and the trees beside it
        [*map(str, command)],
        cwd=folder,
        check=False,
        capture_output=True,
        text=True,
        env=one_thread,
    )
    if done.returncode:
        raise RuntimeError(f"{command[0]} {command[1]} failed: {done.stderr[-2_000:]}")
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime, done.stdout


def find(effort: Effort) -> Finding:
    figure, every = panels(list(SITES.values()), "day", "GAUC")
    rows = []
    with tempfile.TemporaryDirectory(prefix="trilith-nightly-") as made:
        folder = Path(made)
        run(
            [
                sys.executable,
                data_file("../nightly/examples.py").resolve(),
                data_file(".").resolve(),
                folder,
            ],
            folder,
        )
        for axes, (name, site) in zip(every, SITES.items(), strict=True):
            log = pq.read_table(folder / f"{name}.parquet")
            part = effort.of(256, 8, 1) if name == "globo" else effort.of(16, 1, 1)
            log = log.filter(log["user_id"].to_numpy() % part == 0)
            pq.write_table(log, folder / f"{name}.parquet", row_group_size=65_536)
            weights = np.unique(log["ts"].to_numpy() // DAY_S, return_counts=True)[1][2:]
            found = each(daily_metrics, list(LEARNERS)[::-1], [name], [folder])[::-1, 0, 0]
            for who, days in zip(LEARNERS, found, strict=True):
                behind = bootstrap_mean(days[:, 1] - found[0, :, 1], weights, signed=True)
                means = (bootstrap_mean(values, weights) for values in days.T[:-1])
                rows.append(
                    (
                        f"{site}, {who}",
                        *means,
                        "" if who == "Trilith" else behind,
                        f"{days[0, -1]:.0f} s",
                    )
                )
                axes.plot(range(3, 3 + len(days)), days[:, 1], marker="o", label=who)
    every[0].legend(frameon=False, fontsize=8)
    headings = "", "AUC", "GAUC", "log loss", "GAUC vs. Trilith", "CPU time"
    return Finding([Table(headings, rows)], figure, "days (bootstrap); all models use seed 1")


if __name__ == "__main__":
    main("nightly")
