"""Convert a table's spec to the arrays that its kernels read."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ps.kernels.optimize import HYPER_WIDTH
from trilith.ps.kernels.policy import NEVER_S, SlotPolicies

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.ps.admission import AdmissionFilter
    from trilith.ps.table.spec import TableSpec


class _SlotSettings(NamedTuple):
    ttl_s: int | None
    learning_rate: float | None


_DEFAULT = _SlotSettings(ttl_s=None, learning_rate=None)
_FROZEN = _SlotSettings(ttl_s=None, learning_rate=0.0)


def _hyperparameters(spec: TableSpec, learning_rate: float | None) -> F32:
    if spec.is_state_table:
        return np.zeros(HYPER_WIDTH, np.float32)
    # A rate of 0 needs no hyperparameters of its own, because the kernels recognize the frozen policy by its number.
    if learning_rate:
        return spec.optimizer.with_learning_rate(learning_rate).hyperparameters()
    return spec.optimizer.hyperparameters()


def slot_policies(spec: TableSpec, seed: int, admission: AdmissionFilter) -> SlotPolicies:
    """Build the per-slot settings for the kernels. Unlisted slots use the table's defaults."""
    # Slots with equal settings share a policy number.
    slot_policy = np.zeros(1 << 16, dtype=np.uint8)  # the policy number of every possible slot
    numbers = {_DEFAULT: 0}
    for policy in spec.slots:
        settings = _SlotSettings(policy.ttl_s, policy.learning_rate)
        slot_policy[policy.slot] = numbers.setdefault(settings, len(numbers))

    ttls_s = [NEVER_S if settings.ttl_s is None else settings.ttl_s for settings in numbers]
    hyperparameters = [_hyperparameters(spec, settings.learning_rate) for settings in numbers]
    # If no slot is frozen, -1 matches no policy number.
    frozen_policy = numbers.get(_FROZEN, -1)
    optimizer_kind = 0 if spec.is_state_table else spec.optimizer.kind
    return SlotPolicies(
        slot_policy,
        np.array(ttls_s, dtype=np.int64),
        int(spec.has_ttl),
        frozen_policy,
        np.concatenate(hyperparameters),
        optimizer_kind,
        spec.initializer.code,
        spec.initializer.leading_zeros,
        np.float32(spec.initializer.scale),
        np.uint64(seed & 0xFFFF_FFFF_FFFF_FFFF),
        *admission.kernel_arrays,
    )
