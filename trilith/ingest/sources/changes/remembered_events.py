"""Decide whether source.unique would drop all records that a new file repeats."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.base.arrays import I64


def has_forgotten_events(
    times_us: Iterable[I64], within_s: float, clock_us: int, *, repeated_until_us: int | None
) -> bool:
    """Return whether a record that may be a duplicate has left the window by the time that training reaches it.

    times_us: The file's event times in the order of training, or 0 for a record that has none.
    clock_us: The latest event time that was trained on before the file.
    repeated_until_us: The latest event time that a duplicate can have, if it is known.
    """
    within_us = round(within_s * 1e6)
    for batch_us in filter(len, times_us):
        clocks_us = np.maximum(np.maximum.accumulate(batch_us), clock_us)
        clock_us = int(clocks_us[-1])

        is_forgotten = (batch_us > 0) & (batch_us < clocks_us - within_us)
        if repeated_until_us is not None:
            is_forgotten &= batch_us <= repeated_until_us
        if is_forgotten.any():
            return True
    return False
