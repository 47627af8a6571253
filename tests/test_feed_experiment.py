"""The feed experiment follows its protocol, and its agents learn."""

from __future__ import annotations

from collections import Counter

import numpy as np
import pytest

from experiments import feed
from experiments.feed_agents import ItemToItem, Popularity, Random, Tuning
from experiments.feed_worlds import ATTENTION, WORLDS, Events, Site, World, play
from experiments.finding import Effort, UnknownPartError, as_json
from experiments.interaction_logs import K

WORLD = World("tiny", requests=400)


@pytest.fixture(scope="module")
def site():
    """Each of 300 users likes 12 items of one of ten genres. The items from 200 on are new in the second half."""
    rng = np.random.default_rng(1)
    users = np.repeat(np.arange(300), 12)
    items = np.concatenate([10 * rng.permutation(22)[:12] + user % 10 for user in range(300)])
    times_s = 1.7e9 + 1e3 * rng.uniform(np.where(items < 200, 0, 0.6), 1)
    events = Events(users, items, times_s).at(np.argsort(times_s))
    genres = {item: [f"genre {item % 10}"] for item in range(220)}
    return Site(events, 220, genres, {user: "FM"[user % 2] for user in range(300)})


class Recorder(Popularity):
    def __init__(self, site, tuning):
        super().__init__(site, 1, tuning)
        self.rounds, self.events, self.added = [], [], []

    def add_items(self, items, time_s):
        super().add_items(items, time_s)
        self.added += items.tolist()

    def add_events(self, events):
        super().add_events(events)
        self.events.append(events)

    def add_feedback(self, users, slates, clicked, times_s):
        super().add_feedback(users, slates, clicked, times_s)
        self.rounds.append((users, slates, clicked))


class Constant(Recorder):
    slate = range(K)

    def recommend(self, users):
        return np.tile(self.slate, (len(users), 1))


def test_a_visitor_clicks_only_liked_items_and_each_only_once(site):
    outcome = play(site, WORLD, agent := Constant(site, Tuning()), 1)
    assert all(len(set(users)) == len(users) for users, _, _ in agent.rounds)
    users, slates, clicked = map(np.concatenate, zip(*agent.rounds, strict=True))
    assert max(Counter(users).values()) <= 10
    clicks = [*zip(users[clicked.nonzero()[0]], slates[clicked], strict=True)]
    later = site.events.at(slice(len(site.events.users) // 2, None))
    assert len(set(clicks)) == len(clicks) > 0
    assert set(clicks) <= set(zip(later.users, later.items, strict=True))
    assert 0 < outcome.clicks < ATTENTION.sum()
    assert outcome.found == 0


@pytest.mark.parametrize("slate", [[0] * K, range(200, 200 + K)])
def test_a_slate_with_repeated_or_future_items_is_rejected(site, slate):
    agent = Constant(site, Tuning())
    agent.slate = slate
    with pytest.raises(ValueError, match="distinct items of the catalog"):
        play(site, WORLD, agent, 1)


def test_background_events_come_only_from_users_who_are_not_evaluated(site):
    play(site, WORLD._replace(history=0, outside=1), agent := Recorder(site, Tuning()), 1)
    strangers = {user for events in agent.events for user in events.users}
    assert strangers
    assert strangers.isdisjoint(user for users, _, _ in agent.rounds for user in users)


def test_held_out_items_arrive_without_past_events(site):
    play(site, WORLD._replace(withheld=0.2), agent := Recorder(site, Tuning()), 1)
    assert min(agent.added) < 200
    assert set(agent.added).isdisjoint(agent.events[0].items)


def test_item_to_item_beats_random_and_exploration_finds_new_items(site):
    random, rules, with_trials = (
        play(site, WORLD, kind(site, 1, Tuning(trials=trials)), 1)
        for kind, trials in ((Random, 0), (ItemToItem, 0), (ItemToItem, 4))
    )
    assert rules.clicks > 3 * random.clicks
    assert with_trials.found > rules.found
    assert with_trials.wait < rules.wait


@pytest.mark.system
def test_every_scenario_writes_its_table(site, monkeypatch):
    def each(run, worlds, agents, seeds):
        return np.array([[[run(w, a, seed) for seed in seeds] for a in agents] for w in worlds])

    monkeypatch.setattr(feed, "each", each)
    monkeypatch.setattr(feed, "load_site", lambda _: site)
    effort = Effort(range(1, 3), "quick", ("random", "recommender", "trilith", "context"))
    pure, outside, attributes = as_json(feed.find(effort), "", effort.seeds)["tables"]
    [[_, random, _, ours, _]] = pure["rows"]
    assert ours["value"] > random["value"]
    assert outside["headings"][-1] == "feed versus recommender"
    assert attributes["rows"][-1][0] == "movies-warm: feed with genres and gender"


def test_every_scenario_has_tuned_baselines():
    assert feed.TUNED.keys() == WORLDS.keys()


@pytest.mark.parametrize("only", [("nothing",), ("attributes", "shop-warm")])
def test_scenario_filter_that_matches_no_runs_is_rejected(only):
    with pytest.raises(UnknownPartError):
        feed.find(Effort(range(1, 3), only=only))
