"""Search for a seed that finds a planted bug, and record such seeds so that tests need not search again."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING

from tests.simulation.invariants import (
    BARRIER,
    COUNTED,
    FENCED,
    FINISHED,
    ONCE,
    ONE_LEADER,
    RESTORES,
)
from tests.simulation.item_calls import CALLED_ONCE
from tests.simulation.layers import MATCH_OFFSETS, NO_MIX
from tests.simulation.planted import BUGS, planted_bug
from tests.simulation.removals import DELETED, WITHDRAWN
from tests.simulation.run import run
from tests.simulation.served import HELD, ONE_VERSION

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tests.simulation.run import Outcome

# One of these seeds must find each planted bug.
SEARCHED = range(2_000)
_RECORDED = Path(__file__).with_name("planted_seeds.json")
# Earlier seeds are kept, because a seed that misses its bug after one change often finds it after the next.
_KEPT = 8
# The invariant that each planted bug violates.
INVARIANTS = {
    "finished": FINISHED,
    "election": ONE_LEADER,
    "commit": RESTORES,
    "fencing": FENCED,
    "barrier": BARRIER,
    "resharding": None,  # it breaks several
    "count": COUNTED,
    "withdrawal": WITHDRAWN,
    "item-retry": CALLED_ONCE,
    "item-order": CALLED_ONCE,
    "deletion": DELETED,
    "held-deletion": DELETED,
    "lost-layers": MATCH_OFFSETS,
    "lost-publication": MATCH_OFFSETS,
    "mixed-layers": NO_MIX,
    "retired-offsets": ONCE,
    "pruned-target": None,
    "mixed-versions": ONE_VERSION,
    "resharded-history": None,
    "resharded-hold": HELD,
}


def search(bug: str, seeds: Iterable[int]) -> Outcome | None:
    """Plant a bug, and return the first run that violates the bug's invariant."""
    with planted_bug(bug):
        failed = (outcome for outcome in map(run, seeds) if outcome.violation)
        wanted = INVARIANTS[bug]
        return next(
            (result for result in failed if wanted in (None, result.violation.invariant)), None
        )


def recorded_first(bug: str) -> list[int]:
    """Return the seeds of SEARCHED, starting with those that have found the bug before."""
    recorded = [seed for seed in _read().get(bug, []) if seed in SEARCHED]
    return [*dict.fromkeys([*recorded, *SEARCHED])]


def record_seeds() -> bool:
    """Put a seed that finds each bug first among its recorded seeds. Return whether all bugs were found."""
    recorded, missed = _read(), []
    for bug in BUGS:
        found = search(bug, recorded_first(bug))
        if found is None:
            missed.append(bug)
            print(f"{bug}: none of {len(SEARCHED):,} seeds finds it", flush=True)
            continue
        print(f"{bug}: seed {found.seed}: {found.violation}", flush=True)
        recorded[bug] = [*dict.fromkeys([found.seed, *recorded.get(bug, [])])][:_KEPT]
        _RECORDED.write_text(json.dumps(recorded, indent=2) + "\n")
    return not missed


def _read() -> dict[str, list[int]]:
    return json.loads(_RECORDED.read_text())
