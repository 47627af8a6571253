"""A synthetic stream with several kinds of label, which workers observe for a guard."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count, cycle, islice

import numpy as np

from trilith.model.batch import Batch
from trilith.worker.guard.guard import Alarm, Guard
from trilith.worker.guard.observation import Observation, ObservedColumns, ObservedLabel
from trilith.worker.guard.observer import StreamObserver
from trilith.worker.guard.settings import GuardSection

WINDOW_S = 1_800.0
DAY = 48  # windows
SETTINGS = GuardSection(window_s=WINDOW_S, warm_up_s=DAY * WINDOW_S)
# The usual log odds of each kind of label. A purchase is known only after a click. Revenue is mostly 0 and minutes
# never are, and both have heavy tails.
LOG_ODDS = {
    "click": -1.5,
    "purchase": -1.0,
    "revenue": -2.0,
    "share": -3.0,
    "minutes": 20.0,
    "report": -6.0,
    "like": -1.0,
}
AMOUNTS = ("revenue", "minutes")


@dataclass
class Examples:
    """The labels and predictions are [examples, labels]."""

    labels: np.ndarray
    predictions: np.ndarray
    served: np.ndarray
    weights: np.ndarray


class LabeledStream:
    """Each label has its own daily cycle and drift. The model follows them one window late, and with some error."""

    def __init__(self, kinds, seed: int, examples: int = 2_000) -> None:
        self.kinds = list(kinds)
        names = [
            kind if len(kinds) <= len(LOG_ODDS) else f"{kind}{n}" for n, kind in enumerate(kinds)
        ]
        self.is_amount = np.isin(self.kinds, AMOUNTS)
        labels = tuple(map(ObservedLabel, names, self.is_amount.tolist(), strict=True))
        self.columns = ObservedColumns((), labels=labels)
        self.window = 0

        self._examples = examples
        self._random = np.random.default_rng(seed)
        self._phases = self._random.random(len(kinds))
        self._drift = np.zeros(len(kinds))
        self._level = np.zeros(len(kinds))
        self._workers = [
            StreamObserver(self.columns, SETTINGS, count(0, 100).__next__) for _ in range(2)
        ]

    def close_window(self, guard: Guard, fault=lambda _: None) -> tuple[Alarm, ...]:
        """Draw the next window, let `fault` change its examples, and pass it to the guard through two workers."""
        self.window += 1
        drawn = self._draw()
        fault(drawn)

        seen = Observation.empty(self.columns)
        for number, worker in enumerate(self._workers):
            labels, predictions, served, weights = (
                values[number::2].astype(np.float32) for values in vars(drawn).values()
            )
            n = len(labels)
            times = np.full(n, round(self.window * WINDOW_S * 1e6))
            batch = Batch(n, {}, np.empty((n, 0)), times, labels, weights=weights, served=served)
            worker.observe(batch, predictions, None)
            seen = seen.merged_with(worker.snapshot().windows[self.window])
        return guard.close_window(self.window, seen)

    def _draw(self) -> Examples:
        random = self._random
        heads = len(self.kinds)
        known_level = self._level + random.normal(0, 0.05, heads)
        self._drift += random.normal(0, 0.02, heads)
        self._level = self._drift + 0.4 * np.sin(2 * np.pi * (self.window / DAY + self._phases))

        # Each visitor sends four examples, and has habits that the model does not know.
        visitors = random.poisson(
            self._examples / 4 * (1 + 0.5 * np.sin(2 * np.pi * self.window / DAY))
        )
        habits = random.normal(0, 0.5, (visitors, heads)).repeat(4, axis=0)
        known = random.normal([LOG_ODDS[kind] for kind in self.kinds], 1.0, habits.shape)
        is_positive = known + habits + self._level > random.logistic(size=known.shape)

        amounts = np.where(self.is_amount, random.lognormal(1.0 + self._level + habits, 1.2), 1.0)
        labels = is_positive * amounts
        labels[np.ix_(labels[:, 0] == 0, np.equal(self.kinds, "purchase"))] = np.nan
        predictions = np.where(self.is_amount, np.exp(1.85 + known_level), 1.0) / (
            1 + np.exp(-known - known_level)
        )
        return Examples(
            labels, predictions, predictions.copy(), random.lognormal(0, 1, len(labels))
        )


def false_alarms(labels: int, seed: int, days: int, examples: int) -> list[str]:
    """Return the first reason of each episode of alarms on a clean stream with this many labels."""
    stream = LabeledStream(list(islice(cycle(LOG_ODDS), labels)), seed, examples)
    guard = Guard(stream.columns, SETTINGS)
    reasons = []
    for _ in range(days * DAY):
        was_normal = not guard.alarms
        if (alarms := stream.close_window(guard)) and was_normal:
            reasons.append(str(alarms[0]))
    return reasons
