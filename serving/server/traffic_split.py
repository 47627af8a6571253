"""Traffic splitting for A/B tests. The choice of model is deterministic and the same on every server."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import xxhash

if TYPE_CHECKING:
    from collections.abc import Mapping

# Aliases by which requests can select a model.
LIVE, CANDIDATE = "live", "candidate"
# Impression sampling also hashes the request ID. With the same seed, a sample could contain one model only.
_SEED = 1


@dataclass(frozen=True, slots=True)
class TrafficSplit:
    """The shares of traffic by model name, which sum to at most 1. The `live` model gets the rest."""

    live: str
    shares: Mapping[str, float] = field(default_factory=dict)

    def choose(self, request_id: str, body: bytes) -> str:
        """Return the model for a request, by the xxh3_64 hash of its ID, or of its body if it has no ID.

        The hash is a point in [0, 1). The shares are consecutive intervals from 0, and the live model gets
        the rest. A retry therefore reaches the same model, and changing a share only moves the requests
        between its old and new bounds.
        """
        point = xxhash.xxh3_64_intdigest(request_id.encode() or body, _SEED) / 2.0**64
        end = 0.0
        for name, share in self.shares.items():
            end += share
            if point < end:
                return name
        return self.live
