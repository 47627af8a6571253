"""Traffic splitting for A/B tests. The choice of model is deterministic and the same on every server."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import xxhash

from trilith.model.columns.canonical import as_string, canonical_text
from trilith.model.columns.missing import PLACEHOLDERS
from trilith.model.logged_columns import AB_ARM, AB_GROUP
from trilith.serving import predict_pb2 as pb

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.model.columns.missing import MissingStrings

# Aliases by which requests can select a model.
LIVE = "live"
CANDIDATE = "candidate"
# Impression sampling also hashes the request ID. With the same seed, a sample could contain one model only.
_SEED = 1
# An assignment logs one of this many groups, by the same hash that chooses the model. It is a multiple of the number
# of groups in worker.metrics.traffic.
_GROUPS = 100


@dataclass(frozen=True, slots=True)
class TrafficSplit:
    """The shares of traffic by model name, which sum to at most 1. The `live` model gets the rest.

    version: The ServedModels version that set the shares.
    """

    live: str
    shares: Mapping[str, float] = field(default_factory=dict)
    version: int = 0

    def choose(self, key: str, body: bytes) -> str:
        """Return the model for a request, by the xxh3_64 hash of its user or ID, or else of its body.

        The hash is a point in [0, 1). The shares are consecutive intervals from 0, and the live model gets
        the rest. A retry therefore reaches the same model, and changing a share only moves the requests
        between its old and new bounds.
        """
        point = xxhash.xxh3_64_intdigest(key.encode() or body, _SEED) / 2.0**64
        end = 0.0
        for name, share in self.shares.items():
            end += share
            if point < end:
                return name
        return self.live

    def salted(self, key: str) -> str:
        """Prefix a user's key with the first challenger's name, so that each test draws other users."""
        return f"{next(iter(self.shares))}/{key}"

    def logged_assignment(self, key: str, body: bytes, method: str) -> dict[str, Any]:
        """Return the impression columns by which outcomes are compared, for a request that choose() assigned."""
        if not self.shares:
            return {}
        group = xxhash.xxh3_64_intdigest(key.encode() or body, _SEED) % _GROUPS
        return {AB_ARM: f"{self.version}/{method}/{self.choose(key, body)}", AB_GROUP: group}


def split_key(
    request: pb.PredictRequest | pb.RecommendRequest,
    columns: Sequence[str],
    missing: MissingStrings,
) -> str:
    """Return the canonical string of the first of `columns` that identifies a user, or else the request ID."""
    for column in columns:
        text = canonical_text(as_string(_first_value(request, column)) or "")
        if text and text not in PLACEHOLDERS and text not in missing.texts:
            return text
    # The requests of anonymous visitors are often equal, so their bytes would send them all to one model.
    return request.request_id or secrets.token_hex(8)


def _first_value(request: pb.PredictRequest | pb.RecommendRequest, column: str) -> object:
    """Return a column's value in the context or the first candidate, or None."""
    # `sent` lists the places that may have the column, as a Value, a packed Column, or None.
    sent: list[Any] = [request.context.get(column)]
    if isinstance(request, pb.PredictRequest):
        sent += [candidate.features.get(column) for candidate in request.candidates[:1]]
        packed = (*request.packed.context, *request.packed.candidates)
        sent += [values for values in packed if values.name == column]

    for message in filter(None, sent):
        oneof = "kind" if isinstance(message, pb.Value) else "values"
        kind = message.WhichOneof(oneof)
        if kind is not None:
            value = getattr(message, kind)
            is_scalar = isinstance(value, str | int | float)
            return value if is_scalar else next(iter(value.values), None)
    return None
