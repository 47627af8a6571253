"""One label's valid examples, in the form in which the metrics sum them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.worker.metrics.groups import concatenate_groups
from trilith.worker.metrics.sums import WEIGHT_ONE

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F64, I64, U64, Bool
    from trilith.worker.metrics.groups import EncodedKeys


class ScoredExamples(NamedTuple):
    """Examples with their predictions. Each array has one entry per example.

    logits: The clipped logits. For numeric labels, these are the predictions themselves.
    targets: Bool for binary labels, and F64 for numeric ones.
    weights: The weights in fixed point, or None if all are 1.
    groups: The values of each `group_by` column.
    users: The feature IDs of the users, if the AUC within each user is measured.
    """

    logits: F64
    targets: Any
    event_ts_us: I64
    weights: I64 | None
    groups: Mapping[str, EncodedKeys]
    users: U64 | None

    @classmethod
    def concatenate(cls, parts: Sequence[ScoredExamples]) -> ScoredExamples:
        if len(parts) == 1:
            return parts[0]
        is_weighted = any(part.weights is not None for part in parts)
        users = [part.users for part in parts if part.users is not None]
        return cls(
            logits=np.concatenate([part.logits for part in parts]),
            targets=np.concatenate([part.targets for part in parts]),
            event_ts_us=np.concatenate([part.event_ts_us for part in parts]),
            weights=np.concatenate([part.explicit_weights() for part in parts])
            if is_weighted
            else None,
            groups=concatenate_groups([part.groups for part in parts]),
            users=np.concatenate(users) if users else None,
        )

    def select(self, is_selected: Bool) -> ScoredExamples:
        if is_selected.all():
            return self
        return ScoredExamples(
            logits=self.logits[is_selected],
            targets=self.targets[is_selected],
            event_ts_us=self.event_ts_us[is_selected],
            weights=None if self.weights is None else self.weights[is_selected],
            groups={column: keys.select(is_selected) for column, keys in self.groups.items()},
            users=None if self.users is None else self.users[is_selected],
        )

    def explicit_weights(self) -> I64:
        return np.full(len(self.logits), WEIGHT_ONE) if self.weights is None else self.weights
