"""Divide a prior variance among features, so that added features leave the shares of earlier ones unchanged.

A model's first features are generation 0. Each change of the job that adds features starts another generation.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.features import renamed_features

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ps.features import Features


def assign_generations(stored: Features, job: Features, known: Mapping[str, int]) -> dict[str, int]:
    """Return the generations of a job's features, given the `known` ones of a checkpoint. Both omit generation 0."""
    renamed = renamed_features(stored, job)
    trained = {feature.name for feature in stored if feature.in_use}
    newest = 1 + max(known.values(), default=0)

    generations = {}
    for feature in job:
        stored_name = renamed.get(feature.name, feature.name)
        if stored_name not in trained:
            generations[feature.name] = newest
        elif stored_name in known:
            generations[feature.name] = known[stored_name]
    return generations


def count_peers(generations: Sequence[int]) -> list[int]:
    """Return the divisor of each feature's share: the number of features that are at least as old."""
    counts = {
        generation: sum(other <= generation for other in generations)
        for generation in set(generations)
    }
    return [counts[generation] for generation in generations]
