"""The outcomes of the records that training reads, and their balance (docs/reference/events.md#outcomes)."""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING

from trilith.ingest.joiner.balance import BEFORE_UPGRADE, UNACCOUNTED, Balance

if TYPE_CHECKING:
    from collections.abc import Mapping


class Outcome(StrEnum):
    """The outcome of a record in the first pass. Checkpoints store counts under these values."""

    TRAINED = "trained"
    QUARANTINED = "quarantined"
    SKIPPED = "skipped"
    DELETED = "of deleted IDs"
    DUPLICATE = "duplicate"
    SAMPLED_OUT = "sampled out"
    CATALOG_UPDATE = "catalog updates"
    COUNT_ONLY = "count-only"
    PREDICTED = "predicted"
    DROPPED = "in dropped batches"
    # A release that counted no outcomes has read the record.
    UNITEMIZED = BEFORE_UPGRADE
    # The record has vanished without a reason, which is a bug.
    UNKNOWN = UNACCOUNTED


def training_balances(outcomes: Mapping[str, int]) -> tuple[Balance, ...]:
    """Return the balance of the records that training has read, or nothing if it has read none."""
    return (Balance("records", sum(outcomes.values()), outcomes),) if outcomes else ()
