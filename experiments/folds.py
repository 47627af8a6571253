"""Compare Trilith's defaults with Surprise on five random folds of MovieLens 100K, after one or more passes.

The published results are from Surprise's README. If Surprise is installed, its two fastest models run on the same folds.
"""

from __future__ import annotations

from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import numpy as np

from experiments.finding import Effort, Finding, Table, each, mean
from experiments.plots import panels, plot_curve
from experiments.river import make_rating_model
from experiments.streams import LABEL, movielens_100k_ratings, rmse, shuffled

if TYPE_CHECKING:
    import pyarrow as pa

FOLDS = 5
PUBLISHED = {"BaselineOnly": 0.944, "SVD": 0.934, "KNNBaseline": 0.931, "SVDpp": 0.919}
RUN_HERE = ("BaselineOnly", "SVD")
KINDS = ("fm", "deepfm")


def split(fold: int, most: int) -> tuple[pa.RecordBatch, pa.RecordBatch]:
    """What is learned from, and what is predicted."""
    records = shuffled(movielens_100k_ratings(), np.random.default_rng(0)).slice(0, most)
    is_held = np.arange(len(records)) % FOLDS == fold
    return records.filter(~is_held), records.filter(is_held)


def trilith_rmse(kind: str, fold: int, most: int, passes: int) -> list[float]:
    """RMSE after each pass."""
    learned, held = split(fold, most)
    model, rng, found = (
        make_rating_model(kind, learned, fold + 1),
        np.random.default_rng(fold + 1),
        [],
    )
    for _ in range(passes):
        model.follow(shuffled(learned, rng))
        found.append(rmse(model.predict(held), held))
    return found


def surprise_rmse(name: str, fold: int, most: int) -> float:
    """RMSE at its defaults."""
    surprise: Any = import_module("surprise")
    learned, held = split(fold, most)
    frame = learned.select(["user", "movie", LABEL]).to_pandas()
    ratings = surprise.Dataset.load_from_df(frame, surprise.Reader(rating_scale=(1, 5)))
    settings = {"random_state": fold + 1} if name == "SVD" else {"verbose": False}
    model = getattr(surprise, name)(**settings).fit(ratings.build_full_trainset())
    pairs = zip(held["user"].to_pylist(), held["movie"].to_pylist(), strict=True)
    return rmse([model.predict(user, movie).est for user, movie in pairs], held)


def find(effort: Effort) -> Finding:
    most, passes = (
        effort.of(3_000, len(movielens_100k_ratings()), len(movielens_100k_ratings())),
        effort.of(2, 5, 20),
    )
    found = each(trilith_rmse, KINDS, range(FOLDS), [most], [passes])[:, :, 0, 0]
    here: dict[str, Any] = {}
    if find_spec("surprise") is not None:
        theirs = each(surprise_rmse, RUN_HERE, range(FOLDS), [most])[..., 0]
        here = dict(zip(RUN_HERE, map(mean, theirs), strict=True))
    rows: list[Any] = [
        (f"Surprise, {n}", f"{value:.3f}", here.get(n, "")) for n, value in PUBLISHED.items()
    ]
    figure, [axes] = panels([""], "passes", "RMSE; lower is better")
    for kind, by_fold in zip(KINDS, found, strict=True):
        by_pass = [mean(values) for values in by_fold.T]
        plot_curve(axes, range(1, passes + 1), by_pass, f"Trilith, {kind}")
        rows += [(f"Trilith, {kind}, pass {n}", "", by_pass[n - 1]) for n in sorted({1, 2, passes})]
    for name, published in PUBLISHED.items():
        axes.axhline(published, color="gray", linestyle=":")
        axes.annotate(name, (1.05, published), fontsize=8, color="gray", va="bottom")
    axes.locator_params(axis="x", integer=True)
    over = "five folds, with seeds 1 to 5"
    return Finding([Table(("model", "RMSE, published", "RMSE, measured"), rows)], figure, over)
