"""The closed-loop experiment follows its protocol, and its peers learn."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from experiments import bandit, streams
from experiments.bandit_agents import AGENTS, Choice, RandomRanking, Request
from experiments.bandit_loop import Rules, Simulation, percent_of_oracle, play
from experiments.bandit_worlds import SYNTHETIC, World, load_world
from experiments.finding import Effort, UnknownPartError

# One visitor, who likes the items that are marked as good.
SLATES = World(
    [{"user": "a"}], [{"good": n < 20} for n in range(80)], np.arange(80)[None] < 20, 3, live=20
)


class GoodFirst:
    def __init__(self, world, _seed):
        self.good, self.batches = np.array([item["good"] for item in world.items]), []

    def choose(self, request):
        return Choice(np.argsort(~self.good[request.items])[:3])

    def train(self, outcomes):
        self.batches.append(len(outcomes))


def test_optimal_ranking_scores_100_until_preferences_change():
    clicks = play(SLATES, Rules(200, tastes_change=True), GoodFirst, 1)
    assert percent_of_oracle(clicks[:5]) == pytest.approx(100)
    assert percent_of_oracle(clicks[5:]) < 60


def test_feedback_is_batched_after_logged_visits_and_the_catalog_rotates():
    site = Simulation(SLATES, Rules(100, logged_visits=30), 1)
    agent = GoodFirst(site.world, 1)
    first, *_, last = site.run(agent)
    assert agent.batches == [30, 50, 50]
    assert sorted(first.request.items) == [*range(20)]
    assert sorted(last.request.items) == [*range(49, 69)]


def test_clicks_fall_with_the_position():
    site = Simulation(replace(SLATES, live=None), Rules(2_000, click_rate=0.6), 1)
    clicks = [outcome.clicks for outcome in site.run(GoodFirst(site.world, 1))]
    assert np.mean(clicks, axis=0) == pytest.approx([0.6, 0.3, 0.2], abs=0.03)


def test_biased_logging_policy_reports_true_propensities():
    policy = RandomRanking(SLATES, 1, skew=2)
    choices = [policy.choose(Request("r", 0, np.arange(4))) for _ in range(3_000)]
    same = [choice for choice in choices if choice.candidates.tolist() == [0, 1, 2]]
    assert len(same) / len(choices) == pytest.approx(same[0].propensities.prod(), abs=0.025)


@pytest.mark.parametrize("name", ["vw", "linucb", "thompson"])
def test_baseline_library_learns_from_numeric_and_categorical_context(name):
    if name == "vw":
        pytest.importorskip("vowpalwabbit")
    clicks = play(load_world(SYNTHETIC), Rules(1_000), AGENTS[name][1], 1)
    assert percent_of_oracle(clicks[5:]) > 75  # one feature alone gives 50


def test_simulated_world_is_loaded_from_its_file(tmp_path, monkeypatch):
    monkeypatch.setattr(streams, "DATA", tmp_path)
    (tmp_path / "worlds").mkdir()
    table = pa.table({"age": [1.0, 2.0], "liked": [[0, 2], []]})
    pq.write_table(table, tmp_path / "worlds/tiny-slate.parquet")
    world = load_world("tiny-slate")
    assert (world.visitors, world.places) == ([{"age": 1}, {"age": 2}], 3)
    assert world.likes.tolist() == [[1, 0, 1], [0, 0, 0]]


def test_unknown_scenario_name_is_rejected():
    with pytest.raises(UnknownPartError, match="unknown hot; use cold, rare"):
        bandit.find(Effort(range(2), only=("hot",)))
