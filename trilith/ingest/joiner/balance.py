"""The joiner's balances, which show that each record has one outcome (docs/design/joiner.md#balance)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ingest.joiner.records import JoinCounts

WAITING = "waiting"
# The difference between the accepted records and their outcomes. It is listed only if a bug has made it nonzero.
UNACCOUNTED = "unaccounted"
BEFORE_UPGRADE = "before the upgrade"


@dataclass(frozen=True, slots=True)
class Balance:
    """The number of records of one kind that the joiner or training has read, and their outcomes, which add up to it."""

    kind: str
    accepted: int
    outcomes: Mapping[str, int]

    def __str__(self) -> str:
        largest_first = sorted(self.outcomes.items(), key=lambda outcome: -outcome[1])
        terms = [f"{count:,} {name}" for name, count in largest_first if count or name == WAITING]
        return f"{self.accepted:,} {self.kind} = {' + '.join(terms)}"


def join_balances(counts: JoinCounts | None) -> tuple[Balance, ...]:
    """Return the balances of a joiner, or of the summed counts of several. Candidates are listed if there are any."""
    if counts is None:
        return ()
    impressions = {
        "joined": counts.examples,
        "duplicate": counts.duplicates,
        "request ID repeated": counts.retries,
        "not shown": counts.discarded,
        "too late": counts.too_late,
        "unusable": counts.unusable_impressions,
        "lost": counts.lost_impressions,
        WAITING: counts.impressions_waiting,
    }
    actions = {
        "matched": counts.actions_matched,
        "late": counts.actions_late,
        "without an impression": counts.actions_alone,
        "without a label": counts.other_actions,
        "not positive": counts.actions_zero,
        "reports": counts.reports + counts.actions_unused,
        "forwarded": counts.forwarded,
        "unusable": counts.unusable_actions,
        "lost": counts.lost_actions,
        BEFORE_UPGRADE: counts.actions_unitemized,
        WAITING: counts.actions_waiting,
    }
    candidates = {
        "shown": counts.candidates_shown,
        "not shown": counts.candidates_not_shown,
        "duplicate": counts.candidates_repeated,
        BEFORE_UPGRADE: counts.candidates_unitemized,
        WAITING: counts.candidates_waiting,
    }
    examples = {
        "written": counts.appended,
        "of deleted IDs": counts.deleted,
        "rejected": counts.rejected,
        WAITING: counts.produced_waiting,
    }

    all_actions = counts.actions + counts.reports + counts.other_actions + counts.forwarded
    balances = [
        _balance("impressions", counts.impressions, impressions),
        _balance("actions", all_actions, actions),
        _balance("examples", counts.produced, examples),
    ]
    if counts.candidates:
        balances.insert(0, _balance("candidates", counts.candidates, candidates))
    return tuple(balances)


def _balance(kind: str, accepted: int, outcomes: dict[str, int]) -> Balance:
    difference = accepted - sum(outcomes.values())
    return Balance(kind, accepted, outcomes | {UNACCOUNTED: difference} if difference else outcomes)
