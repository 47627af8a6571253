"""Migrate the saved state of a PyTorch embedding (trilith.torch.storage)."""

from __future__ import annotations

from typing import Any


def migrate_metadata(metadata: dict[str, Any]) -> dict[str, Any]:
    """Add the members that earlier releases did not save. A `first_lr` of None is unknown."""
    return {
        "first_lr": None,
        "spares": [],
        "earliest_time": None,
        "is_gap_pending": False,
    } | metadata
