"""Simulated sites whose visitors like the items of a real log, and the loop in which an agent serves them."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import numpy as np
import pyarrow.parquet as pq
from pyarrow import csv

from experiments.interaction_logs import K, file_of
from experiments.streams import data_file

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F64, I64, Bool

ATTENTION = 1 / np.log2(np.arange(K) + 2)
ROUND, NEW_ITEMS = 100, 50
_VISITS_PER_USER, _MIN_EVENTS, _ROUND_S = 10, 5, 60


class World(NamedTuple):
    """The conditions of a run.

    history: How many events of the log's first half the agent gets before the first request.
    span: The share of the log's second half during which users visit.
    like_s: A like counts only within this time of its event.
    outside: The number of events per request that reach the agent from users who never visit.
    withheld: The share of the initial catalog that arrives during the run instead, without a history.
    """

    log: str
    history: int = 100_000
    span: float = 1.0
    like_s: float = np.inf
    outside: int = 0
    withheld: float = 0.0
    requests: int = 10_000


WORLDS = {
    "news-warm": World("globo", span=0.25, like_s=6 * 3_600),
    "news-cold": World("globo", history=0, span=0.25, like_s=6 * 3_600),
    "movies-warm": World("ml1m-half"),
    "movies-cold": World("ml1m-half", history=0),
    "tweets-warm": World("tweetings"),
    "tweets-cold": World("tweetings", history=0),
    "ml100k-warm": World("ml100k"),
    "beauty-warm": World("beauty"),
    "shop-warm": World("yoochoose"),
}


class Events(NamedTuple):
    """Positive events in time order."""

    users: I64
    items: I64
    times_s: F64

    def at(self, index: Any) -> Events:
        return Events(self.users[index], self.items[index], self.times_s[index])


@dataclass(frozen=True)
class Site:
    """A log whose users and items are numbered from 0, with each item's genres and each user's gender if known."""

    events: Events
    size: int
    genres: Mapping[int, list[str]] = field(default_factory=dict)
    genders: Mapping[int, str] = field(default_factory=dict)


class Agent(Protocol):
    def add_items(self, items: I64, time_s: float) -> None:
        """Add items to the catalog."""

    def add_events(self, events: Events) -> None:
        """Train on events that happened outside the feed. Their items are in the catalog from now on."""

    def recommend(self, users: I64) -> I64:
        """Return a slate of K distinct items for each user."""

    def add_feedback(self, users: I64, slates: I64, clicked: Bool, times_s: F64) -> None:
        """Train on the latest slates. clicked: bool[users, K]."""


class Outcome(NamedTuple):
    """The expected clicks per request, and two metrics of the NEW_ITEMS new items that most visitors liked.

    found: The percentage of them that got a click.
    wait: Their mean number of requests from arrival to the first click, or else to the end of the run.
    """

    clicks: float
    found: float
    wait: float


@cache
def load_site(log: str) -> Site:
    """Read a log, and drop repeated events and rare items. Raises FileNotFoundError."""
    if log == "ml100k":
        file, tabs = data_file("movielens-100k/ml-100k.inter.gz"), csv.ParseOptions(delimiter="\t")
        table = csv.read_csv(file, parse_options=tabs)
        table = table.rename_columns(["user", "item", "rating", "time"]).sort_by("time")
    else:
        table = pq.read_table(file_of(log))
    pairs = np.column_stack([table["user"].to_numpy(), table["item"].to_numpy()])
    rows = np.sort(np.unique(pairs, axis=0, return_index=True)[1])
    _, codes, counts = np.unique(pairs[rows, 1], return_inverse=True, return_counts=True)
    rows = rows[counts[codes] >= _MIN_EVENTS]
    (users, user_ids), (items, item_ids) = map(_renumbered, pairs[rows].T)
    events = Events(users, items, table["time"].to_numpy()[rows].astype(np.float64))
    if log != "ml1m-half":
        return Site(events, len(item_ids))
    genres = {at: text.split("|") for at, text in _movielens("movies", 2, item_ids).items()}
    return Site(events, len(item_ids), genres, _movielens("users", 1, user_ids))


def _renumbered(ids: I64) -> tuple[I64, I64]:
    """Return random numbers for IDs, which may reveal an item's age, and the ID of each number."""
    distinct, codes = np.unique(ids, return_inverse=True)
    order = np.random.default_rng(0).permutation(len(distinct))
    return np.argsort(order)[codes], distinct[order]


def _movielens(name: str, column: int, ids: I64) -> dict[int, str]:
    lines = data_file(f"movielens-1m-half/{name}.dat").read_text("latin-1").strip().split("\n")
    values = {int(cells[0]): cells[column] for cells in (line.split("::") for line in lines)}
    return {at: values[key] for at, key in enumerate(ids.tolist())}


def _schedule(events: Events, requests: int, rng: np.random.Generator) -> list[tuple[float, I64]]:
    """Draw users and a few of their events as visits, and return the time and the visitors of each round."""
    own: dict[int, list[int]] = defaultdict(list)
    for at in rng.permutation(len(events.users)).tolist():
        own[int(events.users[at])].append(at)
    drawn = [at for user in rng.permutation(sorted(own)) for at in own[user][:_VISITS_PER_USER]]
    visits = events.at(np.sort(drawn[:requests]))
    gaps_s = _ROUND_S * np.arange(len(visits.users[::ROUND]))
    times_s = np.maximum.accumulate(visits.times_s[::ROUND] - gaps_s) + gaps_s
    visitors: dict[int, list[int]] = defaultdict(list)
    free: Counter[int] = Counter()
    for at, user in enumerate(visits.users.tolist()):
        # A second visit within a round moves to the next round, so that it follows the first one's feedback.
        number = max(at // ROUND, free[user])
        visitors[number].append(user)
        free[user] = number + 1
    return [(time_s, np.array(visitors[at])) for at, time_s in enumerate(times_s.tolist())]


def play(site: Site, world: World, agent: Agent, seed: int) -> Outcome:
    """Let an agent serve a world's visitors. Raises ValueError if it returns an invalid slate."""
    rng, log, half = np.random.default_rng(seed), site.events, len(site.events.users) // 2
    period = log.at(slice(half, half + int(world.span * (len(log.users) - half))))
    rounds = _schedule(period, world.requests, rng)
    visitors = np.concatenate([users for _, users in rounds])
    strangers = np.flatnonzero(~np.isin(period.users, visitors))
    outside = period.at(np.sort(rng.permutation(strangers)[: world.outside * world.requests]))

    firsts = np.unique(log.items, return_index=True)[1]
    is_withheld = (firsts < half) & (rng.random(site.size) < world.withheld)
    is_listed, due_s = (firsts < half) & ~is_withheld, log.times_s[firsts]
    early_s = [now_s for now_s, _ in rounds[: len(rounds) // 2 + 1]]
    due_s[is_withheld] = rng.choice(early_s, is_withheld.sum())
    # An item's first event only lists it. As a like, it would reward showing every item on arrival.
    liked = log.at(np.setdiff1d(np.arange(half, len(log.users)), firsts))
    likes: dict[int, dict[int, float]] = {user: {} for user in visitors.tolist()}
    for user, item, time_s in zip(*liked.at(np.isin(liked.users, visitors)), strict=True):
        likes[user][int(item)] = float(time_s)

    start = max(0, half - world.history)
    agent.add_items(np.flatnonzero(is_listed & (firsts < start)), float(log.times_s[start]))
    agent.add_events(log.at(start + np.flatnonzero(is_listed[log.items[start:half]])))
    arrival, first_click = np.full((2, site.size), np.inf)
    fans: dict[int, set[int]] = defaultdict(set)
    expected, served = 0.0, 0
    for now_s, users in rounds:
        new = np.flatnonzero(~is_listed & (due_s <= now_s))
        is_listed[new], arrival[new] = True, served
        agent.add_items(new, now_s)
        past, outside = outside.at(outside.times_s <= now_s), outside.at(outside.times_s > now_s)
        agent.add_events(past._replace(times_s=np.full(len(past.users), now_s)))
        slates, chances = agent.recommend(users), np.zeros((len(users), K))
        for user, slate, chance in zip(users.tolist(), slates.tolist(), chances, strict=True):
            if len(set(slate)) != K or not is_listed[slate].all():
                raise ValueError(f"the slate {slate} needs {K} distinct items of the catalog")
            wanted = {
                item for item, at_s in likes[user].items() if abs(at_s - now_s) <= world.like_s
            }
            chance[:] = ATTENTION * [item in wanted for item in slate]
            for item in wanted:
                if arrival[item] <= served:
                    fans[item].add(user)
        clicked = rng.random(chances.shape) < chances
        for user, item in zip(users[clicked.nonzero()[0]], slates[clicked], strict=True):
            del likes[user][item]
            first_click[item] = min(first_click[item], served)
        times_s = now_s + np.linspace(0, _ROUND_S / 2, len(users) + 1)[1:]
        agent.add_feedback(users, slates, clicked, times_s)
        expected, served = expected + chances.sum(), served + len(users)

    # An item that arrives in the last quarter has too little time to be found.
    in_time = [item for item in sorted(fans) if arrival[item] < 0.75 * served]
    best = sorted(in_time, key=lambda item: -len(fans[item]))[:NEW_ITEMS]
    if not best:
        return Outcome(expected / served, np.nan, np.nan)
    waits = np.minimum(first_click[best], served) - arrival[best]
    return Outcome(expected / served, 100 * np.isfinite(first_click[best]).mean(), waits.mean())
