"""Measure how often the 95% intervals of `trilith evaluate` contain the true value."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

from experiments.bandit_agents import Trilith
from experiments.bandit_loop import Rules, Simulation
from experiments.bandit_worlds import load_world
from experiments.finding import Table, each
from experiments.streams import data_file
from trilith.tools.evaluation.estimates import Estimates, LoggedChoices, estimate_reward

if TYPE_CHECKING:
    from collections.abc import Sequence

    from experiments.bandit_agents import Request
    from trilith.base.arrays import F64, I64


def evaluate_own_log(world: str, visits: int, seed: int, **keys: Any) -> tuple[float, Estimates]:
    """Run Trilith's default policy, and return the true and estimated clicks per request of greedy ranking.

    The target policy ranks each logged request by the model that served it. The log starts after the
    first feedback, because an untrained model cannot predict().
    """
    batch = Rules().batch
    site = Simulation(load_world(world), Rules(batch + visits), seed)
    agent, places = Trilith(site.world, seed, **keys), site.world.places
    columns, true_clicks, pending = [], 0.0, []
    for visit, outcome in enumerate(site.run(agent)):
        if visit >= batch:
            pending.append((outcome, agent.slate))
        if len(pending) < batch:
            continue
        predictions = _predictions(agent, [served.request for served, _ in pending])
        for (served, slate), scores in zip(pending, predictions, strict=True):
            best = np.argsort(-scores, kind="stable")[:places]
            true_clicks += site.click_probabilities(served.request, best).sum()
            shown = scores[slate.candidates]
            columns.append(
                (served.clicks, slate.propensities, slate.greedy, shown, slate.greedy_scores)
            )
        pending = []
    log = LoggedChoices(np.repeat(np.arange(len(columns)), places), *np.hstack(columns))
    return true_clicks / len(columns), estimate_reward(log)


def _predictions(agent: Trilith, requests: Sequence[Request]) -> F64:
    """Return the click probabilities that a server would predict, float64[requests, candidates]."""
    records = [
        agent.record(request, item, 0) for request in requests for item in request.items.tolist()
    ]
    found = agent.model.predict(pa.Table.from_pylist(records))
    return found.reshape(len(requests), -1).astype(np.float64)


def _trial(world: str, visits: int, seed: int) -> list[float]:
    truth, found = evaluate_own_log(world, visits, seed)
    estimates = found.ips, found.snips, found.doubly_robust
    return [
        truth,
        *(
            interval is not None and interval.low <= truth <= interval.high
            for interval in estimates
        ),
    ]


def own_log_coverage(worlds: Sequence[str], visits: int = 1_000, trials: int = 100) -> Table:
    """Return each estimator's coverage over independent runs of evaluate_own_log()."""
    means = each(_trial, worlds, [visits], range(1, trials + 1))[:, 0].mean(axis=1)
    rows = [
        (
            name,
            load_world(name).places,
            f"{truth:.2f}",
            *(f"{100 * share:.0f} %" for share in shares),
        )
        for name, (truth, *shares) in zip(worlds, means, strict=True)
    ]
    title = f"the default policy's log of {visits:,} requests"
    return Table((title, "places", "true clicks per request", *_headings(trials)), rows)


def _headings(trials: int) -> tuple[str, ...]:
    return f"interval coverage in {trials} trials: IPS", "SNIPS", "doubly robust"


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
            estimate_reward(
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
        estimates = [getattr(result, kind) for result in found]
        held[kind] = float(
            np.mean([interval.low <= own <= interval.high for interval in estimates])
        )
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


def open_bandit_coverage() -> Table:
    """Return each estimator's coverage on the three logs of the Open Bandit Dataset."""
    rows = [
        (
            result.name,
            f"{1_000 * result.own:.1f}",
            *(f"{100 * share:.0f} %" for share in result.held.values()),
        )
        for result in map(open_bandit, ("all", "men", "women"))
    ]
    return Table(("Open Bandit Dataset", "clicks per 1,000", *_headings(TRIALS)), rows)
