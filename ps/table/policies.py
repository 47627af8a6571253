"""Convert a table's spec to the arrays that its kernels read."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.kernels.optimize import HYPER_WIDTH
from trilith.ps.kernels.policy import NEVER_S, SlotPolicies

if TYPE_CHECKING:
    from trilith.ps.admission import AdmissionFilter
    from trilith.ps.table.spec import TableSpec


def slot_policies(spec: TableSpec, seed: int, admission: AdmissionFilter) -> SlotPolicies:
    """Build the per-slot settings for the kernels. Unlisted slots use the table's defaults."""
    slot_policy = np.zeros(1 << 16, dtype=np.uint8)
    known: dict[tuple[int | None, float | None], int] = {(None, None): 0}
    for policy in spec.slots:
        key = (policy.ttl_s, policy.learning_rate)
        slot_policy[policy.slot] = known.setdefault(key, len(known))
    hypers = [
        np.zeros(HYPER_WIDTH, np.float32)
        if spec.is_state_table
        else (spec.optimizer.with_learning_rate(rate) if rate else spec.optimizer).hyperparameters()
        for _, rate in known
    ]
    return SlotPolicies(
        slot_policy,
        np.array([NEVER_S if ttl_s is None else ttl_s for ttl_s, _ in known], dtype=np.int64),
        int(spec.has_ttl),
        known.get((None, 0.0), -1),
        np.concatenate(hypers),
        0 if spec.is_state_table else spec.optimizer.kind,
        spec.initializer.code,
        spec.initializer.leading_zeros,
        np.float32(spec.initializer.scale),
        np.uint64(seed & 0xFFFF_FFFF_FFFF_FFFF),
        *admission.kernel_arrays,
    )
