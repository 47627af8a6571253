"""The stored list of a job's withdrawn items, and the list that another job hands over to it."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.store.formats.envelope import FileKind
from trilith.ps.store.names import HANDOVER, WITHDRAWALS
from trilith.ps.store.records.versioned import VersionedRecord
from trilith.ps.withdrawals import WithdrawalChange, Withdrawals

if TYPE_CHECKING:
    from trilith.ps.block.fields import FieldReader
    from trilith.ps.store.location import Location
    from trilith.ps.withdrawals import ServedWithdrawals

_RECORD = VersionedRecord(WITHDRAWALS, FileKind.WITHDRAWALS)
# A job that does not hold the store writes this record, and the holder deletes it once it has merged the list.
_HANDOVER = VersionedRecord(HANDOVER, FileKind.WITHDRAWALS)


def read_withdrawals(location: Location, known: Withdrawals | None = None) -> Withdrawals:
    """Return the newest withdrawals, which may be the `known` ones. Raises StoreError."""
    known = known or Withdrawals()
    newer = _RECORD.read_newer(location, known.version)
    return known if newer is None else _decode(*newer)


def _decode(version: int, fields: FieldReader) -> Withdrawals:
    changes = [_read_entries(fields, is_withdrawn=True)]
    # The ended withdrawals come last, because earlier releases neither write nor read them.
    if fields.length > 2:
        changes.append(_read_entries(fields, is_withdrawn=False))
    return replace(Withdrawals().apply(changes), version=version)


def _read_entries(fields: FieldReader, *, is_withdrawn: bool) -> WithdrawalChange:
    """Read two fields: the keys of some withdrawals and their times, each as int64[n]."""
    keys = fields.read_bytes()
    times_us = fields.read_bytes()
    if len(keys) != len(times_us) or len(keys) % 8:
        raise fields.corruption_error("does not have one time for each item")
    return WithdrawalChange(
        np.frombuffer(keys, "<i8"), is_withdrawn, np.frombuffer(times_us, "<i8")
    )


def refresh_withdrawals(location: Location, served: ServedWithdrawals) -> None:
    """Serve the store's withdrawals if they are newer. Raises StoreError."""
    served.update(read_withdrawals(location, served.current))


def write_withdrawals(location: Location, withdrawals: Withdrawals, term: int) -> Withdrawals:
    """Store the withdrawals, and return them as stored. `term` is the writer's fencing token. Raises StoreError."""
    version = _RECORD.write(location, _encode(withdrawals), withdrawals.version, term)
    return replace(withdrawals, version=version)


def write_handover(location: Location, withdrawals: Withdrawals, now_us: int) -> None:
    """Leave withdrawals in another job's store. Raises StoreError."""
    # The time is the version, because the lists of different jobs have unrelated versions.
    _HANDOVER.write(location, _encode(withdrawals), now_us, term=0)


def read_handover(location: Location) -> Withdrawals | None:
    """Return the newest withdrawals that another job has left in the store, if any. Raises StoreError."""
    newest = _HANDOVER.read_newer(location, known=0)
    return None if newest is None else _decode(*newest)


def read_with_handover(location: Location) -> Withdrawals:
    """Return a store's withdrawals with those that its job has not merged yet, for a copy. Raises StoreError."""
    # A running job saves the merged list before it deletes the handover, so this order misses nothing.
    received = read_handover(location)
    withdrawals = read_withdrawals(location)
    if received is None:
        return withdrawals
    change = WithdrawalChange(received.keys, received.is_withdrawn, received.times_us)
    return withdrawals.apply([change])


def delete_handover(location: Location, merged: Withdrawals) -> None:
    """Delete a result of read_handover(), but no list that has arrived since. Raises StoreError."""
    _HANDOVER.delete(location, merged.version)


def _encode(withdrawals: Withdrawals) -> list[object]:
    fields: list[object] = []
    for selected in (withdrawals.is_withdrawn, ~withdrawals.is_withdrawn):
        fields.append(withdrawals.keys[selected].astype("<i8").tobytes())
        fields.append(withdrawals.times_us[selected].astype("<i8").tobytes())
    return fields
