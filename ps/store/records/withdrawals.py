"""The stored list of a job's withdrawn items."""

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

_RECORD = VersionedRecord(WITHDRAWALS, FileKind.WITHDRAWALS)
# In an earlier format, a serving job left its list in this record of a promoted model's store.
_HANDOVER = VersionedRecord(HANDOVER, FileKind.WITHDRAWALS)


def read_withdrawals(location: Location, known: Withdrawals | None = None) -> Withdrawals:
    """Return the job's own newest list, which may be `known`. A reader needs ps.store.removals.stored instead."""
    known = known or Withdrawals()
    newer = _RECORD.read_newer(location, known.version)
    return known if newer is None else decode_withdrawals(*newer)


def decode_withdrawals(version: int, fields: FieldReader) -> Withdrawals:
    """Read the fields of encode_withdrawals(). Raises CorruptFileError."""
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


def write_withdrawals(location: Location, withdrawals: Withdrawals, term: int) -> Withdrawals:
    """Store the withdrawals, and return them as stored. `term` is the writer's fencing token. Raises StoreError."""
    version = _RECORD.write(location, encode_withdrawals(withdrawals), withdrawals.version, term)
    return replace(withdrawals, version=version)


def read_handover(location: Location) -> Withdrawals | None:
    """Return the newest withdrawals that another job has left in the store, if any. Raises StoreError."""
    newest = _HANDOVER.read_newer(location, known=0)
    return None if newest is None else decode_withdrawals(*newest)


def delete_handover(location: Location, merged: Withdrawals) -> None:
    """Delete a result of read_handover(), but no list that has arrived since. Raises StoreError."""
    _HANDOVER.delete(location, merged.version)


def encode_withdrawals(withdrawals: Withdrawals) -> list[object]:
    """Return the keys and times of the active withdrawals, and then those of the ended ones."""
    fields: list[object] = []
    for selected in (withdrawals.is_withdrawn, ~withdrawals.is_withdrawn):
        fields.append(withdrawals.keys[selected].astype("<i8").tobytes())
        fields.append(withdrawals.times_us[selected].astype("<i8").tobytes())
    return fields
