"""Traffic split: which of several models answers a request. Pure: equal requests get equal answers, on every server."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import xxhash

if TYPE_CHECKING:
    from collections.abc import Mapping

# Labels by which requests may name a model.
LIVE, CANDIDATE = "live", "candidate"
# Impressions are sampled by a hash of the request's id as well: with the same hash, a sample would have one model only.
_SEED = 1


@dataclass(frozen=True, slots=True)
class TrafficSplit:
    """live: the name of the model that answers what is no other's share. shares: of the others, by name, from 0 to 1, and
    at most 1 together.
    """

    live: str
    shares: Mapping[str, float] = field(default_factory=dict)

    def choose(self, request_id: str, body: bytes) -> str:
        """The name of the model for a request: by the xxh3_64 of its id, or of its bytes where it has none.

        The hash is a point in [0, 1). Each share is an interval there, one after the other from 0 on, and the rest is the
        live model's. So a request that is sent again is answered by the same model, and of two shares that change, only
        requests between their old and new bounds move.
        """
        point = xxhash.xxh3_64_intdigest(request_id.encode() or body, _SEED) / 2.0**64
        end = 0.0
        for name, share in self.shares.items():
            end += share
            if point < end:
                return name
        return self.live
