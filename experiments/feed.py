"""Compare the clicks that Trilith's feed earns with those of tuned baselines, when each trains on its own slates.

`--only` takes scenarios, worlds and agents. From Python, tune("rules", "news-warm") searches a baseline's settings.
"""

from __future__ import annotations

from functools import cache, partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from experiments.feed_agents import (
    HALF_LIVES_S,
    ItemToItem,
    Popularity,
    Random,
    Trilith,
    Tuning,
    TwoStages,
)
from experiments.feed_worlds import NEW_ITEMS, WORLDS, load_site, play
from experiments.finding import (
    Effort,
    Estimate,
    Finding,
    Table,
    UnknownPartError,
    change,
    each,
    mean,
)
from experiments.plots import panels
from trilith.api.blas_threads import one_blas_thread

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from experiments.feed_worlds import Agent, Outcome, Site, World
    from trilith.base.arrays import F64

AGENTS = {
    "random": "random",
    "recommender": "recommender without a label",
    "popular": "popularity +",
    "rules": "item-to-item +",
    "two-stages": "two stages +",
    "trilith": "feed",
    "context": "feed with genres and gender",
}
BASELINES = {"popular": Popularity, "rules": ItemToItem, "two-stages": TwoStages}
# The settings of the BASELINES, in their order. They were tuned on seed 0, which no table uses.
TUNED = {
    "news-warm": (Tuning("2h", 3, 4), Tuning("30m", 3, 2), Tuning("2h", 2, 4, 10)),
    "news-cold": (Tuning("30m", 3, 1), Tuning("2h", 3, 1, 20), Tuning("2h", 1, 4, 5)),
    "movies-warm": (Tuning("never", 1, 0), Tuning("30d", 3, 0), Tuning("30d", 3, 0)),
    "movies-cold": (Tuning("1d", 3, 3), Tuning("2h", 3, 4), Tuning("30d", 3, 4, 5)),
    "tweets-warm": (Tuning("2h", 3, 2), Tuning("30m", 3, 2), Tuning("1d", 3, 2, 5)),
    "tweets-cold": (Tuning("never", 3, 2), Tuning("never", 1, 2), Tuning("1d", 1, 4, 20)),
    "ml100k-warm": (Tuning("30d", 1, 0), Tuning("never", 1, 0, 5), Tuning("30d", 3, 0, 5)),
    "beauty-warm": (Tuning("30d", 3, 0), Tuning("30d", 3, 0), Tuning("30d", 3, 0)),
    "shop-warm": (Tuning("2h", 3, 1), Tuning("2h", 3, 1, 0.2), Tuning("never", 3, 0)),
}


class Scenario(NamedTuple):
    """The worlds and agents of a table, and its changes to the worlds. Only --full runs more than `usual`."""

    title: str
    worlds: tuple[str, ...]
    usual: tuple[str, ...]
    agents: tuple[str, ...]
    changes: Mapping[str, Any]


_FOUR = ("news-warm", "movies-cold", "movies-warm", "beauty-warm")
SCENARIOS = {
    "pure": Scenario("clicks per request", tuple(WORLDS), _FOUR, tuple(AGENTS)[:6], {}),
    "outside": Scenario(
        "with one outside event per request",
        _FOUR,
        ("news-warm", "beauty-warm"),
        ("recommender", "two-stages", "trilith"),
        {"outside": 1},
    ),
    "attributes": Scenario(
        "a tenth of the movies are new",
        ("movies-warm", "movies-cold"),
        ("movies-warm",),
        ("trilith", "context"),
        {"withheld": 0.1},
    ),
}


def make_agent(name: str, site: Site, world: str, seed: int) -> Agent:
    """Return one of the AGENTS, with its settings for one of the WORLDS."""
    if name in BASELINES:
        return BASELINES[name](site, seed, TUNED[world][[*BASELINES].index(name)])
    if name == "random":
        return Random(site, seed, Tuning())
    genres = gender = name == "context"
    return Trilith(site, seed, label=name != "recommender", genres=genres, gender=gender)


def _run(worlds: Mapping[str, World], world: str, agent: str, seed: int) -> Outcome:
    site = load_site(worlds[world].log)
    with one_blas_thread():
        return play(site, worlds[world], make_agent(agent, site, world, seed), seed)


def tune(baseline: str, world: str) -> Tuning:
    """Return a baseline's best settings on seed 0, from a search that varies one setting at a time."""
    site, best = load_site(WORLDS[world].log), Tuning("1d", trials=2)
    grid: dict[str, Any] = {"half_life": HALF_LIVES_S, "trials": range(5), "fatigue": (1, 3)}
    grid["popularity"] = (1,) if baseline == "popular" else (0.2, 1, 5, 20)

    @cache
    def clicks(tuning: Tuning) -> float:
        return play(site, WORLDS[world], BASELINES[baseline](site, 0, tuning), 0).clicks

    for name, values in grid.items():
        best = max((best._replace(**{name: value}) for value in values), key=clicks)
    return best


def find(effort: Effort) -> Finding:
    known = (*SCENARIOS, *WORLDS, *AGENTS)
    if unknown := [name for name in effort.only if name not in known]:
        raise UnknownPartError(f"--only: unknown {unknown[0]}; use {', '.join(known)}")

    def selected(names: Sequence[str], among: Mapping[str, Any]) -> list[str]:
        is_named = not among.keys().isdisjoint(effort.only)
        return [name for name in names if name in effort.only or not is_named]

    tables, plots = [], []
    for part in selected([*SCENARIOS], SCENARIOS):
        title, all_worlds, usual, usual_agents, changes = SCENARIOS[part]
        names, agents = selected(all_worlds, WORLDS), selected(usual_agents, AGENTS)
        if effort.size != "full" and WORLDS.keys().isdisjoint(effort.only):
            names = [name for name in names if name in usual]
        if effort.size == "quick":
            names, changes = names[:1], {**changes, "requests": 300}
        if not (names and agents):
            continue
        if "two-stages" in agents:
            import_module("lightgbm")  # fail before the long runs
        worlds = {name: WORLDS[name]._replace(**changes) for name in names}
        for world in worlds.values():
            load_site(world.log)  # forked processes inherit it
        print(title, flush=True)
        found = each(partial(_run, worlds), names, agents, effort.seeds)
        clicks = dict(zip(agents, found[..., 0].swapaxes(0, 1), strict=True))
        table = _new_items_table if part == "attributes" else _clicks_table
        tables.append(table(title, names, agents, found))
        plots.append((title, names, clicks))
    if not tables:
        raise UnknownPartError("--only: no selected scenario has these worlds and agents")
    return Finding(tables, _plot(*plots[0]))


def _clicks_table(title: str, worlds: Sequence[str], agents: Sequence[str], found: F64) -> Table:
    """Tabulate the outcomes, float64[worlds, agents, seeds, 3], and the feed's lead over its closest rivals."""
    rivals = [rival for rival in ("recommender", "two-stages") if {rival, "trilith"} <= {*agents}]
    rows = []
    for world, by_agent in zip(worlds, found[..., 0], strict=True):
        clicks = dict(zip(agents, by_agent, strict=True))
        leads = [_format_lead(clicks, rival) for rival in rivals]
        rows.append((world, *(mean(values, 3) for values in by_agent), *leads))
    versus = [f"feed versus {rival.replace('-', ' ')}" for rival in rivals]
    return Table((title, *(AGENTS[agent] for agent in agents), *versus), rows)


def _format_lead(clicks: Mapping[str, F64], rival: str) -> Estimate | str:
    if rival == "recommender":
        # It can earn almost no clicks from a cold start, which makes a ratio meaningless.
        return f"{clicks['trilith'].mean() - clicks[rival].mean():+.3f}"
    return change(clicks["trilith"], clicks[rival].clip(1e-9), 0)


def _new_items_table(title: str, worlds: Sequence[str], agents: Sequence[str], found: F64) -> Table:
    rows = [
        (f"{world}: {AGENTS[agent]}", mean(clicks, 3), mean(share, 0, "%"), mean(wait, 0))
        for world, own in zip(worlds, found, strict=True)
        for agent, (clicks, share, wait) in zip(agents, own.swapaxes(1, 2), strict=True)
    ]
    share_heading = f"{NEW_ITEMS} best new items with a click"
    return Table((title, "clicks per request", share_heading, "requests to the first click"), rows)


def _plot(title: str, worlds: Sequence[str], clicks: Mapping[str, F64]) -> Any:
    """Draw each agent's clicks, float64[worlds, seeds], relative to the two stages or else to the last agent."""
    base = "two-stages" if "two-stages" in clicks else [*clicks][-1]
    label = f"% of the clicks of {AGENTS[base]}, with 95% intervals"
    figure, [axes] = panels([title], label, height=2 + 0.6 * len(worlds))
    scale = 100 / clicks[base].mean(axis=1, keepdims=True).clip(1e-9)
    height, places = 0.8 / len(clicks), np.arange(len(worlds))
    for at, (agent, own) in enumerate(clicks.items()):
        values, margins = np.array(
            [(estimate.value, estimate.margin) for estimate in map(mean, scale * own)]
        ).T
        ys, thin = places + height * (at + 0.5) - 0.4, {"linewidth": 0.7}
        axes.barh(ys, values, height, xerr=margins, error_kw=thin, label=AGENTS[agent])
    axes.axvline(100, color="gray", linewidth=0.8)
    axes.set_yticks(places, worlds)
    axes.set(xlim=(0, None), ylim=(len(worlds) - 0.5, -0.5))
    figure.legend(loc="outside lower center", ncols=3, frameon=False, fontsize=8)
    return figure
