"""Choose the slate of a request from its scored candidates, among which an item may occur several times."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.fids import IDENTITY_MASK, MISSING_IDENTITY
from trilith.serving.errors import BadRequestError
from trilith.serving.exploration.policies import (
    Explore,
    SlateRequest,
    sample_slate,
)

if TYPE_CHECKING:
    from trilith.base.arrays import F32, F64, I64, U64
    from trilith.serving.exploration.policies import Slate


def choose_slate(
    wanted: SlateRequest, scores: F32, deviations: F64 | None, *, are_logits: bool
) -> Slate:
    """Choose a slate of distinct items. Raises BadRequestError if the model does not support the policy.

    scores: float32[n], the candidates' logits if `are_logits`, and otherwise their predictions.
    deviations: float64[n], the standard deviations from the features that differ between candidates (Uncertainty.own), or
        None if the model has no estimates.
    """
    explore, request_id, random_share, items = wanted
    if explore.policy.needs_deviations and not are_logits:
        raise BadRequestError(
            "this policy needs a model that predicts a single probability; explore with "
            "epsilon_greedy, or remove explore from the request"
        )
    if explore.policy.needs_deviations and deviations is None:
        raise BadRequestError(
            "this model has no uncertainty estimates; set serve: {uncertainty: true} in its job "
            "file, or explore with epsilon_greedy"
        )

    if deviations is None:
        deviations = np.zeros(len(scores))
    if items is None or len(set(items.tolist())) == len(items):  # no item is repeated
        return sample_slate(
            explore,
            scores.astype(np.float64),
            deviations,
            request_id,
            random_share,
            are_logits=are_logits,
        )

    kept = _best_candidate_of_each_item(explore, items, scores, deviations)
    slate = choose_slate(
        wanted._replace(items=None), scores[kept], deviations[kept], are_logits=are_logits
    )
    return replace(slate, candidates=kept[slate.candidates])


def _best_candidate_of_each_item(explore: Explore, items: U64, scores: F32, deviations: F64) -> I64:
    """Return the sorted indices of the candidates that compete for the slate.

    Only an item's most promising candidate competes, so its propensity is also that of the item.
    Candidates without an item all compete.
    """
    # A candidate's promise is its score, plus one standard deviation if the policy uses them.
    bonuses = deviations * explore.policy.needs_deviations
    best_first = np.argsort(-scores - bonuses, kind="stable")

    # A single place cannot repeat an item, so variants that score differently, such as prices, all compete.
    variants = np.zeros(len(scores), np.int64)
    if explore.places == 1:
        _, variants = np.unique(scores, return_inverse=True)
    keys = np.column_stack([items.view(np.int64), variants])[best_first]
    _, first_of_each_key = np.unique(keys, axis=0, return_index=True)

    # This mask is in the order of `best_first`. It starts with the candidates that have no item.
    is_kept = (items[best_first] & np.uint64(IDENTITY_MASK)) == MISSING_IDENTITY
    is_kept[first_of_each_key] = True
    kept: I64 = np.sort(best_first[is_kept])
    return kept
