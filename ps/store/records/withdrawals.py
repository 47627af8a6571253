"""The stored list of a job's withdrawn items."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.store.formats.envelope import FileKind
from trilith.ps.store.names import WITHDRAWALS
from trilith.ps.store.records.versioned import VersionedRecord
from trilith.ps.withdrawals import WithdrawalChange, Withdrawals

if TYPE_CHECKING:
    from trilith.ps.store.location import Location
    from trilith.ps.withdrawals import ServedWithdrawals

_RECORD = VersionedRecord(WITHDRAWALS, FileKind.WITHDRAWALS)


def read_withdrawals(location: Location, known: Withdrawals | None = None) -> Withdrawals:
    """Return the newest withdrawals, which may be the `known` ones. Raises StoreError."""
    known = known or Withdrawals()
    if (newer := _RECORD.read_newer(location, known.version)) is None:
        return known
    version, fields = newer
    changes = []
    # The ended withdrawals come last, because earlier releases neither write nor read them.
    for is_withdrawn in (True, False) if fields.length > 2 else (True,):
        keys = fields.read_bytes()
        times = fields.read_bytes()
        if len(keys) != len(times) or len(keys) % 8:
            raise fields.corruption_error("does not have one time for each item")
        times_us = np.frombuffer(times, "<i8")
        changes.append(WithdrawalChange(np.frombuffer(keys, "<i8"), is_withdrawn, times_us))
    return replace(Withdrawals().apply(changes), version=version)


def refresh_withdrawals(location: Location, served: ServedWithdrawals) -> None:
    """Serve the store's withdrawals if they are newer. Raises StoreError."""
    served.update(read_withdrawals(location, served.current))


def write_withdrawals(location: Location, withdrawals: Withdrawals, term: int) -> Withdrawals:
    """Store the withdrawals, and return them as stored. `term` is the writer's fencing token. Raises StoreError."""
    masks = withdrawals.is_withdrawn, ~withdrawals.is_withdrawn
    arrays = (array[mask] for mask in masks for array in (withdrawals.keys, withdrawals.times_us))
    fields: list[object] = [array.astype("<i8").tobytes() for array in arrays]
    return replace(withdrawals, version=_RECORD.write(location, fields, withdrawals.version, term))
