"""Common recommenders for positive events, each tuned by NDCG@10 on a log's tuning requests."""

from __future__ import annotations

from functools import partial
from importlib import import_module
from itertools import product
from typing import TYPE_CHECKING, Any

import numpy as np

from experiments.interaction_logs import K, gains, top_items
from experiments.streams import DAY_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from experiments.interaction_logs import Log, Requests
    from trilith.base.arrays import F32, I64

    # Scores a fitted model's items from a history's columns and their weights, float32[fades, history].
    Scorer = Callable[[I64, F32], Any]
    Fit = Callable[..., tuple[I64, Scorer]]

_HALF_LIVES_S = (150, 600, 3_600, 6 * 3_600, DAY_S, 7 * DAY_S, 30 * DAY_S, 180 * DAY_S, np.inf)
# The weight of an item in a history, relative to the item after it.
_FADES = (0.0, 0.5, 0.8, 0.95, 1.0)
_PAIR_DISTANCE, _RULE_HISTORY, _FITTED_HISTORY = 10, 20, 200
_EASE_ITEMS, _ALS_FACTORS = 5_000, 64


class Baselines:
    """The baselines on one log. Each method returns the top items of the test requests, and the chosen settings."""

    def __init__(self, log: Log, tuning: Requests, test: Requests, fits: int) -> None:
        """Tune the half-life of popularity. `fits` is how often ALS and EASE are fitted during the test."""
        self._log, self._tuning, self._test, self._fits = log, tuning, test, fits
        choices = [np.inf] if log.is_leave_last_out else _HALF_LIVES_S
        self._half_life_s = max(
            choices,
            key=lambda half_life_s: gains(log, tuning, _popular(log, tuning, half_life_s)).mean(),
        )

    def popular(self) -> tuple[I64, str]:
        """Recommend the items with the highest decayed counts."""
        top = _popular(self._log, self._test, self._half_life_s)
        return top, f"half-life {self._half_life_s / DAY_S:.3g} d"

    def rules(self) -> tuple[I64, str]:
        """Apply sequential rules (Ludewig and Jannach 2018) that are updated after every event."""
        # A shorter half-life would overflow the growing float32 weights.
        short_s = max(6 * self._half_life_s, float(np.ptp(self._log.times_s)) / 200)
        grid = list(product(sorted({short_s, np.inf}), (0.0, 0.5, 1.0)))
        run = partial(_rules, self._log, self._half_life_s)
        (half_life_s, backward), fade = self._best(run, self._tuning, grid)
        [top] = run(self._test, [fade], half_life_s, backward)
        return top, f"half-life {half_life_s / DAY_S:.3g} d, backward {backward}, fade {fade}"

    def als(self) -> tuple[I64, str]:
        """Apply implicit ALS (Hu et al. 2008), and solve for the user's vector at each request."""
        grid = [(5.0, 20.0), (30.0, 20.0), (15.0, 100.0), (100.0, 100.0)]
        return self._refitted(_fit_als, grid, "alpha, L2")

    def ease(self) -> tuple[I64, str]:
        """Apply EASE (Steck 2019) to the most popular items."""
        return self._refitted(_fit_ease, [(10.0,), (50.0,), (300.0,), (1_500.0,)], "L2")

    def _refitted(self, fit: Fit, grid: Sequence[Any], names: str) -> tuple[I64, str]:
        run = partial(_refitted, self._log, self._half_life_s, fit)
        # One fit serves about as many events as a fit does in the test.
        soon = self._tuning.sliced(slice(len(self._tuning.events) // 4))
        setting, fade = self._best(partial(run, 1), soon, grid)
        [top] = run(self._fits, self._test, [fade], *setting)
        return top, f"{names} {', '.join(map(str, setting))}, fade {fade}"

    def _best(
        self, run: Callable[..., I64], requests: Requests, grid: Sequence[Any]
    ) -> tuple[Any, float]:
        found = [gains(self._log, requests, run(requests, _FADES, *setting)) for setting in grid]
        setting, fade = divmod(int(np.mean(found, axis=2).argmax()), len(_FADES))
        return grid[setting], _FADES[fade]


def _log_counts(log: Log, requests: Requests, half_life_s: float) -> Iterator[Any]:
    """Yield the logarithms of the known items' decayed counts for each request, up to a common offset."""
    ages = (log.times_s - log.times_s[0]) * (np.log(2) / half_life_s)
    counts, done = np.full(log.catalog[-1], -np.inf), 0
    for trained in requests.trained:
        np.logaddexp.at(counts, log.items[done:trained], ages[done:trained])
        done = trained
        yield counts[: log.catalog[trained]].copy()


def _popular(log: Log, requests: Requests, half_life_s: float) -> I64:
    pairs = zip(requests.events, _log_counts(log, requests, half_life_s), strict=True)
    return np.vstack([top_items(counts[None], log.excluded(event)) for event, counts in pairs])


def _weights(fades: Sequence[float], size: int) -> F32:
    found = np.power.outer(fades, np.arange(size))
    return np.where(found < 0.01, 0, found).astype(np.float32)


def _rules(
    log: Log,
    popular_half_life_s: float,
    requests: Requests,
    fades: Sequence[float],
    half_life_s: float,
    backward: float,
) -> I64:
    """Return the top items for each fade and request. A pair counts 1 / distance, and `backward` times that in reverse."""
    size, weights = int(log.catalog[-1]), _weights(fades, _RULE_HISTORY)
    # Newer events weigh more, which equals decaying the older ones.
    middle_s = (log.times_s[0] + log.times_s[-1]) / 2
    growth = np.exp2((log.times_s - middle_s) / half_life_s).astype(np.float32)
    earlier = np.tile(log.previous[:, None], _PAIR_DISTANCE)
    for at in range(1, _PAIR_DISTANCE):
        earlier[:, at] = np.where(earlier[:, at - 1] < 0, -1, log.previous[earlier[:, at - 1]])
    pairs, totals = np.zeros((size, size), np.float32), np.zeros(size, np.float32)
    top, done = [], 0
    popular = _log_counts(log, requests, popular_half_life_s)
    for event, trained, counts in zip(*requests, popular, strict=True):
        new, gaps = np.nonzero(earlier[done:trained] >= 0)
        first, second = log.items[earlier[done + new, gaps]], log.items[done + new]
        added = growth[done + new] / (gaps + 1).astype(np.float32)
        for rows, columns, own in ((first, second, added), (second, first, backward * added)):
            np.add.at(pairs.reshape(-1), rows * size + columns, own)
            np.add.at(totals, rows, own)
        done = trained
        recent = log.items[log.history(event)[: np.count_nonzero(weights.any(axis=0))]]
        # One extra pair in each total discounts rows with few or old pairs.
        shares = weights[:, : len(recent)] / (totals[recent] + growth[trained - 1])
        prior = np.exp((counts - counts.max()).clip(-40).astype(np.float32))
        scores = shares @ pairs[recent, : len(counts)] + 0.01 / prior.sum() * prior
        top.append(top_items(scores, log.excluded(event)))
    return np.stack(top, axis=1)


def _refitted(
    log: Log,
    popular_half_life_s: float,
    fit: Fit,
    fits: int,
    requests: Requests,
    fades: Sequence[float],
    *setting: float,
) -> I64:
    """Return the top items for each fade and request. Histories are live, and a user without one gets popular items."""
    top = np.tile(_popular(log, requests, popular_half_life_s), (len(fades), 1, 1))
    weights = _weights(fades, _FITTED_HISTORY)
    longest = np.count_nonzero(weights.any(axis=0))
    for part in np.array_split(np.arange(len(requests.events)), fits):
        items, score = fit(*_interactions(log, requests.trained[part[0]]), *setting)
        column_of = np.full(log.catalog[-1], -1)
        column_of[items] = np.arange(len(items))
        for at, event in zip(part, requests.events[part], strict=True):
            columns = column_of[log.items[log.history(event)]]
            columns, excluded = columns[columns >= 0][:longest], column_of[log.excluded(event)]
            if len(columns) and len(items) >= K:
                best = top_items(
                    score(columns, weights[:, : len(columns)]), excluded[excluded >= 0]
                )
                top[:, at] = np.where(best < 0, -1, items[best])
    return top


def _interactions(log: Log, trained: int) -> tuple[Any, I64]:
    """Return a binary matrix of users by items for the first events, and the item of each column."""
    begin = np.searchsorted(log.times_s, log.times_s[trained - 1] - log.fit_window_s, "right")
    rows = np.unique(log.users[begin:trained], return_inverse=True)[1]
    items, columns = np.unique(log.items[begin:trained], return_inverse=True)
    ones = np.ones(len(rows), np.float32)
    return import_module("scipy.sparse").csr_matrix((ones, (rows, columns))).sign(), items


def _fit_ease(matrix: Any, items: I64, l2: float) -> tuple[I64, Scorer]:
    lapack = import_module("scipy.linalg.lapack")
    kept = np.argsort(-matrix.getnnz(axis=0), kind="stable")[:_EASE_ITEMS]
    matrix = matrix[:, kept]
    if matrix.nnz > 0.01 * np.prod(matrix.shape):
        dense = matrix.toarray()
        gram = dense.T @ dense
    else:
        gram = (matrix.T @ matrix).toarray(order="C")
    gram[np.diag_indices(len(kept))] += l2
    triangle = lapack.spotri(lapack.spotrf(gram.T, overwrite_a=True)[0], overwrite_c=True)[0]
    weights = np.ascontiguousarray((triangle + triangle.T) / -np.diag(triangle))
    np.fill_diagonal(weights, 0)
    return items[kept], lambda columns, history: history @ weights[columns]


def _fit_als(matrix: Any, items: I64, alpha: float, l2: float) -> tuple[I64, Scorer]:
    model = import_module("implicit.cpu.als").AlternatingLeastSquares(
        _ALS_FACTORS, regularization=l2, alpha=alpha, iterations=8, num_threads=1, random_state=0
    )
    model.fit(matrix, show_progress=False)
    vectors = model.item_factors
    gram = vectors.T @ vectors + l2 * np.eye(_ALS_FACTORS, dtype=np.float32)

    def score(columns: I64, history: F32) -> Any:
        weighted = alpha * history[:, None, :] * vectors[columns].T
        users = np.linalg.solve(gram + weighted @ vectors[columns], weighted.sum(2, keepdims=True))
        return users[..., 0] @ vectors.T

    return items, score
