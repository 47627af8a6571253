"""Drop every gradient that another value than its key's row has produced (docs/design/library.md#stand-ins).

A lookup reads one of three values for a key:

- Its row. The gradient is valid until that row expires, or a loaded state lacks it.
- Its initial value. The gradient is valid for the row that a step creates from it, but not for an assigned one.
- Zeros that stand in for a row that is not admitted. The gradient is never valid.

A dropped gradient becomes zero, so that its occurrence still counts for admission.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.torch.hinted import GradientTotal

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.torch.base_storage import BaseStorage, Version
    from trilith.torch.ids import Ids


class TrainingLookup(NamedTuple):
    """The rows that a lookup of n IDs in training has read."""

    ids: Ids
    kept: Bool | None  # [n] false at padding, or None if there is no padding
    hints: I64  # [n] see trilith.torch.hinted
    stand_ins: (
        Bool | None
    )  # [n] true at zeros that stand in for a row, or None if there can be none
    expiries: I64 | None  # [n] the last clock at which each row is unexpired, if there is a TTL
    time_s: int | None  # from set_time()
    version: Version


def valid_gradient(
    lookup: TrainingLookup, grads: F32, storage: BaseStorage, version: Version
) -> tuple[U64, I64, F32]:
    """Return the keys, hints and gradients of a lookup without its padding, for a step of this version of the table."""
    keys = lookup.ids.keys
    hints = lookup.hints
    if lookup.stand_ins is not None:
        grads = _zero_where(lookup.stand_ins, grads)

    if lookup.version != version:
        has_row = storage.has_rows(keys, version)
        had_row = hints >= 0
        is_replaced = had_row != has_row
        if lookup.version.steps != version.steps:
            # A step may have stored an initial value, or have created a new row in place of an expired one.
            is_replaced &= had_row
            if lookup.expiries is not None:
                is_replaced |= had_row & (lookup.expiries < storage.last_step_clock)
        hints = _match_hints(hints, has_row)
        grads = _zero_where(is_replaced, grads)

    if lookup.kept is None:
        return keys, hints, grads
    return keys[lookup.kept], hints[lookup.kept], grads[lookup.kept]


def valid_total(total: GradientTotal, storage: BaseStorage, version: Version) -> GradientTotal:
    """Drop the gradients of the keys that have lost or gained a row. No step may have run since they were summed."""
    return match_rows(total, storage.has_rows(total.keys, version))


def match_rows(total: GradientTotal, has_row: Bool) -> GradientTotal:
    """Return the result of valid_total(), given which keys have a row now."""
    grads = _zero_where((total.hints >= 0) != has_row, total.grads)
    return GradientTotal(total.keys, _match_hints(total.hints, has_row), grads, total.counts)


def _match_hints(hints: I64, has_row: Bool) -> I64:
    """Return hints that are negative exactly for the keys without a row. A step verifies the others."""
    return np.where(has_row, np.maximum(hints, 0), -1)


def _zero_where(mask: Bool, grads: F32) -> F32:
    """Return the gradients with zeros in some rows. The argument is unchanged, because autograd may share it."""
    if not mask.any():
        return grads
    grads = grads.copy()
    grads[mask] = 0.0
    return grads
