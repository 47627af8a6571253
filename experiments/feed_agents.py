"""The agents that serve a feed: Trilith with and without a label, and the baselines that a team would build."""

from __future__ import annotations

from collections import defaultdict
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa

import trilith
from experiments.feed_worlds import Events
from experiments.interaction_logs import K
from experiments.streams import DAY_S

if TYPE_CHECKING:
    from experiments.feed_worlds import Site
    from trilith.base.arrays import F64, I64, Bool

HALF_LIVES_S = {"30m": 1_800, "2h": 7_200, "1d": DAY_S, "30d": 30 * DAY_S, "never": np.inf}
# A site does not know its true position bias, so this estimate differs from the simulated one.
_VIEW = np.arange(1, K + 1) ** -0.5
_TRIAL_IMPRESSIONS, _TRIAL_ITEMS = 30, 100
_PAIR_DISTANCE, _HISTORY_WEIGHTS = 10, 0.8 ** np.arange(20)
_TREES = {
    "objective": "binary",
    "learning_rate": 0.15,
    "num_leaves": 15,
    "min_data_in_leaf": 50,
    "lambda_l2": 10,
    "max_bin": 63,
    "num_threads": 1,
    "verbosity": -1,
}


class Tuning(NamedTuple):
    """The settings of a baseline.

    half_life: The key in HALF_LIVES_S for the popularity.
    fatigue: Each earlier view by the user lowers an item's log score by this much, or less in a low position.
    trials: How many of the last positions go to new items.
    popularity: The weight of an item's share of recent events, which is added to its item-to-item score.
    """

    half_life: str = "never"
    fatigue: float = 3
    trials: int = 0
    popularity: float = 1


class Trilith:
    """A recommender with default settings. Without a label, it gets the clicks but not the other impressions."""

    def __init__(
        self, site: Site, seed: int, *, label: bool, genres: bool = False, gender: bool = False
    ) -> None:
        self._site, self._seed, self._requests = site, seed, 0
        self._has_label, self._has_genres, self._has_gender = label, genres, gender
        features: list[Any] = [{"name": "genres", "kind": "multi_valued"}] if genres else []
        if gender:
            features.append({"name": "gender", "kind": "categorical", "attribute_of": None})
        self._model = trilith.Model(
            "recommender",
            user="user",
            item="item",
            time={"column": "time", "unit": "us"},
            label="click" if label else None,
            features=features or None,
        )
        self._pending: list[pa.Table] = []
        self._ids: list[str] = []

    def _queue(self, users: I64 | None, items: I64, times_s: F64, **impressions: Any) -> None:
        if not len(items):
            return
        visitors: list[Any] = [None] * len(items) if users is None else users.tolist()
        times_us = (times_s * 1e6).astype(np.int64)
        columns: dict[str, Any] = {
            "user": pa.array(visitors, pa.int64()),
            "item": items,
            "time": times_us,
        }
        if self._has_genres:
            columns["genres"] = [self._site.genres[item] for item in items.tolist()]
        if self._has_gender:
            columns["gender"] = pa.array(map(self._site.genders.get, visitors), pa.string())
        if self._has_label:
            for name in ("click", "position", "request_id"):
                kind = pa.string() if name == "request_id" else pa.int64()
                columns[name] = pa.array(impressions.get(name, [None] * len(items)), kind)
        self._pending.append(pa.table(columns))

    def add_items(self, items: I64, time_s: float) -> None:
        self._queue(None, items, np.full(len(items), time_s))

    def add_events(self, events: Events) -> None:
        self._queue(*events)

    def recommend(self, users: I64) -> I64:
        if self._pending:
            self._model.partial_fit(pa.concat_tables(self._pending))
        self._pending, self._ids = [], []
        slates = []
        for user in users.tolist():
            self._requests += 1
            self._ids.append(f"{self._seed}-{self._requests}")
            context = {"gender": self._site.genders[user]} if self._has_gender else {}
            best = self._model.recommend({"user": user, **context}, K, request_id=self._ids[-1])
            slates.append([int(item) for item in best.items])
        return np.array(slates)

    def add_feedback(self, users: I64, slates: I64, clicked: Bool, times_s: F64) -> None:
        is_sent = np.ones_like(clicked) if self._has_label else clicked
        rows, positions = is_sent.nonzero()
        self._queue(
            users[rows],
            slates[is_sent],
            times_s[rows],
            click=clicked[is_sent].astype(np.int64),
            position=positions,
            request_id=[self._ids[row] for row in rows],
        )


class Popularity:
    """Show the items with the most recent events, except clicked ones, with rules for ignored and new items."""

    def __init__(self, site: Site, seed: int, tuning: Tuning) -> None:
        self._rng, self._size, self._tuning = np.random.default_rng([1, seed]), site.size, tuning
        self._lives_s = np.array([*HALF_LIVES_S.values()])[:, None]
        self._life = [*HALF_LIVES_S].index(tuning.half_life)
        # The decayed events, clicks and views of each item, for each half-life.
        self._counts, self._now_s = np.zeros((3, len(HALF_LIVES_S), site.size)), 0.0
        self._listed_s = np.full(site.size, np.inf)
        self._owed = np.zeros(site.size, np.int64)  # the impressions that each item's trial lacks
        self._histories: dict[int, list[int]] = defaultdict(list)
        self._slates: dict[int, list[I64]] = defaultdict(list)

    def add_items(self, items: I64, time_s: float) -> None:
        self._listed_s[items], self._owed[items] = time_s, _TRIAL_IMPRESSIONS

    def add_events(self, events: Events) -> None:
        if len(events.items):
            if not self._slates:  # an item with events in the history needs no trial
                self._owed[events.items] = 0
            np.minimum.at(self._listed_s, events.items, events.times_s)
            self._count(events, float(events.times_s[-1]))

    def add_feedback(self, users: I64, slates: I64, clicked: Bool, times_s: F64) -> None:
        rows = clicked.nonzero()[0]
        self._count(Events(users[rows], slates[clicked], times_s[rows]), float(times_s[-1]))
        for user, slate, own in zip(users.tolist(), slates, clicked, strict=True):
            self._slates[user].append(slate)
            self._owed[slate] -= 1
            self._counts[1][:, slate] += own
            self._counts[2][:, slate] += _VIEW

    def _count(self, events: Events, now_s: float) -> None:
        # The floor keeps the order of the items through a long pause.
        self._counts *= np.maximum(0.5 ** (max(now_s - self._now_s, 0) / self._lives_s), 1e-3)
        self._now_s = now_s
        weights = 0.5 ** ((now_s - events.times_s) / self._lives_s)
        self._counts[0] += [np.bincount(events.items, weight, self._size) for weight in weights]
        self._remember(events)

    def _remember(self, events: Events) -> None:
        for user, item in zip(events.users.tolist(), events.items.tolist(), strict=True):
            self._histories[user].append(item)

    def _shares(self) -> F64:
        """Return each item's share of the recent events. Older events break ties."""
        counts: F64 = self._counts[0, self._life] + 1e-6 * self._counts[0, -1]
        return counts / max(float(counts.sum()), 1e-9)

    def _demoted(self, scores: F64, user: int) -> F64:
        """Lower a user's scores in place, for the items that the user clicked or ignored."""
        scores[self._histories[user]] = 0
        for slate in self._slates.get(user, ()):
            scores[slate] *= np.exp(-self._tuning.fatigue * _VIEW)
        return scores

    def _ranked(self, users: list[int]) -> list[I64]:
        shares = self._shares()
        return [_top(self._demoted(shares.copy(), user), K) for user in users]

    def recommend(self, users: I64) -> I64:
        listed = np.flatnonzero(np.isfinite(self._listed_s))
        order = np.lexsort((-self._listed_s[listed], self._owed[listed] <= 0))
        on_trial, slates = listed[order[:_TRIAL_ITEMS]], []
        for ranked in self._ranked(users.tolist()):
            trials = self._rng.choice(on_trial, self._tuning.trials, replace=False)
            spare = self._rng.choice(listed, 2 * K, replace=False)
            others = dict.fromkeys([*ranked.tolist(), *spare.tolist()])
            kept = [item for item in others if item not in trials][: K - len(trials)]
            slates.append([*kept, *trials])
        return np.array(slates)


class Random(Popularity):
    def _ranked(self, users: list[int]) -> list[I64]:
        return [np.empty(0, np.int64)] * len(users)


class ItemToItem(Popularity):
    """Add sequential rules (Ludewig and Jannach 2018) to the popularity. A pair counts half in reverse order."""

    def __init__(self, site: Site, seed: int, tuning: Tuning) -> None:
        super().__init__(site, seed, tuning)
        self._pairs = np.zeros((site.size, site.size), np.float32)
        self._totals = np.zeros(site.size)

    def _remember(self, events: Events) -> None:
        before = np.full((len(events.items), _PAIR_DISTANCE), -1)
        for row, user, item in zip(before, events.users.tolist(), events.items, strict=True):
            latest = self._histories[user][-_PAIR_DISTANCE:]
            row[: len(latest)] = latest[::-1]
            self._histories[user].append(int(item))
        rows, gaps = (before >= 0).nonzero()
        earlier, later = before[rows, gaps], events.items[rows]
        for first, second, weight in ((earlier, later, 1.0), (later, earlier, 0.5)):
            weights = (weight / (gaps + 1)).astype(np.float32)
            np.add.at(self._pairs.reshape(-1), first * self._size + second, weights)
            self._totals += np.bincount(first, weights, self._size)

    def _related(self, user: int) -> Any:
        latest = self._histories[user][-len(_HISTORY_WEIGHTS) :][::-1]
        weights = _HISTORY_WEIGHTS[: len(latest)] / (self._totals[latest] + 2)
        return weights.astype(np.float32) @ self._pairs[latest]

    def _ranked(self, users: list[int]) -> list[I64]:
        prior = self._tuning.popularity * self._shares()
        return [_top(self._demoted(self._related(user) + prior, user), K) for user in users]


class TwoStages(ItemToItem):
    """Rank the candidates of the rules, the popularity and the click rates with LightGBM.

    The trees are refitted on all logged impressions every 1,000 requests. Before their first fit, the rules rank.
    """

    def __init__(self, site: Site, seed: int, tuning: Tuning) -> None:
        super().__init__(site, seed, tuning)
        self._trees: Any = None
        self._inputs: list[Any] = []
        self._labels: list[Any] = []
        self._next_fit, self._of_items = 500, np.empty((0, 0))
        self._of_pairs: dict[int, list[Any]] = {}

    def _features(self, user: int, items: I64, positions: Any) -> Any:
        found = [column[items] for column in self._of_pairs[user]]
        found += [positions, len(self._histories[user]), len(self._slates.get(user, ()))]
        return np.column_stack([*np.broadcast_arrays(*found), self._of_items[items]])

    def _ranked(self, users: list[int]) -> list[I64]:
        (events, clicks, views), shares = self._counts, self._shares()
        usual = (clicks[-1].sum() + 1) / (views[-1].sum() + 100)
        rates, ages_s = (clicks + 3 * usual) / (views + 3), self._now_s - self._listed_s
        totals = events.sum(axis=1, keepdims=True) + 1
        self._of_items = np.vstack([events / totals, rates[1:], views[[1, -1]], ages_s]).T
        proven = _top(clicks[self._life] / (views[self._life] + 10), 20)
        common, pools, self._of_pairs = np.union1d(_top(shares, 20), proven), [], {}
        for user in users:
            related, viewed = self._related(user), np.zeros(self._size, np.float32)
            scores = self._demoted(related + self._tuning.popularity * shares, user)
            for slate in self._slates.get(user, ()):
                viewed[slate] += _VIEW
            self._of_pairs[user] = [related, scores, viewed]
            pool = np.union1d(_top(scores, 50), common[scores[common] > 0])
            pools.append(pool[_top(scores[pool], len(pool))])
        if self._trees is None:
            return pools
        inputs = np.vstack([self._features(*pair, 0) for pair in zip(users, pools, strict=True)])
        predicted = self._trees.predict(inputs, num_threads=1)
        parts = np.split(predicted, np.cumsum([len(pool) for pool in pools])[:-1])
        return [pool[_top(own, K)] for pool, own in zip(pools, parts, strict=True)]

    def add_feedback(self, users: I64, slates: I64, clicked: Bool, times_s: F64) -> None:
        for user, slate, own in zip(users.tolist(), slates, clicked, strict=True):
            # Dropping most negatives speeds up the fits, and does not change the order of the items.
            is_kept = own | (self._rng.random(K) < 0.3)
            self._inputs.append(self._features(user, slate, np.arange(K))[is_kept])
            self._labels.append(own[is_kept])
        super().add_feedback(users, slates, clicked, times_s)
        if len(self._labels) >= self._next_fit:
            self._next_fit, labels = len(self._labels) + 1_000, np.concatenate(self._labels)
            if labels.sum() >= 50:
                lightgbm = import_module("lightgbm")
                data = lightgbm.Dataset(np.vstack(self._inputs), labels)
                self._trees = lightgbm.train(_TREES, data, num_boost_round=40)


def _top(scores: F64, count: int) -> I64:
    """Return the indices of the highest positive scores, the best first."""
    found = np.flatnonzero(scores > 0)
    if len(found) > count:
        found = found[np.argpartition(-scores[found], count)[:count]]
    return found[np.argsort(-scores[found], kind="stable")]
