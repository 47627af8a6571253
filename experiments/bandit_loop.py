"""Run an agent in a closed loop, in which it trains only on the clicks that its own choices earn."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from experiments.bandit_agents import Outcome, RandomRanking, Request

if TYPE_CHECKING:
    from collections.abc import Iterator

    from experiments.bandit_agents import Agent, AgentFactory
    from experiments.bandit_worlds import World
    from trilith.base.arrays import F64, I64

PERIODS = 10
# A rotating catalog moves on by one item in each of this many parts of a run.
_ROTATIONS = 50
# The biased policy gives about 60% of the first positions to one item, and 85% to three.
_LOG_SKEW = 2.0


@dataclass(frozen=True, slots=True)
class Rules:
    """The conditions of a run.

    visits: A multiple of PERIODS.
    batch: The number of visits after which the agent gets feedback.
    click_rate: The probability of a click on a liked item at rank 1. Rank r gets 1/r of it.
    logged_visits: The length of a biased policy's log, on which the agent trains first.
    tastes_change: Whether each item gets the fans of another item halfway through.
    """

    visits: int = 10_000
    batch: int = 50
    click_rate: float = 1.0
    logged_visits: int = 0
    tastes_change: bool = False


class Simulation:
    """A world's traffic for one seed. All agents get the same requests and the same luck."""

    def __init__(self, world: World, rules: Rules, seed: int) -> None:
        # The second word keeps these draws apart from those of an agent with the same seed.
        self._rng, self._rules, self._seed = np.random.default_rng([seed, 1]), rules, seed
        order = self._rng.permutation(len(world.items))
        self._likes = world.likes[:, order]
        # The world as agents may know it: with renumbered items, and without the likes.
        self.world = replace(
            world, items=[world.items[index] for index in order], likes=np.zeros_like(world.likes)
        )
        self._attention = rules.click_rate / (1 + np.arange(world.places))
        self._visitors = self._arrivals()

    def run(self, agent: Agent) -> Iterator[Outcome]:
        """Serve all visits, and yield each outcome before the agent trains on it."""
        rules, pending = self._rules, []
        biased = RandomRanking(self.world, self._seed, _LOG_SKEW)
        if log := [self._serve(biased, 0) for _ in range(rules.logged_visits)]:
            agent.train(log)
        for visit in range(rules.visits):
            if rules.tastes_change and visit == rules.visits // 2:
                self._likes = np.roll(self._likes, 1, axis=1)
            pending.append(self._serve(agent, visit))
            yield pending[-1]
            if len(pending) == rules.batch:
                agent.train(pending)
                pending = []

    def click_probabilities(self, request: Request, candidates: I64) -> F64:
        """Return the true click probability at each position of a slate."""
        found: F64 = self._likes[request.visitor, request.items[candidates]] * self._attention
        return found

    def oracle_clicks(self, request: Request) -> float:
        """Return the expected clicks of the best slate."""
        return float(self._attention[: self._likes[request.visitor, request.items].sum()].sum())

    def _arrivals(self) -> Iterator[int]:
        while True:
            yield from self._rng.permutation(len(self.world.visitors)).tolist()

    def _serve(self, agent: Agent, visit: int) -> Outcome:
        world = self.world
        oldest = visit * _ROTATIONS // self._rules.visits if world.live else 0
        drawn = self._rng.permutation(world.live or len(world.items))[: world.candidates]
        items = (oldest + drawn) % len(world.items)
        request = Request(f"{self._seed}-{visit}", next(self._visitors), items)
        choice = agent.choose(request)
        probabilities = self.click_probabilities(request, choice.candidates)
        return Outcome(request, choice, self._rng.random(world.places) < probabilities)


def play(world: World, rules: Rules, make_agent: AgentFactory, seed: int) -> F64:
    """Return the agent's and an oracle's expected clicks in each part of a run, float64[PERIODS, 2]."""
    site = Simulation(world, rules, seed)
    clicks = [
        (site.click_probabilities(request, choice.candidates).sum(), site.oracle_clicks(request))
        for request, choice, _ in site.run(make_agent(site.world, seed))
    ]
    sums: F64 = np.reshape(clicks, (PERIODS, -1, 2)).sum(axis=1)
    return sums


def percent_of_oracle(clicks: F64) -> F64:
    """Return the scores of results of play(), float64[..., periods, 2], over all their periods."""
    found: F64 = 100 * clicks[..., 0].sum(axis=-1) / clicks[..., 1].sum(axis=-1)
    return found
