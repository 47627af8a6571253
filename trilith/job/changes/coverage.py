"""Find the edits that a comparison misses. Each of them needs the user's consent (docs/design/checkpoints.md#changes)."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.job.changes.comparison import Comparison
    from trilith.job.changes.edits import Edits
    from trilith.job.changes.unseen_inputs import InputEdit
    from trilith.model.features import FeatureSpec


class Gap(NamedTuple):
    """An edit whose effect is unknown, and the reason. Both are phrases for the user."""

    edit: str
    reason: str


def confirm_suspected_edits(edits: Edits, comparison: Comparison) -> Edits:
    """Return the edits, with only those suspected ones that have changed the values of a feature."""
    confirmed = tuple(
        edit._replace(is_suspected=False)
        for edit in edits.unseen_inputs
        if not edit.is_suspected or comparison.changed & (edit.features or frozenset())
    )
    return replace(edits, unseen_inputs=confirmed)


def find_gaps(
    edits: Edits, comparison: Comparison, features: FeatureSpec, *, is_intended: bool
) -> tuple[Gap, ...]:
    """Return the edits that may change predictions, and that the losses of a comparison do not include.

    features: The changed job's features.
    is_intended: Whether the user has asked for other predictions, as by a reset. This excuses no edit of the inputs.
    """
    gaps = [
        Gap(edit.description, reason)
        for edit in edits.unseen_inputs
        if (reason := _why_missed(edit, edits, comparison, features))
    ]
    if comparison.obstacle and not is_intended:
        gaps += [Gap(effect, comparison.obstacle) for effect in edits.describe_effects()]
    return tuple(gaps)


def describe_gaps(gaps: Sequence[Gap]) -> str:
    """Return a message that lists the edits by their reason."""
    by_reason: dict[str, list[str]] = {}
    for edit, reason in gaps:
        by_reason.setdefault(reason, []).append(edit)

    parts = (f"{', and '.join(edits)}, but {reason}" for reason, edits in by_reason.items())
    return f"the effect of the change cannot be measured: {'; '.join(parts)}"


def _why_missed(
    edit: InputEdit, edits: Edits, comparison: Comparison, features: FeatureSpec
) -> str:
    """Return why the comparison misses an edit of the inputs, or "" if it includes the edit."""
    if edit.features is None:
        return "the stored examples cannot show that"

    if comparison.reread_obstacle:
        return f"the examples' records were not found in the source: {comparison.reread_obstacle}"
    has_same_values = (
        bool(edit.features) and edit.features <= comparison.reread - comparison.changed
    )
    if comparison.obstacle and not has_same_values:
        return comparison.obstacle

    # An added feature has no statistics or histories yet.
    has_other_values = not comparison.changed.isdisjoint(edit.features - edits.added)
    if not edit.features <= comparison.reread or (has_other_values and features.is_stateful):
        return "the examples keep their statistics, pair counts, histories and attributes"
    return ""
