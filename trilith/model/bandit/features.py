"""The features that a bandit adds to a job, and the role of each feature in its model."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import numpy as np

from trilith.model.batch import FidColumn
from trilith.model.features import Cross
from trilith.model.fids import IDENTITY_MASK, slot_prefix

if TYPE_CHECKING:
    from collections.abc import Mapping

HEADS = "heads"

# context: Describes the request. history: A context feature without rows of its own.
# attribute: Describes the item. cross: Combines the context with the item or an attribute.
# offset: Shifts all candidates alike, such as the position. statistic: One of the job's statistics.
Role = Literal["context", "history", "item", "attribute", "cross", "head", "offset", "statistic"]


@dataclass(frozen=True, slots=True)
class Head(Cross):
    """The cross of one feature with the context vector. It has that feature's IDs, in a slot of its own."""

    kind = "head"

    def __post_init__(self) -> None:
        slot_prefix(self.name, self.slot)  # validates the slot

    def cross_fids(self, done: Mapping[str, FidColumn]) -> FidColumn:
        member = done[self.of[0]]
        identities = member.fids & np.uint64(IDENTITY_MASK)
        return FidColumn(identities | slot_prefix(self.name, self.slot), member.offsets)
