"""Link health problems to their likely causes, so that a cause is reported before its effects."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.cluster.coordinator.reports import LEVELS

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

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
_MEANT: frozenset[tuple[Kind, Kind]] = frozenset({("weights", "guard"), ("weights", "paused")})


def sort_problems(problems: Sequence[Problem]) -> list[Problem]:
    """Sort problems by severity, listing each cause directly before its effects.

    An effect names its cause in place of advice. A cause is as severe as its worst effect.
    """
    first: dict[Kind, Problem] = {}
    for problem in problems:
        first.setdefault(problem.kind, problem)

    def cause_of(problem: Problem) -> Problem | None:
        kinds = CAUSES.get(problem.kind, ())
        return next((first[kind] for kind in kinds if kind in first), None)

    # The direct effects of each problem, by its id(), because two problems can be equal. A *family* is a problem
    # followed by all its direct and indirect effects.
    effects: dict[int, list[Problem]] = {}
    roots: list[Problem] = []
    for problem in problems:
        cause = cause_of(problem)
        if cause is None:
            roots.append(problem)
        elif (problem.kind, cause.kind) not in _MEANT:
            effects.setdefault(id(cause), []).append(problem)

    def iter_with_consequences(problem: Problem, cause: str) -> Iterator[Problem]:
        """Yield a health problem, followed by the problems that it causes. No problem is yielded twice."""
        families = [
            list(iter_with_consequences(effect, problem.text))
            for effect in effects.get(id(problem), ())
        ]
        levels = [problem.level, *(entry.level for family in families for entry in family)]
        advice = "" if cause else problem.advice
        yield replace(problem, level=min(levels, key=LEVELS.index), advice=advice, cause=cause)
        for family in sorted(families, key=_severity_rank):
            yield from family

    families = [list(iter_with_consequences(root, "")) for root in roots]
    return [problem for family in sorted(families, key=_severity_rank) for problem in family]


def _severity_rank(problems: Sequence[Problem]) -> int:
    return LEVELS.index(problems[0].level)
