"""The worlds of the bandit experiment: visitors, items, and the items that each visitor likes.

A world is the file TRILITH_DATA/worlds/NAME.parquet, with one row per visitor. Its column `liked` is a list
of item numbers, which count from 0. Other columns are context features: numeric if they hold floats, and
otherwise categorical. A name that ends in `-slate` marks a world with slates and a rotating catalog.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow.parquet as pq

from experiments.streams import LABEL, data_file, movielens_100k_ratings

if TYPE_CHECKING:
    from trilith.base.arrays import I64, Bool

Record = dict[str, Any]
CATALOG, SYNTHETIC = "ml100k-catalog", "synthetic"


@dataclass(frozen=True, slots=True)
class World:
    """The visitors and items of a simulated site.

    visitors: Each visitor's context features.
    items: Each item's attributes, which may be empty.
    likes: bool[visitors, items].
    places: The number of items that a visit shows.
    live: The size of the rotating part of the catalog that is available at a time, or None for all items.
    candidates: The number of available items that each request draws at random, or None for all.
    """

    visitors: list[Record]
    items: list[Record]
    likes: Bool
    places: int = 1
    live: int | None = None
    candidates: int | None = None


@cache
def load_world(name: str) -> World:
    """Return CATALOG, SYNTHETIC or the world of a file. Raises FileNotFoundError."""
    if name in (CATALOG, SYNTHETIC):
        return _movie_catalog() if name == CATALOG else _synthetic()
    visitors = pq.read_table(data_file(f"worlds/{name}.parquet")).to_pylist()
    lists = [visitor.pop("liked") for visitor in visitors]
    likes = np.zeros((len(lists), 1 + max(max(items, default=0) for items in lists)), np.bool_)
    for row, liked in zip(likes, lists, strict=True):
        row[liked] = True
    places, live = (3, 20) if name.endswith("-slate") else (1, None)
    return World(visitors, [{}] * likes.shape[1], likes, places, live)


def _synthetic() -> World:
    """Return a world that needs no data: a visitor's age and device determine one liked item of four."""
    rng = np.random.default_rng(0)
    ages, devices = rng.uniform(20, 60, 1_000), rng.integers(0, 2, 1_000)
    visitors = [{"age": float(a), "device": str(d)} for a, d in zip(ages, devices, strict=True)]
    return World(visitors, [{}] * 4, np.eye(4, dtype=np.bool_)[2 * devices + (ages > 40)])


def _movie_catalog() -> World:
    """Return the 300 most active users and the 1,000 most rated movies of MovieLens 100K (GroupLens)."""
    users, movies, ratings = (
        movielens_100k_ratings()[name].to_numpy() for name in ("user", "movie", LABEL)
    )
    likes = np.zeros((users.max() + 1, movies.max() + 1), np.bool_)
    likes[users, movies] = ratings >= 4
    users, movies = _most_frequent(users, 300), _most_frequent(movies, 1_000)
    visitors = [
        {"user": user, "age": float(age), "gender": gender, "occupation": occupation}
        for user, age, gender, occupation, _ in _movielens_rows("user", users)
    ]
    items = [
        {"year": float(year), "decade": f"{year[:3]}0s", "genres": genres.split()}
        for _, _, year, genres in _movielens_rows("item", movies)
    ]
    return World(visitors, items, likes[np.ix_(users, movies)], places=3, candidates=50)


def _most_frequent(ids: I64, count: int) -> I64:
    return np.argsort(-np.bincount(ids), kind="stable")[:count]


def _movielens_rows(kind: str, ids: I64) -> list[list[str]]:
    lines = data_file(f"movielens-100k/ml-100k.{kind}").read_text("latin-1").split("\n")
    rows = {line.partition("\t")[0]: line.split("\t") for line in lines}
    return [rows[str(key)] for key in ids]
