"""Every public log that has event times, as a stream of labeled records in time order."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyarrow import csv

from benchmarks import click_sets
from benchmarks.labels import ratings
from experiments import delayed
from experiments.streams import LABEL, TIME, data_file, movielens_100k_ratings, one_batch

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

_US_PER_S = 1_000_000
# A log of positive events gets negatives, whose items are drawn from this many of the preceding events.
_POOL_EVENTS = 20_000


class TimedLog(NamedTuple):
    """Records with the columns LABEL and TIME. The other columns are IDs, except for `numbers`.

    loss: The label's loss function in a job file.
    """

    records: pa.RecordBatch
    numbers: Sequence[str] = ()
    loss: str = "logistic"


def _timed_log(
    features: pa.Table, labels: Any, times_us: Any, numbers: Sequence[str] = ()
) -> TimedLog:
    table = features.append_column(LABEL, pa.array(np.asarray(labels, np.int8)))
    table = table.append_column(TIME, pa.array(np.asarray(times_us, np.int64)))
    return TimedLog(one_batch(table.sort_by(TIME)), numbers)


def _numeric_log(features: pa.Table, labels: Any, times_us: Any, loss: str) -> TimedLog:
    table = features.append_column(LABEL, pa.array(np.asarray(labels, np.float32)))
    table = table.append_column(TIME, pa.array(np.asarray(times_us, np.int64)))
    return TimedLog(one_batch(table.sort_by(TIME)), loss=loss)


def _microseconds(times: Any) -> Any:
    return times.to_numpy().astype("datetime64[us]").astype(np.int64)


def _with_negatives(events: pa.Table, item: str, times_us: Any) -> TimedLog:
    """Pair each event with a negative for a recent item, in random order."""
    rng = np.random.default_rng(1)
    places = np.arange(len(events))
    earlier = places - (rng.random(len(events)) * np.minimum(places, _POOL_EVENTS)).astype(np.int64)

    rows = np.repeat(places, 2)
    is_positive = (np.arange(len(rows)) % 2 == 0) ^ (rng.random(len(events)) < 0.5)[rows]
    items = events[item].take(np.where(is_positive, rows, earlier[rows]))
    features = events.drop_columns([item]).take(rows).append_column(item, items)
    return _timed_log(features, is_positive, times_us[rows])


def _globo(file: str) -> TimedLog:
    clicks = csv.read_csv(data_file(file)).sort_by("click_timestamp")
    events = clicks.select(["user_id", "click_article_id", *clicks.column_names[6:]])
    return _with_negatives(events, "click_article_id", clicks["click_timestamp"].to_numpy() * 1000)


def _interactions(name: str) -> TimedLog:
    events = pq.read_table(data_file(f"interactions/{name}.parquet"))
    times_us = events["time"].to_numpy() * _US_PER_S
    return _with_negatives(events.select(["user", "item"]), "item", times_us)


def _likes(name: str, folder: str) -> TimedLog:
    data_file(folder)
    table = click_sets.STREAMS[name]().table
    times_us = table[click_sets.TIME].to_numpy() * _US_PER_S
    return _timed_log(table.select(["user", "movie"]), table[LABEL], times_us)


def _movielens_100k() -> TimedLog:
    table = pa.Table.from_batches([movielens_100k_ratings()])
    return _timed_log(table.select(["user", "movie"]), table[LABEL].to_numpy() >= 4, table[TIME])


def _movielens_latest() -> TimedLog:
    table = pq.read_table(data_file("later/movielens-latest/ratings.parquet"))
    likes = table["rating"].to_numpy() >= 4
    times_us = table["timestamp"].to_numpy() * _US_PER_S
    return _timed_log(table.select(["userId", "movieId"]), likes, times_us)


def _avazu() -> TimedLog:
    table = csv.read_csv(data_file("avazu-10k/train.csv.gz"))
    hours = pc.strptime(table["hour"].cast(pa.string()), "%y%m%d%H", "us")
    features = table.drop_columns(["id", "click", "hour"])
    return _timed_log(features, table["click"], _microseconds(hours))


def _open_bandit(folder: str, campaign: str) -> TimedLog:
    table = csv.read_csv(data_file(f"{folder}/{campaign}/{campaign}.csv.gz"))
    features = table.select(["item_id", "position", *(f"user_feature_{n}" for n in range(4))])
    return _timed_log(features, table["click"], _microseconds(table["timestamp"]))


def _ebnerd(file: str) -> TimedLog:
    slates = pq.read_table(data_file(file))
    shown = slates["article_ids_inview"].combine_chunks()
    rows = pc.list_parent_indices(shown).to_numpy()
    articles = pc.list_flatten(shown)
    clicked = slates["article_ids_clicked"].to_pylist()
    labels = [
        article in clicked[row] for row, article in zip(rows, articles.to_pylist(), strict=True)
    ]

    features = slates.select(["user_id", "device_type"]).take(rows)
    times_us = _microseconds(slates["impression_time"])[rows]
    return _timed_log(features.append_column("article", articles), labels, times_us)


def _kuairand_views(label: str) -> tuple[pa.Table, Any, Any]:
    """Return the features, a label and the event times of KuaiRand's views."""
    ids = ["user_id", "video_id", "author_id", "tab"]
    table = pa.concat_tables(
        pq.read_table(data_file(f"kuairand/{part}.parquet"), columns=[*ids, label, "time_ms"])
        for part in ("val", "test")
    )
    return table.select(ids), table[label].to_numpy(), table["time_ms"].to_numpy() * 1000


def _kuairand() -> TimedLog:
    return _timed_log(*_kuairand_views("is_click"))


def _kuairand_seconds(column: str, loss: str) -> TimedLog:
    features, milliseconds, times_us = _kuairand_views(column)
    return _numeric_log(features, milliseconds / 1000, times_us, loss)


def _ebnerd_reading_times(file: str) -> TimedLog:
    table = pq.read_table(data_file(file))
    features = table.select(["user_id", "device_type", "article_id"])
    times_us = _microseconds(table["impression_time"])
    return _numeric_log(features, table["read_time"], times_us, "poisson")


def _movielens_100k_stars() -> TimedLog:
    table = pa.Table.from_batches([movielens_100k_ratings()])
    return _numeric_log(table.select(["user", "movie"]), table[LABEL], table[TIME], "squared")


def _movielens_1m_stars() -> TimedLog:
    data_file("movielens-1m-half")
    table = ratings().table
    times_us = table["time"].to_numpy() * _US_PER_S
    return _numeric_log(table.select(["user", "movie"]), table["label"], times_us, "squared")


def _talkingdata() -> TimedLog:
    table = csv.read_csv(data_file("later/talkingdata/train_sample_by_time.csv.gz"))
    features = table.select(["ip", "app", "device", "os", "channel"])
    return _timed_log(features, table["is_attributed"], _microseconds(table["click_time"]))


def _late_labels(name: str) -> TimedLog:
    """Return a log whose labels arrive late, as if they came at once."""
    table = delayed.records(name)
    features = table.drop_columns(["ts", "known", "label"])
    times_us = table["ts"].to_numpy() * _US_PER_S
    return _timed_log(features, table["label"], times_us, delayed.LOGS[name].numbers.split())


_CAMPAIGNS = ("all", "men", "women")
LOGS: dict[str, Callable[[], TimedLog]] = {
    "Globo": partial(_globo, "globo/clicks.csv.zst"),
    "Globo, second week": partial(_globo, "later/globo/clicks.csv.zst"),
    "EB-NeRD": partial(_ebnerd, "ebnerd/behaviors.parquet"),
    "EB-NeRD, second week": partial(_ebnerd, "later/ebnerd/validation/behaviors.parquet"),
    "KuaiRand, clicks": _kuairand,
    "KuaiRand, reactions": partial(_late_labels, "video"),
    "TalkingData": _talkingdata,
    "Avazu": _avazu,
    **{f"Open Bandit, {name}": partial(_open_bandit, "obd-bts", name) for name in _CAMPAIGNS},
    **{
        f"Open Bandit, {name}, random": partial(_open_bandit, "later/obd-random", name)
        for name in _CAMPAIGNS
    },
    "Yoochoose": partial(_interactions, "yoochoose"),
    "Amazon Beauty": partial(_interactions, "beauty"),
    "MovieLens 100K": _movielens_100k,
    "MovieLens 1M": partial(_likes, "movielens", "movielens-1m-half"),
    "MovieLens latest": _movielens_latest,
    "MovieTweetings": partial(_likes, "movietweetings", "movietweetings"),
    "Flights": partial(_late_labels, "flights"),
    "No-shows": partial(_late_labels, "noshows"),
    "Bank Marketing": partial(_late_labels, "bank"),
}
NUMERIC_LOGS: dict[str, Callable[[], TimedLog]] = {
    "KuaiRand, watch time": partial(_kuairand_seconds, "play_time_ms", "weighted_logistic"),
    "KuaiRand, time in comments": partial(_kuairand_seconds, "comment_stay_time", "squared"),
    "EB-NeRD, reading time": partial(_ebnerd_reading_times, "ebnerd/behaviors.parquet"),
    "EB-NeRD, reading time, second week": partial(
        _ebnerd_reading_times, "later/ebnerd/validation/behaviors.parquet"
    ),
    "MovieLens 100K, stars": _movielens_100k_stars,
    "MovieLens 1M, stars": _movielens_1m_stars,
}
