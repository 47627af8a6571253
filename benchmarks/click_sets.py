"""Public and synthetic click and rating datasets, as tables that any library can train on.

Public datasets are read from TRILITH_DATA, and are skipped if they are missing.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import csv

from trilith.ingest.sources.datasets.movielens import open_movielens, open_movietweetings
from trilith.ingest.sources.datasets.synthetic import ClickEffects, ClickStreamSpec, SyntheticClicks

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.ingest.stream.source import Source

DATA = Path(os.environ.get("TRILITH_DATA", Path(__file__).resolve().parents[2] / "shared/data"))
TIME = "event_ts_s"
LABEL = "label"
# Clicks of Globo that are taken, and from how many before it the item is drawn that is shown beside it.
_GLOBO_CLICKS, _POOL_CLICKS = 250_000, 20_000
_SYNTHETIC_RECORDS = 500_000


@dataclass(frozen=True, slots=True)
class Stream:
    """A table in the order of time, with columns LABEL (0 or 1) and TIME (s).

    has_pairs: which ids come together says something beyond the ids alone.
    """

    name: str
    table: pa.Table
    categories: tuple[str, ...]
    numbers: tuple[str, ...] = ()
    has_pairs: bool = False


def _ratings(name: str, source: Source, least: float) -> Stream:
    """Ratings as likes: from `least` on they are positive."""
    chunks = [chunk.columns for part in source.partitions() for chunk in source.read(part, 0)]
    table = pa.Table.from_batches(chunks)
    rated = table["rating"].cast(pa.float64()).to_numpy()
    columns = {
        "user": table["user_id"],
        "movie": table["movie_id"],
        LABEL: pa.array((rated >= least).astype(np.int8)),
        TIME: table["timestamp"].cast(pa.int64()),
    }
    return Stream(name, pa.table(columns), ("user", "movie"), has_pairs=True)


def movielens() -> Stream:
    """MovieLens 1M, half of it: who liked which movie."""
    path = str(DATA / "movielens-1m-half/ratings.dat.gz")
    return _ratings("movielens", open_movielens(path), 4.0)


def movietweetings() -> Stream:
    """MovieTweetings: most users and movies are new."""
    path = str(DATA / "movietweetings/ratings.dat.gz")
    return _ratings("movietweetings", open_movietweetings(path), 8.0)


def avazu() -> Stream:
    """The head of the Avazu log: 22 fields of ids."""
    table = csv.read_csv(DATA / "avazu-10k/train.csv.gz")
    categories = tuple(n for n in table.column_names if n not in {"id", "click", "hour"})
    return _log("avazu", table, "click", categories)


def criteo() -> Stream:
    """The head of the Criteo log: 26 fields of ids, and 13 whole numbers with gaps and long tails."""
    numbers = tuple(f"I{i}" for i in range(1, 14))
    categories = tuple(f"C{i}" for i in range(1, 27))
    options = csv.ReadOptions(column_names=["click", *numbers, *categories])
    table = csv.read_csv(
        DATA / "criteo-10k/train.txt.gz", options, csv.ParseOptions(delimiter="\t")
    )
    return _log("criteo", table, "click", categories, numbers)


def _log(
    name: str,
    table: pa.Table,
    click: str,
    categories: tuple[str, ...],
    numbers: tuple[str, ...] = (),
) -> Stream:
    """A log whose order stands for time."""
    columns: Mapping[str, Any] = {name: table[name] for name in (*categories, *numbers)}
    times = np.arange(table.num_rows) // 500
    labels = table[click].cast(pa.int8())
    return Stream(name, pa.table({**columns, LABEL: labels, TIME: times}), categories, numbers)


def globo() -> Stream:
    """The first clicks of Globo."""
    table = globo_clicks(1, _GLOBO_CLICKS)
    categories = tuple(name for name in table.column_names if name not in (LABEL, TIME))
    return Stream("globo", table, categories, has_pairs=True)


def globo_clicks(seed: int, most: int | None = None) -> pa.Table:
    """Clicks on news, each beside an article that others had clicked shortly before, and this user did not.

    seed: draws these. most: of the clicks; None: all of nine days. Columns as in a Stream.
    """
    clicks = csv.read_csv(DATA / "globo/clicks.csv.zst").slice(0, most)
    n = clicks.num_rows
    rng = np.random.default_rng(seed)
    articles = clicks["click_article_id"].to_numpy()
    at = np.arange(n)
    back = 1 + (rng.random(n) * np.minimum(np.maximum(at - 1, 1), _POOL_CLICKS)).astype(np.int64)
    shown = np.stack([articles, articles[np.maximum(at - back, 0)]], axis=1).reshape(-1)
    labels = np.tile(np.array([1, 0], np.int8), n)
    # Whether the click comes first must say nothing.
    turned = np.repeat(rng.random(n) < 0.5, 2)
    order = np.arange(2 * n) ^ turned
    both = np.repeat(at, 2)
    columns: dict[str, Any] = {
        name: clicks[name].take(both) for name in ("user_id", *clicks.column_names[6:])
    }
    columns |= {"article": pa.array(shown[order]), LABEL: pa.array(labels[order])}
    columns[TIME] = pa.array(clicks["click_timestamp"].to_numpy()[both] // 1000)
    return pa.table(columns)


def _synthetic(name: str, spec: ClickStreamSpec) -> Stream:
    source = SyntheticClicks(spec)
    chunks = [chunk.columns for chunk in source.read(source.partitions()[0], 0)]
    table = pa.Table.from_batches(chunks)
    categories = ("user_id", "item_id", "user_segment", "device", "item_category", "position")
    numbers = ("user_age", "item_price")
    columns = {name: table[name] for name in (*categories, *numbers)}
    columns[LABEL] = table["click"]
    columns[TIME] = pc.divide(table["event_ts_us"], 1_000_000)
    return Stream(name, pa.table(columns), categories, numbers)


def rare() -> Stream:
    """One click in 500."""
    return _synthetic("rare", ClickStreamSpec(_SYNTHETIC_RECORDS, effects=ClickEffects(bias=-7.0)))


def drift() -> Stream:
    """Items whose appeal turns within minutes, and which are replaced as fast."""
    effects = ClickEffects(drift=1.2, drift_period_s=600.0)
    return _synthetic(
        "drift", ClickStreamSpec(_SYNTHETIC_RECORDS, item_life_s=600.0, effects=effects)
    )


STREAMS: Mapping[str, Callable[[], Stream]] = {
    make.__name__: make for make in (movielens, movietweetings, avazu, criteo, globo, rare, drift)
}
