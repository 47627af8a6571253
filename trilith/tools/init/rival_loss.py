"""Test the Poisson loss, which `init` guesses for an amount, against the squared loss.

A label's range does not show whether its causes multiply, as they often do for counts and prices, or add up, as they
do for grades. So both jobs get a trial on the same records.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F64
    from trilith.tools.init.drafter import Draft, Options

_GUESS = "poisson"
_RIVAL = "squared"
# Only the Poisson loss never predicts a negative amount, so it stays unless it is worse by this many standard errors.
_STANDARD_ERRORS = 2


class TriedDraft(NamedTuple):
    """A complete draft, and its loss on each held-out example, or None if it was not tested.

    For a numeric label, these losses are squared errors, whichever loss the job trains with.
    """

    draft: Draft
    held_out_losses: F64 | None


def with_rival_loss(draft: Draft, options: Options) -> Draft | None:
    """Return the draft with the squared loss, or None unless its Poisson loss is a guess."""
    label = draft.label
    if label is None or label.section is None or options.loss is not None:
        return None
    if label.section.get("loss") != _GUESS:
        return None

    section = label.section | {"loss": _RIVAL}
    return replace(
        draft, label=replace(label, section=section), sections=draft.sections | {"label": section}
    )


def choose_loss(guess: TriedDraft, rival: TriedDraft) -> Draft:
    """Return the guess, or the rival if it is clearly better. The label's reason gives the evidence."""
    if guess.held_out_losses is None or rival.held_out_losses is None:
        return guess.draft

    gains = guess.held_out_losses - rival.held_out_losses
    margin = _STANDARD_ERRORS * gains.std() / np.sqrt(len(gains))
    if gains.mean() > margin:
        ratio = guess.held_out_losses.mean() / rival.held_out_losses.mean()
        evidence = f"in a trial, --loss {_GUESS} had {ratio:.2f} times the mean squared error"
        return _add_evidence(rival.draft, evidence)
    return _add_evidence(guess.draft, f"in a trial, --loss {_RIVAL} was not clearly better")


def _add_evidence(draft: Draft, evidence: str) -> Draft:
    assert draft.label is not None  # noqa: S101  # only a label has a loss
    reason = f"{draft.label.reason}; {evidence}"
    return replace(
        draft, label=replace(draft.label, reason=reason), reasons=draft.reasons | {"label": reason}
    )
