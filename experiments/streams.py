"""The datasets for experiments, as records with IDs, LABEL and TIME, and the metrics that score predictions.

A seed selects a synthetic stream or a sample of a public one. Streams are cached, so forked processes inherit them.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyarrow import csv

from benchmarks import click_sets
from benchmarks.click_sets import DATA, LABEL
from experiments.online_model import TIME
from trilith.ingest.sources.datasets.synthetic import ClickEffects, ClickStreamSpec, SyntheticClicks
from trilith.worker.metrics.auc import exact_auc

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from experiments.finding import Effort
    from trilith.base.arrays import F32, I64

__all__ = ["DAY_S", "LABEL", "TIME"]

DAY_S = 86_400
_DAYS = 9
_SYNTHETIC = ("user_id", "item_id", "user_segment", "device", "item_category", "position")


def data_file(name: str) -> Path:
    """Raises FileNotFoundError."""
    if not (DATA / name).exists():
        raise FileNotFoundError(
            f"{name} is missing from {DATA}; point TRILITH_DATA to the public data"
        )
    return DATA / name


def one_batch(table: pa.Table) -> pa.RecordBatch:
    """All of its rows."""
    [batch] = table.combine_chunks().to_batches()
    return batch


def synthetic(spec: ClickStreamSpec) -> pa.RecordBatch:
    """A made-up stream with all its columns."""
    source = SyntheticClicks(spec)
    chunks = source.read(source.partitions()[0], 0)
    return one_batch(pa.Table.from_batches([chunk.columns for chunk in chunks]))


def _timed(table: pa.Table) -> pa.RecordBatch:
    times_us = pc.multiply(table[click_sets.TIME], 1_000_000)
    return one_batch(table.drop_columns([click_sets.TIME]).append_column(TIME, times_us))


def _sample_users(table: pa.Table, user: str, seed: int, part: int) -> pa.Table:
    """The records of one user in so many."""
    users = table[user].cast(pa.int64()).to_numpy()
    chosen = np.random.default_rng(seed).integers(0, part, users.max() + 1) == 0
    return table.filter(pa.array(chosen[users]))


@cache
def news(seed: int, part: int) -> pa.RecordBatch:
    """Nine days of Globo.com, each click beside an article that others read shortly before; of one user in so many."""
    data_file("globo")
    return _timed(_sample_users(click_sets.globo_clicks(seed), "user_id", seed, part))


@cache
def crossed_news(seed: int, part: int) -> pa.RecordBatch:
    """The same with the article crossed with each other column, as a linear model needs it: most of these ids are rare."""
    found: Any = news(seed, part)
    for name in feature_columns(found):
        if name != "article":
            pairs = found["article"].to_numpy() << 32 | found[name].to_numpy()
            found = found.append_column(f"article_{name}", pa.array(pairs))
    batch: pa.RecordBatch = found
    return batch


@cache
def synthetic_news(seed: int, part: int) -> pa.RecordBatch:
    """Nine days on which items live for a day, and their appeal turns in two."""
    records = 2_000_000 // part
    spec = ClickStreamSpec(
        records,
        seed,
        records_per_s=records / (_DAYS * DAY_S),
        item_life_s=DAY_S,
        user_life_s=30 * DAY_S,
        effects=ClickEffects(bias=-1.5, item=0.6, drift=0.8, drift_period_s=2 * DAY_S),
    )
    return (
        synthetic(spec)
        .select([*_SYNTHETIC, TIME, "click"])
        .rename_columns([*_SYNTHETIC, TIME, LABEL])
    )


@cache
def _likes(name: str) -> pa.Table:
    data_file({"movielens": "movielens-1m-half"}.get(name, name))
    return click_sets.STREAMS[name]().table


def _sample_records(table: pa.Table, seed: int, part: int) -> pa.RecordBatch:
    table = _sample_users(table, "user", seed, max(1, part // 8))
    return _timed(table.filter(np.random.default_rng(seed).random(len(table)) < 0.9))


@cache
def movielens(seed: int, part: int) -> pa.RecordBatch:
    """Who liked which film, of half of MovieLens 1M: nine ratings in ten. It is small, so only parts beyond 8 thin it out."""
    return _sample_records(_likes("movielens"), seed, part)


@cache
def movietweetings(seed: int, part: int) -> pa.RecordBatch:
    """The same of half a year of MovieTweetings."""
    return _sample_records(_likes("movietweetings"), seed, part)


@cache
def kuairand(seed: int, part: int) -> pa.RecordBatch:
    """Return nine in ten of KuaiRand's reactions to short videos, with the user, video, author and tab."""
    ids = ["user_id", "video_id", "author_id", "tab"]
    table = pq.read_table(data_file("late-labels/video.parquet"), columns=[*ids, "label", "ts"])
    table = table.rename_columns(["user", *ids[1:], LABEL, click_sets.TIME])
    return _sample_records(table.sort_by(click_sets.TIME), seed, part)


@cache
def movielens_100k_ratings() -> pa.RecordBatch:
    """The ratings of MovieLens 100K in the order of time."""
    table = csv.read_csv(
        data_file("movielens-100k/ml-100k.inter.gz"),
        csv.ReadOptions(column_names=["user", "movie", LABEL, click_sets.TIME], skip_rows=1),
        csv.ParseOptions(delimiter="\t"),
    )
    return _timed(table.sort_by(click_sets.TIME))


STREAMS: dict[str, Callable[[int, int], pa.RecordBatch]] = {
    "Globo": news,
    "Globo, crossed": crossed_news,
    "synthetic": synthetic_news,
    "MovieLens": movielens,
    "MovieTweetings": movietweetings,
    "KuaiRand": kuairand,
}


def load_streams(names: Iterable[str], effort: Effort) -> int:
    """Read these streams for all seeds; the part of them that this effort takes."""
    part = effort.of(128, 8, 1)
    for name in names:
        for seed in effort.seeds:
            STREAMS[name](seed, part)
    return part


def feature_columns(records: pa.RecordBatch) -> list[str]:
    """The columns that are features."""
    return [name for name in records.schema.names if name not in (LABEL, TIME, "weight")]


def job_of(records: pa.RecordBatch, model: dict[str, Any], **of_features: Any) -> dict[str, Any]:
    """The sections of a job that learns its labels from all its ids."""
    features = [
        {"name": name, "kind": "categorical", **of_features} for name in feature_columns(records)
    ]
    return {"features": features, "model": model, "label": {"column": LABEL}}


def times_s(records: pa.RecordBatch) -> I64:
    """Since the first of them."""
    found: I64 = records[TIME].to_numpy() // 1_000_000
    return found - int(found[0])


def shuffled(records: pa.RecordBatch, rng: np.random.Generator) -> pa.RecordBatch:
    """In a random order, all at one time."""
    drawn = records.take(rng.permutation(len(records)))
    at = drawn.schema.names.index(TIME)
    return drawn.set_column(at, TIME, pa.array(np.full(len(drawn), 1_000_000)))


def auc(predicted: F32, records: pa.RecordBatch, label: str = LABEL) -> float:
    """Area under the ROC curve; NaN where all labels are the same."""
    found = exact_auc(predicted, records[label].to_numpy() > 0)
    return float("nan") if found is None else found


def log_loss(predicted: F32, records: pa.RecordBatch) -> float:
    """The mean."""
    found = np.clip(predicted.astype(np.float64), 1e-7, 1 - 1e-7)
    return float(-np.where(records[LABEL].to_numpy() > 0, np.log(found), np.log1p(-found)).mean())


def rmse(predicted: Any, records: pa.RecordBatch) -> float:
    """Of ratings; predictions are clipped to 1 to 5 stars, as River and Surprise do."""
    return float(np.sqrt(np.mean((np.clip(predicted, 1, 5) - records[LABEL].to_numpy()) ** 2)))
