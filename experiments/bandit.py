"""Measure the regret of exploration policies on simulated sites, and test off-policy estimates on real logs.

Visitors' preferences are known (tools.demo.site). Regret is the expected clicks of the best choice minus those of the
server's choice. New items arrive constantly, and a greedy policy never discovers some of them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

from experiments.command import main
from experiments.finding import Effort, Finding, Table, each, gain, mean
from experiments.online_model import OnlineModel
from experiments.plots import curve, panels
from experiments.streams import data_file
from trilith.serving.exploration.policies import EpsilonGreedy, Explore, Policy, Thompson, Ucb
from trilith.serving.predict.query import Query
from trilith.tools.demo.site import ClickModel
from trilith.tools.evaluation.estimates import Estimates, LoggedChoices, estimate

if TYPE_CHECKING:
    from trilith.base.arrays import F64, I64

POLICIES: dict[str, Policy] = {
    "greedy": EpsilonGreedy(0.0),
    "epsilon-greedy, 0.05": EpsilonGreedy(0.05),
    "ucb, 1": Ucb(1.0),
    "thompson, scale 0.25": Thompson(0.25),
    "thompson, scale 1": Thompson(1.0),
}
VISITS, PLACES, CANDIDATES, SHELF = 6_000, 1, 15, 30
# Visits between two times that the server gets what was learned.
STEP = 25
START_US = 1_700_000_000_000_000
# Hours that an item is there, hours of its popularity from crest to crest, and seconds between visits.
LIFE_H, DRIFT_H, VISIT_S = 6, 24, 4


class Visits:
    """Who came, what could have been shown, and what would have been clicked on: int64 and float64[VISITS, CANDIDATES]."""

    def __init__(self, seed: int) -> None:
        taste, rng = ClickModel(seed, LIFE_H * 3_600, DRIFT_H * 3_600), np.random.default_rng(seed)
        self.times_us = START_US + np.arange(VISITS) * VISIT_S * 1_000_000
        self.users = (rng.pareto(1.0, VISITS) * 20).astype(np.int64) % 500
        places = rng.permuted(np.tile(np.arange(SHELF), (VISITS, 1)), axis=1)[:, :CANDIDATES]
        rows = [
            taste.item_at(one, at) for one, at in zip(places, self.times_us.tolist(), strict=True)
        ]
        self.items = np.stack(rows)
        self.categories = taste.category(self.items)
        self.liked = taste.probability(self.users[:, None], self.items, self.times_us[:, None])
        self.clicks = rng.uniform(size=self.liked.shape) < self.liked


def regret(name: str, seed: int, most: int) -> F64:
    """Of each of the first so many visits, float64[most]."""
    visits = Visits(seed)
    model = OnlineModel(
        features=[{"name": n, "kind": "categorical"} for n in ("user", "item", "category")],
        model={"kind": "logistic"},
        label={"column": "click"},
        serve={"uncertainty": True},
    )
    explore, found = Explore(POLICIES[name], PLACES), np.empty(most)
    chosen: list[I64] = []
    for visit in range(most):
        if visit % STEP == 0:
            if visit:
                model.learn(shown(visits, np.arange(visit - STEP, visit), np.stack(chosen[-STEP:])))
            model.publish()
        candidates = pa.RecordBatch.from_pydict(
            {"item": visits.items[visit], "category": visits.categories[visit]}
        )
        context = pa.RecordBatch.from_pydict({"user": visits.users[visit : visit + 1]})
        query = Query(candidates, context, int(visits.times_us[visit]))
        slate = model.predictor.explore(query, explore, f"{seed}/{visit}").slate
        assert slate is not None  # noqa: S101
        chosen.append(slate.candidates)
        liked = visits.liked[visit]
        found[visit] = np.sort(liked)[-PLACES:].sum() - liked[slate.candidates].sum()
    return found


def shown(visits: Visits, which: I64, chosen: I64) -> pa.RecordBatch:
    """The examples that came of some visits. chosen: int64[n, PLACES]."""
    rows = np.repeat(which, PLACES), chosen.reshape(-1)
    return pa.RecordBatch.from_pydict(
        {
            "event_ts_us": visits.times_us[rows[0]],
            "user": visits.users[rows[0]],
            "item": visits.items[rows],
            "category": visits.categories[rows],
            "click": visits.clicks[rows].astype(np.int8),
        }
    )


class Campaign(NamedTuple):
    """A log of the Open Bandit Dataset. held: by estimate, how often its interval held the log's own value."""

    name: str
    own: float
    held: dict[str, float]


TRIALS = 200


def open_bandit(name: str) -> Campaign:
    """The value of the policy that wrote a log, estimated as if another one had written it.

    Records are left out by chance, the more probably the more their choice was preferred. What is left is the log of a policy that
    prefers nothing above a bound; its propensities are known. The model for the doubly robust estimate is each item's click rate
    so far.
    """
    log = pyarrow.csv.read_csv(data_file(f"obd-bts/{name}/{name}.csv.gz"))
    log = log.take(pc.sort_indices(log["timestamp"]))
    clicks, items = log["click"].to_numpy().astype(float), log["item_id"].to_numpy()
    propensities = log["propensity_score"].to_numpy()
    predicted, expected = rates_so_far(items, clicks)
    kept = np.minimum(1, np.quantile(propensities, 0.25) / propensities)
    rng, found = np.random.default_rng(1), list[Estimates]()
    for _ in range(TRIALS):
        at = np.flatnonzero(rng.uniform(size=len(kept)) < kept)
        flattened = propensities[at] * kept[at] / kept.mean()
        found.append(
            estimate(
                LoggedChoices(
                    np.arange(len(at)),
                    clicks[at],
                    flattened,
                    propensities[at],
                    predicted[at],
                    expected[at],
                )
            )
        )
    own = float(clicks.mean())
    held = {}
    for kind in ("ips", "snips", "doubly_robust"):
        each = [getattr(one, kind) for one in found]
        held[kind] = float(np.mean([one.low <= own <= one.high for one in each]))
    return Campaign(name, own, held)


def rates_so_far(items: I64, clicks: F64) -> tuple[F64, F64]:
    """For each record, the click rate of its item in those before it, and the mean of these rates over the latest thousand.

    A rate counts as if an item had been shown 200 times before, with the rate of all.
    """
    order = np.argsort(items, kind="stable")
    starts = np.searchsorted(items[order], items[order])
    before = np.cumsum(clicks[order]) - clicks[order]
    shown_before, clicked_before = np.empty((2, len(items)))
    shown_before[order] = np.arange(len(items)) - starts
    clicked_before[order] = before - before[starts]
    overall = (np.cumsum(clicks) - clicks + 1) / (np.arange(len(clicks)) + 200)
    rates = (clicked_before + 200 * overall) / (shown_before + 200)
    sums = np.concatenate([[0.0], np.cumsum(rates)])
    at = np.arange(len(rates))
    first = np.maximum(at - 1_000, 0)
    latest = np.where(at > 0, (sums[at] - sums[first]) / np.maximum(at - first, 1), rates)
    return rates, latest


def find(effort: Effort) -> Finding:
    most = effort.of(100, VISITS, VISITS)
    found = each(regret, list(POLICIES), effort.seeds, [most])[:, :, 0].cumsum(axis=2)
    figure, [axes] = panels([""], "visits", "regret in clicks")
    rows, marks = [], range(most // 10, most + 1, most // 10)
    for name, sums in zip(POLICIES, found, strict=True):
        rows.append((name, mean(sums[:, -1], 0), gain(sums[:, -1], found[0, :, -1], 0)))
        curve(axes, marks, [mean(sums[:, visits - 1]) for visits in marks], name)
    tables = [Table(("policy", f"regret in clicks per {most:,} visits", "vs. greedy"), rows)]
    try:
        tables.append(_of_real_logs())
    except FileNotFoundError as error:
        print(f"the Open Bandit Dataset is left out: {error}")
    return Finding(tables, figure)


def _of_real_logs() -> Table:
    rows = [
        (
            one.name,
            f"{1_000 * one.own:.1f}",
            *(f"{100 * share:.0f} %" for share in one.held.values()),
        )
        for one in map(open_bandit, ("all", "men", "women"))
    ]
    kinds = f"interval coverage in {TRIALS} trials: IPS", "SNIPS", "doubly robust"
    return Table(("Open Bandit Dataset", "clicks per 1,000", *kinds), rows)


if __name__ == "__main__":
    main("bandit")
