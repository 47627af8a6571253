"""Summarize the context and the numeric attributes of examples in vectors of a fixed size.

The random directions are hashes of columns and IDs, so they need no storage. Stored heads depend on them.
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
_MASK, _MISSING = np.uint64(IDENTITY_MASK), np.uint64(MISSING_IDENTITY)


class _Projection(NamedTuple):
    """The random projection of one generation of context features. `directions` are those of its numbers."""

    ids: list[str]
    directions: F32
    scale: np.float32

    def apply(self, batch: Batch, numbers: F32) -> F32:
        found: F32 = numbers @ self.directions
        if self.ids:
            fids = np.concatenate([batch.columns[name].fids for name in self.ids])
            add_projections(fids, concatenated_offsets(batch, self.ids), _MASK, _MISSING, found)
        found *= self.scale
        return found


class Encoder:
    """Maps a context to [1 | random projections | random Fourier features] (Rahimi and Recht 2007).

    Each of the three parts has a norm of about 1.

    parts: The part to which each entry of the context vector belongs, int64[size]. edges: The parts' bounds.
    attributes: The names of the columns of shared_head_multipliers(), after the first.
    """

    def __init__(self, layout: FeatureLayout, options: BanditSettings) -> None:
        size = options.context_size
        roles = options.roles
        self._fourier_start = 1 + int(size * _LINEAR_SHARE)
        sizes = [1, self._fourier_start - 1, size - self._fourier_start]
        self.edges: I64 = np.cumsum([0, *sizes])
        self.parts: I64 = np.repeat(np.arange(3), sizes)
        ids = [field.name for field in layout.fields if roles[field.name] in ("context", "history")]
        numeric = [name for name in layout.dense_slices if roles.get(name) == "context"]
        self._projections = _context_projections(layout, options, ids, numeric)
        features = len(ids) + len(numeric)
        norms = np.sqrt(np.array([1, 1, 2] if features else [1, 0, 0]) / sizes)
        self._norms = norms[self.parts].astype(np.float32)
        self._phases = (2 * np.pi * np.array(_hashed_uniforms("", sizes[2]))).astype(np.float32)
        numeric = [
            name for name in layout.dense_slices if features and roles.get(name) == "attribute"
        ]
        self.attributes = [
            number for name in numeric for number in layout.numbers[layout.dense_slices[name]]
        ]
        if len(self.attributes) <= _MOST_ATTRIBUTES:
            chosen = [
                [name == attribute for attribute in self.attributes] for name in layout.numbers
            ]
            shape = layout.dense_width, len(self.attributes)
            self._attribute_projection = np.array(chosen, np.float32).reshape(shape)
        else:
            self.attributes = [f"direction {at}\t" for at in range(_MOST_ATTRIBUTES)]
            self._attribute_projection = _random_directions(
                layout, options, numeric, _MOST_ATTRIBUTES
            )
            self._attribute_projection /= math.sqrt(len(numeric))

    def context_vectors(self, batch: Batch, numbers: F32) -> F32:
        """Return the context vectors (float32[n, size]) of a batch with the given numeric inputs."""
        found = self._projections[0].apply(batch, numbers)
        for later in self._projections[1:]:
            found += later.apply(batch, numbers)
        found[:, 0] = 1
        found[:, self._fourier_start :] = np.cos(found[:, self._fourier_start :] + self._phases)
        found *= self._norms
        return found

    def shared_head_multipliers(self, numbers: F32) -> F32:
        """Return each example's multipliers of the shared heads: 1, and then its numeric attributes."""
        found = np.ones((len(numbers), 1 + len(self.attributes)), np.float32)
        found[:, 1:] = numbers @ self._attribute_projection
        return found


def concatenated_offsets(batch: Batch, names: Sequence[str], more: int = 0) -> I64:
    """Return where each example's IDs begin if the named columns, and `more` single-valued ones, are concatenated."""
    columns = [batch.columns[name] for name in names]
    if all(column.offsets is None for column in columns):
        return np.arange((len(names) + more) * batch.size + 1)
    rest = np.ones(more * batch.size, np.int64)
    return np.cumsum(np.concatenate([[0], *(column.lengths for column in columns), rest]))


def _context_projections(
    layout: FeatureLayout, options: BanditSettings, ids: Sequence[str], numeric: Sequence[str]
) -> list[_Projection]:
    """Return a projection for each generation of the context features, or an empty one if there are none."""
    names = [*ids, *numeric]
    generations = [options.generations.get(name, 0) for name in names]
    peers = dict(zip(names, count_peers(generations), strict=True))

    projections = []
    for count in sorted(set(peers.values())) or [1]:
        own_ids = [name for name in ids if peers[name] == count]
        own_numbers = [name for name in numeric if peers[name] == count]
        directions = _random_directions(layout, options, own_numbers, options.context_size)
        projections.append(_Projection(own_ids, directions, np.float32(1 / math.sqrt(count))))
    return projections


def _random_directions(
    layout: FeatureLayout, options: BanditSettings, names: Sequence[str], size: int
) -> F32:
    """Return float32[dense_width, size], with standard normal rows for the named features and zeros otherwise."""
    found = np.zeros((layout.dense_width, size), np.float32)
    normal = NormalDist().inv_cdf
    for name in names:
        for at, row in enumerate(found[layout.dense_slices[name]]):
            row[:] = [
                normal(draw) for draw in _hashed_uniforms(f"{options.columns[name]} {at}", size)
            ]
    return found


def _hashed_uniforms(key: str, count: int) -> list[float]:
    return [((xxh3_64_intdigest(key.encode(), at) >> 32) + 0.5) / 2**32 for at in range(count)]
