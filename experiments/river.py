"""Compare Trilith's defaults with River's matrix factorization on MovieLens 100K, by progressive validation in time order.

River's settings and published results come from its matrix factorization tutorial. The seed determines the initial weights.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from experiments.finding import Effort, Finding, Table, each, mean
from experiments.online_model import OnlineModel
from experiments.plots import panels, plot_dots
from experiments.streams import LABEL, job_of, movielens_100k_ratings, rmse

if TYPE_CHECKING:
    import pyarrow as pa

PUBLISHED = {"River, baseline": "0.954", "River, biased factorization": "0.948"}
MODELS = (*PUBLISHED, "fm", "deepfm")


def make_rating_model(kind: str, records: pa.RecordBatch, seed: int) -> OnlineModel:
    """One of our models of ratings, at its defaults."""
    job = job_of(records, {"kind": kind})
    job["label"] = {"column": LABEL, "loss": "squared"}
    return OnlineModel(**job, train={"seed": seed})


def _river_predictions(name: str, records: pa.RecordBatch, seed: int) -> list[float]:
    optim: Any = import_module("river.optim")
    reco: Any = import_module("river.reco")
    if name == "River, baseline":
        model = reco.Baseline(optimizer=optim.SGD(0.025))
    else:
        model = reco.BiasedMF(
            n_factors=10,
            bias_optimizer=optim.SGD(0.025),
            latent_optimizer=optim.SGD(0.05),
            latent_initializer=optim.initializers.Normal(0.0, 0.1, seed),
        )
    found = []
    for user, movie, rating in zip(
        *(records[n].to_pylist() for n in ("user", "movie", LABEL)), strict=True
    ):
        found.append(model.predict_one(user, movie))
        model.learn_one(user, movie, rating)
    return found


def run(name: str, seed: int, most: int) -> float:
    """Progressive RMSE."""
    records = movielens_100k_ratings().slice(0, most)
    if name in PUBLISHED:
        return rmse(_river_predictions(name, records, seed), records)
    return rmse(make_rating_model(name, records, seed).follow(records), records)


def find(effort: Effort) -> Finding:
    most = effort.of(3_000, len(movielens_100k_ratings()), len(movielens_100k_ratings()))
    found = [mean(values) for values in each(run, MODELS, effort.seeds, [most])[..., 0]]
    names = [name if name in PUBLISHED else f"Trilith, {name}" for name in MODELS]
    rows = [
        (name, PUBLISHED.get(name, ""), estimate)
        for name, estimate in zip(names, found, strict=True)
    ]
    figure, [axes] = panels([""], "progressive RMSE; lower is better", height=2.2)
    plot_dots(axes, names, found)
    return Finding([Table(("model", "RMSE, published", "RMSE, measured"), rows)], figure)
