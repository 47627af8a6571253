"""Generate requests with random values for each feature of a server's model."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.serving.requests import packed_request

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.serving import predict_pb2 as pb

# An example has 1 to this many values of a multi-valued feature.
_MOST_VALUES = 5
# IDs have a skewed popularity: the pool size times a uniform number to this power.
_SKEW = 2.0
# Use few distinct texts, because a warm server has already encoded nearly all texts.
_TEXTS = 100


@dataclass(frozen=True, slots=True)
class SyntheticRequests:
    """A generator of synthetic requests with `candidates` candidates each.

    shared: The fraction of features that go in the request context. ids: Distinct IDs per feature.
    """

    candidates: int = 100
    shared: float = 0.5
    ids: int = 100_000

    def generate(
        self, features: Sequence[pb.Feature], rng: np.random.Generator
    ) -> Iterator[pb.PredictRequest]:
        """Yield packed requests forever. `features` comes from GetModel."""
        # Candidates need at least one feature, or they could not be counted.
        shared = min(round(self.shared * len(features)), len(features) - 1)
        # GetModel does not report which lists are parallel, so all get one length if any might be.
        are_parallel = any("sequence" in f.kind or "weights" in f.kind for f in features)
        shortest = _MOST_VALUES if are_parallel else 1
        while True:
            yield packed_request(
                {
                    feature.name: self._random_values(feature, 1, shortest, rng)[0]
                    for feature in features[:shared]
                },
                {
                    feature.name: self._random_values(feature, self.candidates, shortest, rng)
                    for feature in features[shared:]
                },
            )

    def _random_values(
        self, feature: pb.Feature, n: int, shortest: int, rng: np.random.Generator
    ) -> list[Any]:
        """Return a feature's values for n examples. A list has at least `shortest` entries."""
        if feature.size:  # only a vector has a size
            return [*rng.normal(size=(n, feature.size)).round(3)]
        if "text" in feature.kind:
            return [f"title {number}" for number in rng.integers(_TEXTS, size=n)]
        if feature.multi_valued:
            ends = np.cumsum(rng.integers(shortest, _MOST_VALUES + 1, n)).tolist()
            is_weights = "weights" in feature.kind
            drawn = rng.random(ends[-1]).tolist() if is_weights else self._random_ids(ends[-1], rng)
            return [drawn[begin:end] for begin, end in pairwise([0, *ends])]
        if "numeric" in feature.kind or "bucketised" in feature.kind:
            numbers: list[float] = rng.exponential(size=n).round(3).tolist()
            return numbers
        return self._random_ids(n, rng)

    def _random_ids(self, n: int, rng: np.random.Generator) -> list[int]:
        drawn: list[int] = (self.ids * rng.random(n) ** _SKEW).astype(int).tolist()
        return drawn
