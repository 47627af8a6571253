"""Summarize the context and the numeric attributes of examples in vectors of a fixed size.

The random directions are hashes of columns and IDs, so they need no storage. Stored heads depend on them.

A head is a vector of weights for the context vector. A generation is a set of features that were added to the model
together, and a feature's peers are the features that are at least as old. Each projection is divided by the square root
of the number of peers, so adding features leaves the earlier projections unchanged.
"""

from __future__ import annotations

import math
from statistics import NormalDist
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.model.bandit.generations import count_peers
from trilith.model.bandit.kernels.signs import add_projections
from trilith.model.fids import IDENTITY_MASK, MISSING_IDENTITY

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, I64
    from trilith.model.bandit.settings import BanditSettings
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureLayout

# The share of the context vector that is linear in the features.
_LINEAR_SHARE = 3 / 8
# Each numeric attribute has a head. If there are more, they are projected onto this many directions.
_MOST_ATTRIBUTES = 8
_MASK = np.uint64(IDENTITY_MASK)
_MISSING = np.uint64(MISSING_IDENTITY)


class _Projection(NamedTuple):
    """The random projection of one generation of context features.

    ids: The names of its ID features. A kernel derives each ID's direction from the ID itself.
    directions: float32[dense_width, size], a direction for each of its numeric inputs, and zeros for other inputs.
    scale: 1 / sqrt(number of peers).
    """

    ids: list[str]
    directions: F32
    scale: np.float32

    def apply(self, batch: Batch, numbers: F32) -> F32:
        projected: F32 = numbers @ self.directions
        if self.ids:
            fids = np.concatenate([batch.columns[name].fids for name in self.ids])
            add_projections(fids, concatenated_offsets(batch, self.ids), _MASK, _MISSING, projected)
        projected *= self.scale
        return projected


class Encoder:
    """Maps a context to [1 | random projections | random Fourier features] (Rahimi and Recht 2007).

    Each of the three parts has a norm of about 1.

    parts: The part to which each entry of the context vector belongs, int64[size].
    edges: int64[4]. Part p has the entries edges[p] : edges[p + 1].
    attributes: The names of the columns of shared_head_multipliers(), after the first.
    """

    def __init__(self, layout: FeatureLayout, options: BanditSettings) -> None:
        size = options.context_size
        roles = options.roles
        linear_size = int(size * _LINEAR_SHARE)
        fourier_size = size - 1 - linear_size
        sizes = [1, linear_size, fourier_size]
        self._fourier_start = 1 + linear_size
        self.edges: I64 = np.cumsum([0, *sizes])
        self.parts: I64 = np.repeat(np.arange(3), sizes)

        ids = [field.name for field in layout.fields if roles[field.name] in ("context", "history")]
        numeric = [name for name in layout.dense_slices if roles.get(name) == "context"]
        self._projections = _context_projections(layout, options, ids, numeric)
        has_context = bool(ids or numeric)

        # Each entry is divided by the root of its part's size. A cosine has a mean square of one half, hence the 2.
        # Without a context, only the constant remains.
        squared_factors = np.array([1, 1, 2] if has_context else [1, 0, 0]) / sizes
        self._norms = np.sqrt(squared_factors)[self.parts].astype(np.float32)
        turns = np.array(_hashed_uniforms(key="", count=fourier_size))
        self._phases = (2 * np.pi * turns).astype(np.float32)

        attributes = []
        if has_context:
            attributes = [name for name in layout.dense_slices if roles.get(name) == "attribute"]
        self.attributes, self._attribute_projection = _project_attributes(
            layout, options, attributes
        )

    def context_vectors(self, batch: Batch, numbers: F32) -> F32:
        """Return the context vectors (float32[n, size]) of a batch with the given numeric inputs."""
        vectors = self._projections[0].apply(batch, numbers)
        for later in self._projections[1:]:
            vectors += later.apply(batch, numbers)

        # The first entry becomes the constant, the linear part stays as it is, and the rest become cosines.
        vectors[:, 0] = 1
        vectors[:, self._fourier_start :] = np.cos(vectors[:, self._fourier_start :] + self._phases)
        vectors *= self._norms
        return vectors

    def shared_head_multipliers(self, numbers: F32) -> F32:
        """Return each example's multipliers of the shared heads: 1, and then its numeric attributes."""
        multipliers = np.ones((len(numbers), 1 + len(self.attributes)), np.float32)
        multipliers[:, 1:] = numbers @ self._attribute_projection
        return multipliers


def concatenated_offsets(batch: Batch, names: Sequence[str], more: int = 0) -> I64:
    """Return where each example's IDs begin if the named columns, and `more` single-valued ones, are concatenated.

    With n examples, the IDs of example i in column c are at offsets[c * n + i] : offsets[c * n + i + 1].
    """
    columns = [batch.columns[name] for name in names]
    if all(column.offsets is None for column in columns):
        return np.arange((len(names) + more) * batch.size + 1)
    rest = np.ones(more * batch.size, np.int64)
    return np.cumsum(np.concatenate([[0], *(column.lengths for column in columns), rest]))


def _project_attributes(
    layout: FeatureLayout, options: BanditSettings, features: Sequence[str]
) -> tuple[list[str], F32]:
    """Return the names of the heads of numeric attributes, and the matrix that maps dense inputs to their multipliers.

    The matrix is float32[dense_width, heads]. With at most _MOST_ATTRIBUTES numbers, it selects one for each head.
    """
    numbers = [number for name in features for number in layout.numbers[layout.dense_slices[name]]]
    if len(numbers) <= _MOST_ATTRIBUTES:
        one_hot = [[name == number for number in numbers] for name in layout.numbers]
        return numbers, np.array(one_hot, np.float32).reshape(layout.dense_width, len(numbers))

    directions = _random_directions(layout, options, features, _MOST_ATTRIBUTES)
    directions /= math.sqrt(len(features))
    return [f"direction {index}\t" for index in range(_MOST_ATTRIBUTES)], directions


def _context_projections(
    layout: FeatureLayout, options: BanditSettings, ids: Sequence[str], numeric: Sequence[str]
) -> list[_Projection]:
    """Return a projection for each generation of the context features, or an empty one if there are none."""
    names = [*ids, *numeric]
    generations = [options.generations.get(name, 0) for name in names]
    peers = dict(zip(names, count_peers(generations), strict=True))

    # Features have the same number of peers exactly if they belong to the same generation.
    projections = []
    for count in sorted(set(peers.values())) or [1]:
        generation_ids = [name for name in ids if peers[name] == count]
        generation_numbers = [name for name in numeric if peers[name] == count]
        directions = _random_directions(layout, options, generation_numbers, options.context_size)
        projections.append(
            _Projection(generation_ids, directions, np.float32(1 / math.sqrt(count)))
        )
    return projections


def _random_directions(
    layout: FeatureLayout, options: BanditSettings, names: Sequence[str], size: int
) -> F32:
    """Return float32[dense_width, size], with standard normal rows for the named features and zeros otherwise."""
    directions = np.zeros((layout.dense_width, size), np.float32)
    normal = NormalDist().inv_cdf
    for name in names:
        for index, row in enumerate(directions[layout.dense_slices[name]]):
            draws = _hashed_uniforms(f"{options.columns[name]} {index}", size)
            row[:] = [normal(draw) for draw in draws]
    return directions


def _hashed_uniforms(key: str, count: int) -> list[float]:
    """Return pseudorandom numbers strictly between 0 and 1, which depend only on `key`."""
    high_halves = [xxh3_64_intdigest(key.encode(), seed) >> 32 for seed in range(count)]
    return [(bits + 0.5) / 2**32 for bits in high_halves]
