"""Read each record's weight, which takes the place of a label in a recommender's job."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.model.fids import MISSING_IDENTITY, column_fids
from trilith.model.labels import LabelSpec

if TYPE_CHECKING:
    from trilith.base.arrays import F32, U64, Bool
    from trilith.model.features.rows import InputRows

_SUBJECT = "model"


@dataclass(frozen=True, slots=True)
class EventWeights(LabelSpec):
    """The weights of events. A record without a user or guest is a catalog update, and has the weight 0.

    column, user, guest: The columns of the item, of the user and of the guest, if any.
    event, weights: The column with the event's type, if any, and the weight of each type.
    """

    user: str = ""
    guest: str | None = None
    event: str | None = None
    weights: tuple[tuple[str, float], ...] = ()

    @property
    def columns(self) -> tuple[str, ...]:
        return (self.column, self.user, *filter(None, [self.guest, self.event]))

    def extract(self, rows: InputRows) -> F32:
        """Return the weights as float32[n]. Rows without an item or with an unknown type are rejected."""
        rows.reject(
            _ids(rows, self.column) == MISSING_IDENTITY, _SUBJECT, self.column, "is missing"
        )
        has_user: Bool = _ids(rows, self.user) != MISSING_IDENTITY
        if self.guest is not None:
            has_user |= _ids(rows, self.guest) != MISSING_IDENTITY
        if self.event is None:
            return has_user.astype(np.float32)
        names = pa.array([name for name, _ in self.weights], pa.string())
        is_type = _ids(rows, self.event)[:, None] == column_fids(np.uint64(0), names, rows.missing)
        problem = "has a value that is not in model.weights"
        rows.reject(has_user & ~is_type.any(axis=1), _SUBJECT, self.event, problem)
        weights = np.array([weight for _, weight in self.weights], np.float32)
        found: F32 = np.where(has_user, weights[is_type.argmax(axis=1)], np.float32(0))
        return found


def _ids(rows: InputRows, column: str) -> U64:
    return column_fids(np.uint64(0), rows.identifiers(_SUBJECT, column), rows.missing)
