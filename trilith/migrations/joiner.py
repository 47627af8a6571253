"""Migrate a joiner's saved state, which has the fields of ingest.joiner.store.JoinState and a version."""

from __future__ import annotations

from collections import Counter
from typing import Any


def migrate_state(state: dict[str, Any]) -> dict[str, Any]:
    """Convert a state of the versions 2 to 4 to version 5, and return any other as it is.

    These versions did not count every outcome, so their counts are completed until they balance. They also lack some
    fields, whose defaults describe them.
    """
    if state["version"] not in (2, 3, 4):
        return state

    counts = Counter[str](state["counts"])
    # They counted an unusable report only as unusable, and not as an action.
    itemized_actions = counts["actions_late"] + counts["actions_alone"] + counts["unusable_actions"]
    actions = max(counts["actions"], itemized_actions)
    produced = counts["examples"] + counts["corrections"]
    completed = {
        "actions": actions,
        "actions_unitemized": actions - itemized_actions,
        "candidates_unitemized": counts["candidates"],
        "produced": produced,
        "appended": produced,
    }
    return state | {"version": 5, "counts": state["counts"] | completed}
