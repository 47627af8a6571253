"""A simulated site whose visitors see the server's slates and click some of them a little later.

The true click probabilities are known, which gives an oracle. Popularity drifts, and items are replaced.
"""

from __future__ import annotations

import heapq
import math
import threading
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.ingest.errors import SinkError
from trilith.serving.errors import PredictError

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.api.client import Client
    from trilith.base.arrays import F64, I64
    from trilith.base.clock import Clock

# The numbers of items that a visit scores, and that the visitor sees.
_CANDIDATES = 50
SHOWN = 25
# The size limit of the evenly spaced sample of visits that the site keeps.
_MOST_VISITS = 1_500
# Splitmix64's step, 2^64 over the golden ratio.
_GOLDEN = 0x9E3779B97F4A7C15
# Item ID = catalog position + _GENERATION * the number of earlier items in that position.
_GENERATION = 1_000
# The numbers of regular users, and of items on offer at any time.
USERS = 500
PLACES = 60
_SEGMENTS = 4
_CATEGORIES = 8
_DEVICES = 3


@dataclass(frozen=True, slots=True)
class ClickModel:
    """The simulated users' true click probabilities.

    `life_s` is an item's lifetime and `drift_s` the period of its popularity, both in event time. A visitor
    notices the item at rank r with probability r ** -position_bias.

    Every random property of a user or an item is a hash of its ID, so the model has no state. The last argument of
    each hash is a salt, which differs between properties and makes them independent.
    """

    seed: int = 7
    life_s: float = 3 * 3_600.0
    drift_s: float = 4 * 3_600.0
    position_bias: float = 0.5

    def item_at(self, places: I64, now_us: int | I64) -> I64:
        """Return the IDs of the items now at these catalog positions, int64[n]. Replacements are staggered."""
        # Each position has had one item per lifetime since 1970, shifted by a random fraction of a lifetime.
        lifetimes = now_us / 1e6 / self.life_s + self._hash_uniform(places, 1)
        return places + _GENERATION * (np.floor(lifetimes).astype(np.int64) % 1_000_000)

    def segment(self, users: I64) -> I64:
        """Return each user's segment. Squaring the uniform value makes the low segments more common."""
        return (self._hash_uniform(users, 2) ** 2 * _SEGMENTS).astype(np.int64)

    def category(self, items: I64) -> I64:
        return (self._hash_uniform(items, 3) * _CATEGORIES).astype(np.int64)

    def price(self, items: I64) -> F64:
        price: F64 = np.exp(2.0 + self._hash_normal(items, 4)).round(2)
        return price

    def user_features(self, users: I64) -> dict[str, Any]:
        """Return the feature columns of these users."""
        return {"user": users, "segment": self.segment(users), "device": users % _DEVICES}

    def item_features(self, items: I64) -> dict[str, Any]:
        """Return the feature columns of these items."""
        return {"item": items, "category": self.category(items), "price": self.price(items)}

    def notice_probability(self, positions: I64) -> F64:
        """Return the probability that a visitor notices each position, counted from 0."""
        return (positions.astype(np.float64) + 1) ** -self.position_bias

    def probability(self, users: I64, items: I64, at_us: I64) -> F64:
        """Return the true click probabilities of noticed items. The arguments broadcast against each other."""
        pair = self.segment(users) * _CATEGORIES + self.category(items)
        phase = at_us / 1e6 / self.drift_s + self._hash_uniform(items, 5)
        logit = (
            -1.8
            + 0.2 * self._hash_normal(users, 6)  # the user's tendency to click
            + 0.8 * self._hash_normal(items, 7)  # the item's appeal
            + 0.8 * self._hash_normal(pair, 8)  # the segment's taste for the category
            + 0.6 * np.sin(2 * np.pi * phase)  # the item's drifting popularity
            - 0.3 * (np.log(self.price(items)) - 2.0)  # the log price has the mean 2
        )
        return 1.0 / (1.0 + np.exp(-logit))

    def _hash_uniform(self, ids: I64, salt: int) -> F64:
        """Hash (seed, ID, salt) to a uniform value in [0, 1) with splitmix64 (Steele et al. 2014)."""
        bits = ids.astype(np.uint64) + np.uint64((self.seed << 8 | salt) * _GOLDEN % 2**64)
        bits = (bits ^ (bits >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
        bits = (bits ^ (bits >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
        # The top 53 bits fit exactly into a float64.
        top: F64 = ((bits ^ (bits >> np.uint64(31))) >> np.uint64(11)).astype(np.float64)
        return top / 2.0**53

    def _hash_normal(self, ids: I64, salt: int) -> F64:
        """Hash IDs to approximately standard normal values."""
        drawn: F64 = np.sum([self._hash_uniform(ids, 100 * salt + i) for i in range(3)], axis=0)
        # The sum of three uniform values has the mean 1.5 and the standard deviation 0.5.
        return (drawn - 1.5) * 2.0


def regular_users(rng: np.random.Generator, at_us: I64) -> I64:
    """Draw one of the regular users for each time. A few of them make most visits."""
    return (rng.pareto(1.0, len(at_us)) * 20 % USERS).astype(np.int64)


@dataclass(frozen=True, slots=True)
class TimedResponse:
    """The timing of one successful request. `at_s` counts from the start of the run."""

    at_s: float
    latency_ms: float


class Visit(NamedTuple):
    """One served request. `shown` holds indexes into `items`, the candidates, in display order."""

    at_s: float
    event_ts_us: int
    user: int
    items: I64
    shown: I64


class Site:
    """A background thread that simulates one visitor after another.

    Event time begins at `start_us`, and runs `speed` times faster than the clock until it reaches the present.
    Read the counters, `answers` and `visits` after stop().
    """

    def __init__(
        self,
        client: Client,
        clock: Clock,
        taste: ClickModel,
        *,
        start_us: int,
        speed: float,
        per_s: float = 500.0,
        delay_s: float = 20.0,
        longest_step_s: float = math.inf,
        draw_users: Callable[[np.random.Generator, I64], I64] = regular_users,
    ) -> None:
        """Set up the site. Up to `per_s` visits a second each request a slate.

        `delay_s` is the mean event time from an impression to its click. `draw_users` draws a visitor
        for each event time. A visit adds at most `longest_step_s` to `elapsed_s`, from which event time follows.
        """
        self.answers: list[TimedResponse] = []
        self.visits: list[Visit] = []
        self._stride = 1  # `visits` has every nth visit
        self.errors: Counter[str] = Counter()
        self.shown = self.clicks = 0
        self.elapsed_s = 0.0

        self._longest_step_s = longest_step_s
        self._client = client
        self._clock = clock
        self._taste = taste
        self._speed = speed
        self._interval_s = 1.0 / per_s
        self._delay_us = delay_s * 1e6
        self._draw_users = draw_users
        self._rng = np.random.default_rng(taste.seed)

        # The site's start on three scales: event time, seconds into the run, and the monotonic clock.
        self._began_us = start_us
        self._start_at_s = 0.0
        self._began_s = clock.monotonic_s()

        # A heap of future clicks: (time, request ID, item).
        self._coming: list[tuple[int, str, int]] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._visitor_loop, name="site", daemon=True)

    def start(self, at_s: float = 0.0) -> None:
        """Start sending visitors, `at_s` seconds into the run."""
        self._start_at_s = at_s
        self._began_s = self._clock.monotonic_s()
        self._thread.start()

    def stop(self) -> None:
        """Stop sending visitors, and wait for the last visit to end."""
        self._stop.set()
        if self._thread.is_alive():
            self._thread.join()

    def _visitor_loop(self) -> None:
        due_s = self._clock.monotonic_s()
        visited_s = self._began_s
        while not self._stop.wait(max(0.0, due_s - self._clock.monotonic_s())):
            # A slow response delays the next visitor, and missed visits are dropped.
            now_s = self._clock.monotonic_s()
            due_s = max(due_s + self._interval_s, now_s)
            self.elapsed_s += min(now_s - visited_s, self._longest_step_s)
            visited_s = now_s
            now_us = self._began_us + round(self.elapsed_s * self._speed * 1e6)
            # On a busy machine, the demo may end late. The server rejects events from the future.
            now_us = min(now_us, self._clock.now_us())

            try:
                self._simulate_visit(now_us)
                self._send_due_clicks(now_us)
            except (PredictError, SinkError) as error:
                self.errors[type(error).__name__] += 1

    def _simulate_visit(self, now_us: int) -> None:
        user = self._draw_users(self._rng, np.array([now_us]))
        places = self._rng.choice(PLACES, _CANDIDATES, replace=False)
        items = self._taste.item_at(places, now_us)
        context = {name: int(values[0]) for name, values in self._taste.user_features(user).items()}
        columns = self._taste.item_features(items)
        rows = zip(*(column.tolist() for column in columns.values()), strict=True)
        requested = [dict(zip(columns, row, strict=True)) for row in rows]

        began_s = self._clock.monotonic_s()
        response = self._client.predict(context, requested, places=SHOWN, event_ts_us=now_us)
        ended_s = self._clock.monotonic_s()
        at_s = self._start_at_s + ended_s - self._began_s
        self.answers.append(TimedResponse(at_s, (ended_s - began_s) * 1e3))

        assert response.slate is not None  # noqa: S101  # the request has places
        shown = response.slate.candidates
        if len(self.answers) % self._stride == 0:
            self.visits.append(Visit(at_s, now_us, context["user"], items, shown))
        if len(self.visits) == _MOST_VISITS:
            # The sample has the visits n, 2n, 3n and so on, for the stride n. Keep 2n, 4n and so on.
            self.visits = self.visits[1::2]
            self._stride *= 2

        slate = items[shown]
        chances = self._taste.probability(np.repeat(user, len(slate)), slate, np.array([now_us]))
        chances *= self._taste.notice_probability(np.arange(len(slate)))
        self.shown += len(slate)
        is_clicked = self._rng.uniform(size=len(slate)) < chances
        for item in slate[is_clicked].tolist():
            delay_us = round(self._rng.exponential(self._delay_us))
            heapq.heappush(self._coming, (now_us + delay_us, response.request_id, item))

    def _send_due_clicks(self, now_us: int) -> None:
        while self._coming and self._coming[0][0] <= now_us:
            at_us, request_id, item = heapq.heappop(self._coming)
            self.clicks += 1
            self._client.feedback(request_id, item, event_ts_us=at_us)
