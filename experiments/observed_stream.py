"""Simulated clean and corrupted streams, sampled as the per-window sums that workers would report."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.worker.guard.observation import (
    BUCKETS,
    MISSING,
    LabelTotals,
    Observation,
    ObservedColumns,
    ScoreTotals,
    WindowTotals,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import F64

COLUMNS = ObservedColumns(("user", "item", "device", "country"), ("price", "age"))
IDS = len(COLUMNS.ids)
DAY_S, WINDOW_S = 86_400.0, 300.0
DAYS = 30
# A worker looks at some examples of each batch.
MOST_SAMPLED = 20_000


@dataclass(slots=True)
class Moment:
    """What the stream is like at an instant, as everything is drawn from it.

    rate: examples a second. click: the share of positives. entropy: normalised, of the model's predictions.
    ranking: the correlation of predictions and labels. values: shares [columns, BUCKETS]; effects: of a value
    on the log-odds of a click. unseen: shares of new ids. numbers: means and deviations [numbers, 2].
    """

    rate: float
    click: float
    entropy: float
    ranking: float
    predicted: float
    values: F64
    effects: F64
    unseen: F64
    numbers: F64
    gradient: float = 0.0
    rejected: float = 0.0


@dataclass(frozen=True, slots=True)
class Season:
    """A kind of stream. day, week, holiday, burst: how much the rate swings, as a factor; click_day: clicks."""

    rate: float = 20.0
    click: float = 0.05
    day: float = 4.0
    week: float = 1.5
    trend: float = 1.3
    holiday: float = 2.0
    bursts: float = 0.5
    burst: float = 3.0
    click_day: float = 1.6
    mix_day: float = 0.5
    overdispersion: float = 4.0
    entropy: float = 0.85
    peak_h: float = 20.0


def season_of(seed: int) -> Season:
    """Any kind, by its seed."""
    draw = np.random.default_rng([seed, 1])

    def between(low: float, high: float) -> float:
        return float(np.exp(draw.uniform(np.log(low), np.log(high))))

    return Season(
        rate=between(0.02, 500.0),
        click=between(0.002, 0.5),
        day=between(1.0, 12.0),
        week=between(0.4, 2.5),
        trend=between(0.4, 2.5),
        holiday=between(0.3, 3.0),
        bursts=between(0.05, 2.0),
        burst=between(1.5, 4.0),
        click_day=between(1.0, 2.5),
        mix_day=draw.uniform(0, 1),
        overdispersion=between(1.0, 20.0),
        entropy=draw.uniform(0.6, 0.97),
        peak_h=draw.uniform(0, 24),
    )


class Stream:
    """One month of one season."""

    def __init__(self, season: Season, seed: int) -> None:
        self.season = season
        self.draw = draw = np.random.default_rng([seed, 2])
        popular = np.array([0.3, 1.1, 2.0, 1.5, 0.7, 0.7])
        ranks = np.arange(1, BUCKETS)
        self.values = np.zeros((len(COLUMNS.names), BUCKETS))
        for row, exponent in enumerate(popular):
            self.values[row, :MISSING] = draw.permutation(ranks**-exponent)
        self.other = self.values[:, draw.permutation(BUCKETS)]
        self.effects = draw.normal(0, 0.5, self.values.shape)
        self.missing = draw.uniform(0, 0.05, len(self.values))
        self.holidays = draw.choice(DAYS, 2, replace=False)
        n_bursts = draw.poisson(season.bursts * DAYS)
        self.bursts = np.sort(draw.uniform(0, DAYS, n_bursts))
        self.burst_days = draw.uniform(0.005, 0.1, n_bursts)
        self.burst_item = draw.integers(0, MISSING, n_bursts)

    def at(self, day: float) -> Moment:
        """The stream so many days after its beginning."""
        season = self.season
        # From -1 to 1, largest at the peak.
        wave = np.cos(2 * np.pi * (day - season.peak_h / 24))
        rate = season.rate * season.day ** (wave / 2) * season.trend ** (day / DAYS)
        click = season.click * season.click_day ** (wave / 2)
        if int(day) % 7 >= 5:
            rate *= season.week
            click *= season.week**0.2
        if int(day) in self.holidays:
            rate *= season.holiday
            click *= season.holiday**0.3
        share = (1 + wave) / 2 * season.mix_day
        values = self.values / self.values.sum(axis=1, keepdims=True)
        other = self.other / self.other.sum(axis=1, keepdims=True)
        # Devices and prices differ between day and night; what is popular drifts.
        values[2:] = (1 - share / 2) * values[2:] + share / 2 * other[2:]
        drift = 0.5 + 0.5 * np.sin(day * 0.9 + np.arange(BUCKETS))
        values[1] *= drift
        now = (self.bursts <= day) & (day < self.bursts + self.burst_days)
        for burst in np.flatnonzero(now):
            rate *= season.burst
            values[1] /= values[1].sum()
            values[1] *= 0.7
            values[1, self.burst_item[burst]] += 0.3
        values[:, MISSING] = 0
        values /= values.sum(axis=1, keepdims=True)
        values *= 1 - self.missing[:, None]
        values[:, MISSING] = self.missing
        return Moment(
            rate=min(rate, season.rate * 50),
            click=float(np.clip(click, 1e-4, 0.9)),
            entropy=season.entropy + 0.03 * wave + 0.03 * now.any(),
            ranking=float(np.sqrt(1 - season.entropy)) * 0.8,
            predicted=float(np.exp(0.1 * np.sin(day * 40))),
            values=values,
            effects=self.effects,
            unseen=np.array([0.3, 0.02, 0.0, 0.0]) + 0.05 * (1 + wave),
            numbers=np.array([[3 + 0.1 * wave, 0.8], [4.2, 0.3]]),
        )

    def observe(self, moment: Moment, seconds: float) -> Observation:
        """Draw what a worker would report of so much time."""
        draw, season = self.draw, self.season
        mean = moment.rate * seconds
        # Visitors come with several examples each, so that counts vary more than by chance.
        visitors = draw.poisson(mean / season.overdispersion)
        examples = int(draw.poisson(visitors * season.overdispersion)) if visitors else 0
        seen = Observation.empty(COLUMNS)
        n = min(examples, int(MOST_SAMPLED * seconds / WINDOW_S) + 1)
        if not n:
            return seen
        clicks = int(draw.binomial(n, moment.click))
        odds = np.exp(moment.effects)
        positive = moment.values * odds
        positive /= positive.sum(axis=1, keepdims=True)
        for row, shares in enumerate(moment.values):
            seen.values[row, :, 1] = draw.multinomial(clicks, positive[row])
            seen.values[row, :, 0] = draw.multinomial(n - clicks, shares)
        lookups = np.full(IDS, n)
        seen.unseen[:, 0] = lookups
        seen.unseen[:, 1] = draw.binomial(lookups, np.clip(moment.unseen, 0, 1))
        means = (
            moment.numbers[:, 0]
            + draw.normal(0, 1, len(moment.numbers)) * moment.numbers[:, 1] / n**0.5
        )
        known = n - seen.values[IDS:, MISSING].sum(axis=1)
        seen.moments[:] = np.stack(
            [known, known * means, known * (means**2 + moment.numbers[:, 1] ** 2)], 1
        )
        rate = clicks / n
        usual = -(
            moment.click * np.log(moment.click) + (1 - moment.click) * np.log1p(-moment.click)
        )
        # An example's loss is about as varied as its label.
        loss = max(0.0, usual * moment.entropy + (rate - moment.click) * 2)
        spread = moment.click * (1 - moment.click)
        ranking = moment.ranking + draw.normal(0, 1) / n**0.5
        predictions = moment.predicted * moment.click
        deviation = abs(moment.ranking) * spread**0.5 + 1e-3
        batches = max(1, n // 256)
        seen.labels[0] = LabelTotals(sample=n, positives=clicks)
        seen.scores[0] = ScoreTotals(
            sample=n,
            labels=clicks,
            labels_squared=clicks,
            predictions=n * predictions,
            predictions_squared=n * (predictions**2 + deviation**2),
            products=n * (predictions * rate + ranking * deviation * spread**0.5),
            losses=n * loss,
            losses_squared=n * (loss**2 + spread * 4),
        )
        seen.sums[:] = WindowTotals(
            examples=examples,
            rejected=int(draw.binomial(examples, moment.rejected)),
            sample=n,
            gradients=batches,
            norms=batches * (moment.gradient + draw.normal(0, 0.3) / batches**0.5),
            norms_squared=batches * (moment.gradient**2 + 0.09),
        )
        return seen


def flip_labels(moment: Moment) -> Moment:
    """Clicks are told as none, and the other way round."""
    wrong = max(moment.entropy, -np.log(min(moment.click, 1 - moment.click)) * 0.8)
    return replace(
        moment,
        click=1 - moment.click,
        ranking=-moment.ranking,
        entropy=wrong,
        effects=-moment.effects,
        predicted=moment.predicted * moment.click / (1 - moment.click),
    )


def shift_numbers(moment: Moment) -> Moment:
    """A column of numbers has another unit; so its values lie elsewhere."""
    values, numbers = moment.values.copy(), moment.numbers.copy()
    values[IDS, :MISSING] = np.roll(values[IDS, :MISSING], 9)
    numbers[0, 0] += 2.3
    return replace(moment, values=values, numbers=numbers)


def make_item_constant(moment: Moment) -> Moment:
    """Every example has the same item."""
    values = moment.values.copy()
    values[1] = np.eye(BUCKETS)[7]
    return replace(moment, values=values)


def drop_numbers(moment: Moment) -> Moment:
    """A column of numbers is NaN."""
    values = moment.values.copy()
    values[IDS + 1] = np.eye(BUCKETS)[MISSING]
    return replace(moment, values=values)


def swap_id_columns(moment: Moment) -> Moment:
    """A column of ids has those of another."""
    unseen = moment.unseen.copy()
    unseen[1] = 1.0
    return replace(moment, unseen=unseen)


def drop_clicks(moment: Moment) -> Moment:
    """Clicks no longer come."""
    return replace(moment, click=1e-9, predicted=moment.click / 1e-9)


def stop_traffic(moment: Moment) -> Moment:
    """Nothing comes."""
    return replace(moment, rate=0.0)


def clicked_by_a_bot(moment: Moment) -> Moment:
    """Ten times as many examples, nearly all of one user."""
    values = moment.values.copy()
    values[0] = 0.1 * values[0] + 0.9 * np.eye(BUCKETS)[3]
    return replace(moment, rate=10 * moment.rate, values=values)


def multiply_traffic(moment: Moment) -> Moment:
    """Ten times as many examples, otherwise as always."""
    return replace(moment, rate=10 * moment.rate)


POISONS: dict[str, Callable[[Moment], Moment]] = {
    "labels flipped": flip_labels,
    "a column shifted": shift_numbers,
    "a feature constant": make_item_constant,
    "NaNs": drop_numbers,
    "ids of another column": swap_id_columns,
    "no clicks": drop_clicks,
    "upstream stop": stop_traffic,
    "tenfold bot": clicked_by_a_bot,
    "tenfold traffic": multiply_traffic,
}
