"""Compare the clicks that Trilith and other contextual bandits earn when they train on their own choices.

`--only` takes scenarios, worlds, agents, `coverage` and `open-bandit`. From Python, score() makes one run:

    score("change", "letter", "trilith", seed=1)
"""

from __future__ import annotations

from dataclasses import replace
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from experiments.bandit_agents import AGENTS
from experiments.bandit_loop import PERIODS, Rules, percent_of_oracle, play
from experiments.bandit_worlds import CATALOG, SYNTHETIC, load_world
from experiments.command import main
from experiments.finding import Effort, Finding, Table, UnknownPartError, each, gain, mean
from experiments.off_policy import open_bandit_coverage, own_log_coverage

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from experiments.bandit_agents import AgentFactory
    from trilith.base.arrays import F64


class Scenario(NamedTuple):
    """The conditions of one table, and the worlds that it uses by default."""

    title: str
    worlds: tuple[str, ...]
    rules: Rules


_SLATES = ("jester-slate", "ml100k-slate")
_WORLDS = ("mushroom", "shuttle", "letter", *_SLATES)
_ONE_OF_EACH = ("letter", "ml100k-slate")
SCENARIOS = {
    "cold": Scenario("cold start", _WORLDS, Rules()),
    "rare": Scenario("rare clicks", _SLATES, Rules(40_000, batch=200, click_rate=0.1)),
    "warm": Scenario(
        "warm start from a biased log", _ONE_OF_EACH, Rules(3_000, logged_visits=5_000)
    ),
    "change": Scenario("tastes change midway", _ONE_OF_EACH, Rules(tastes_change=True)),
    "catalog": Scenario("1,000 items with attributes", (CATALOG,), Rules(5_000)),
}
_PARTS = (*SCENARIOS, "coverage", "open-bandit")


def score(scenario: str, world: str, agent: str | AgentFactory = "trilith", seed: int = 1) -> float:
    """Run one agent once, and return its expected clicks as a percentage of an oracle's."""
    return float(percent_of_oracle(_run(agent, world, seed, SCENARIOS[scenario].rules)))


def _run(agent: str | AgentFactory, world: str, seed: int, rules: Rules) -> F64:
    return play(
        load_world(world), rules, AGENTS[agent][1] if isinstance(agent, str) else agent, seed
    )


def find(effort: Effort) -> Finding:
    all_worlds = (*_WORLDS, CATALOG, SYNTHETIC)
    known = (*_PARTS, *all_worlds, *AGENTS)
    if unknown := [name for name in effort.only if name not in known]:
        raise UnknownPartError(f"--only: unknown {unknown[0]}; use {', '.join(known)}")

    def selected(names: Collection[str], default: Collection[str]) -> list[str]:
        return [name for name in names if name in effort.only] or list(default)

    # Rare clicks take as long as all other parts together.
    usual_parts = [name for name in _PARTS if name != "rare" or effort.size != "usual"]
    parts, agents = selected(_PARTS, usual_parts), selected(AGENTS, AGENTS)
    if "vw" in agents and "vw" not in effort.only and find_spec("vowpalwabbit") is None:
        print("Vowpal Wabbit is left out; pip install '.[experiments]'")
        agents.remove("vw")
    tables, curves = [], {}
    for title, usual, full_rules in (SCENARIOS[name] for name in parts if name in SCENARIOS):
        print(title, flush=True)
        worlds, rules = _available(selected(all_worlds, usual)), full_rules
        if effort.size == "quick":
            rules = replace(rules, visits=50, batch=25, logged_visits=rules.logged_visits // 100)
        clicks = each(_run, agents, worlds, effort.seeds, [rules])[:, :, :, 0]
        tables.append(
            _table(title, worlds, dict(zip(agents, percent_of_oracle(clicks), strict=True)))
        )
        curves[title] = rules.visits, percent_of_oracle(clicks[..., None, :]).mean(axis=1)
    if "coverage" in parts:
        worlds = _available(selected(all_worlds, _ONE_OF_EACH))
        tables.append(own_log_coverage(worlds, *effort.of((50, 2), (300, 100), (5_000, 200))))
    if "open-bandit" in parts:
        try:
            tables.append(open_bandit_coverage())
        except FileNotFoundError as error:
            print(f"the Open Bandit Dataset is left out: {error}")
    return Finding(tables, _plot(agents, curves))


def _available(worlds: Sequence[str]) -> Sequence[str]:
    """Load the worlds, so that forked processes inherit them. Without data, use the synthetic world."""
    try:
        for name in worlds:
            load_world(name)
    except FileNotFoundError as error:
        print(f"using a synthetic world: {error}")
        return [SYNTHETIC]
    return worlds


def _table(title: str, worlds: Sequence[str], scores: Mapping[str, F64]) -> Table:
    """Tabulate each agent's scores, float64[worlds, seeds]."""
    if len(worlds) > 1:
        worlds = [*worlds, "mean"]
        scores = {name: np.vstack([own, own.mean(axis=0)]) for name, own in scores.items()}
    rows = [(AGENTS[name][0], *(mean(values, 1) for values in own)) for name, own in scores.items()]
    if {"trilith", "vw"} <= scores.keys():
        pairs = zip(scores["trilith"], scores["vw"], strict=True)
        rows.append(("Trilith minus SquareCB", *(gain(ours, theirs, 1) for ours, theirs in pairs)))
    return Table((f"{title}: % of an oracle's clicks", *worlds), rows)


def _plot(agents: Sequence[str], curves: Mapping[str, tuple[int, F64]]) -> Any:
    """Draw a panel per scenario, from its number of visits and its scores, float64[agents, seeds, PERIODS]."""
    from matplotlib.figure import Figure

    rows = len(curves) // 2 + 1
    figure = Figure(figsize=(8.4, 2.8 * rows), layout="constrained")
    for number, (title, (visits, scores)) in enumerate(curves.items(), 1):
        axes = figure.add_subplot(rows, 2, number, title=title, xlabel="visits")
        xs = (np.arange(PERIODS) + 0.5) * visits / PERIODS
        for name, own in zip(agents, scores, strict=True):
            ys, margins = np.array(
                [(estimate.value, estimate.margin) for estimate in map(mean, own.T)]
            ).T
            axes.plot(xs, ys, label=AGENTS[name][0], linewidth=2.5 if name == "trilith" else 1.2)
            axes.fill_between(xs, ys - margins, ys + margins, alpha=0.08)
        axes.set(ylabel="% of an oracle's clicks", xlim=(0, visits), ylim=(0, 100))
        axes.locator_params(axis="x", nbins=5)
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.25)
    if curves:
        legend = figure.add_subplot(rows, 2, len(curves) + 1)
        legend.axis("off")
        legend.legend(
            *axes.get_legend_handles_labels(),
            title="Means over worlds, with 95% intervals",
            loc="center",
            frameon=False,
        )
    return figure


if __name__ == "__main__":
    main("bandit")
