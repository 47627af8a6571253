"""Link health problems to their likely causes, so that a cause is reported before its effects."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.cluster.coordinator.reports import LEVELS

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.cluster.coordinator.reports import Kind, Problem

# The possible causes of each kind of problem, most likely first. The graph has no cycles.
CAUSES: Mapping[Kind, Sequence[Kind]] = {
    "leader": ("shard", "store"),
    "source": ("events",),
    "joining": ("events",),
    "learning": ("leader", "shard", "source", "joining", "events", "worker", "store"),
    "serving": ("replica", "leader", "shard"),
    "following": ("leader", "shard", "store"),
    "weights": ("guard", "paused", "leader", "shard", "store", "following"),
    "requests": ("replica", "serving"),
    "predictions": ("learning", "weights"),
}
# (effect, cause) pairs in which the effect is intended, and so is not reported.
_INTENDED_EFFECTS: frozenset[tuple[Kind, Kind]] = frozenset(
    {("weights", "guard"), ("weights", "paused")}
)


def sort_problems(problems: Sequence[Problem]) -> list[Problem]:
    """Sort problems by severity, listing each cause directly before its effects.

    An effect names its cause in place of advice. A cause is as severe as its worst effect.
    """
    first_of_kind: dict[Kind, Problem] = {}
    for problem in problems:
        first_of_kind.setdefault(problem.kind, problem)

    def cause_of(problem: Problem) -> Problem | None:
        kinds = CAUSES.get(problem.kind, ())
        return next((first_of_kind[kind] for kind in kinds if kind in first_of_kind), None)

    # The direct effects of each problem, by its id(), because two problems can be equal. A root has no cause.
    effects: dict[int, list[Problem]] = {}
    roots: list[Problem] = []
    for problem in problems:
        cause = cause_of(problem)
        if cause is None:
            roots.append(problem)
        elif (problem.kind, cause.kind) not in _INTENDED_EFFECTS:
            effects.setdefault(id(cause), []).append(problem)

    def with_effects(problem: Problem, cause_text: str) -> list[Problem]:
        """Return a problem followed by all its direct and indirect effects. `cause_text` is empty for a root."""
        descendants = _join_by_severity(
            [with_effects(effect, problem.text) for effect in effects.get(id(problem), ())]
        )
        levels = [problem.level, *(effect.level for effect in descendants)]
        worst_level = min(levels, key=LEVELS.index)  # LEVELS lists the worst first
        advice = "" if cause_text else problem.advice
        return [replace(problem, level=worst_level, advice=advice, cause=cause_text), *descendants]

    return _join_by_severity([with_effects(root, cause_text="") for root in roots])


def _join_by_severity(families: Sequence[Sequence[Problem]]) -> list[Problem]:
    """Concatenate families, the most severe first. A family is a problem followed by its effects."""
    ordered = sorted(families, key=lambda family: LEVELS.index(family[0].level))
    return [problem for family in ordered for problem in family]
