"""Compare the default model with LightGBM, CatBoost and Vowpal Wabbit on five public tables without times.

Each table has features, a `label`, and a `split` whose values include train and test. Every method has its own
defaults and one thread. The other libraries are told which columns are measurements; Trilith infers that.
"""

from __future__ import annotations

import sys
import tempfile
import time
import warnings
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from sklearn.metrics import roc_auc_score

import trilith
from experiments.finding import Effort, Estimate, Finding, Table
from experiments.plots import panels
from experiments.streams import data_file

TITLES = {
    "tags": "Tags",
    "amazon": "Amazon",
    "adult": "Adult",
    "criteo": "Criteo",
    "ipinyou": "iPinYou",
}
_BUCKETS, _WARM_UP_ROWS = 32, 2_500


def fit_trilith(kind: str | None, x: Any, y: Any, _: list[str]) -> Any:
    """Train a model and return the function that predicts with it, like the other methods."""
    with warnings.catch_warnings(action="ignore", category=trilith.DataWarning):
        return trilith.Model(kind).fit(x, y).predict


def fit_lightgbm(x: Any, y: Any, ids: list[str]) -> Any:
    from lightgbm import LGBMClassifier

    types = dict.fromkeys(ids, "category")
    model = LGBMClassifier(n_jobs=1, verbose=-1).fit(x.astype(types), y)
    return lambda rows: model.predict_proba(rows.astype(types))[:, 1]


def fit_catboost(x: Any, y: Any, ids: list[str]) -> Any:
    from catboost import CatBoostClassifier

    def with_strings(rows: Any) -> Any:
        return rows.assign(**{name: rows[name].map(str) for name in ids})

    model = CatBoostClassifier(thread_count=1, silent=True, allow_writing_files=False)
    model.fit(with_strings(x), y, cat_features=ids)
    return lambda rows: model.predict_proba(with_strings(rows))[:, 1]


def fit_vw(x: Any, y: Any, ids: list[str]) -> Any:
    """Give each column a namespace, and measurements quantile buckets. Writing the input file counts as training."""
    from vowpalwabbit import Workspace

    known = {name: pd.Index(x[name].unique()) for name in x}
    shares = np.linspace(0, 1, _BUCKETS)

    def lines(rows: Any) -> list[str]:
        codes = [
            values.get_indexer(rows[name])
            if name in ids
            else np.digitize(rows[name], np.nanquantile(values, shares))
            for name, values in known.items()
        ]
        pattern = " ".join(f"|{chr(ord('a') + at)} id%d" for at in range(len(codes)))
        return [pattern % row for row in zip(*(column.tolist() for column in codes), strict=True)]

    with tempfile.TemporaryDirectory() as folder:
        text = "".join(
            f"{1 if label else -1} {line}\n" for label, line in zip(y, lines(x), strict=True)
        )
        Path(folder, "train").write_text(text)
        model = Workspace(
            f"-d {folder}/train -q :: -b 22 --loss_function logistic --link logistic --quiet"
        )
    return lambda rows: [model.predict(line) for line in lines(rows)]


METHODS: dict[str, Any] = {
    "Trilith, default": partial(fit_trilith, None),
    "Trilith, `fm`": partial(fit_trilith, "fm"),
    "VW `-q ::`": fit_vw,
    "LightGBM": fit_lightgbm,
    "CatBoost": fit_catboost,
}


def run(method: str, name: str, most: int | None) -> tuple[float, Any, float]:
    """Return the test AUC, each test row's log loss, and the CPU seconds of training."""
    x = pd.read_parquet(data_file(f"tables/{name}.parquet"))
    split, y = x.pop("split"), x.pop("label")
    ids = list(x.select_dtypes(exclude="number" if name == "adult" else "float"))
    train, test = split == "train", split == "test"
    began_s = time.process_time()
    predict = METHODS[method](x[train][:most], y[train][:most], ids)
    cpu_s = time.process_time() - began_s
    found = np.clip(np.array(predict(x[test]), float), 1e-7, 1 - 1e-7)
    print(f"  {method} on {name}: {cpu_s:.1f} s", file=sys.stderr, flush=True)
    return roc_auc_score(y[test], found), -np.log(np.where(y[test], found, 1 - found)), cpu_s


def find(effort: Effort) -> Finding:
    names = effort.of(["tags"], list(TITLES), list(TITLES))
    for method in METHODS:  # loads the libraries and kernels
        run(method, "adult", 50 if method == "CatBoost" else _WARM_UP_ROWS)
    most = effort.of(_WARM_UP_ROWS, None, None)
    found = {method: [run(method, name, most) for name in names] for method in METHODS}
    quality: list[Any] = [
        (method, *(f"{auc:.3f} / {losses.mean():.4f}" for auc, losses, _ in runs))
        for method, runs in found.items()
    ]
    ours, theirs = found["Trilith, default"], found["CatBoost"]
    gaps = [own[1] - other[1] for own, other in zip(ours, theirs, strict=True)]
    excess = [Estimate(gap.mean(), 1.96 * gap.std() / len(gap) ** 0.5, signed=True) for gap in gaps]
    quality.append(("Default minus CatBoost, log loss", *excess))
    times = [(method, *(f"{result[2]:.1f}" for result in runs)) for method, runs in found.items()]
    figure, [axes] = panels(
        ["One point per table"], "CPU seconds to train", "test AUC minus CatBoost's"
    )
    for (method, runs), marker in zip(found.items(), "os^vD", strict=True):
        above = [result[0] - other[0] for result, other in zip(runs, theirs, strict=True)]
        axes.semilogx([result[2] for result in runs], above, marker, label=method.replace("`", ""))
    axes.legend(frameon=False, fontsize=8)
    titles = [TITLES[name] for name in names]
    tables = [
        Table(["Test AUC / log loss", *titles], quality),
        Table(["CPU seconds to train", *titles], times),
    ]
    return Finding(tables, figure, "the test rows, with one seed")
