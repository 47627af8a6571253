"""The stored list of a job's withdrawn items, which belongs to no checkpoint.

Each version is a new file, and the highest version counts. A version starts with its writer's fencing token, so a
delayed write of a replaced coordinator cannot undo a withdrawal.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import CorruptFileError, FileMissingError
from trilith.ps.block.fields import FieldReader
from trilith.ps.store.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.names import WITHDRAWALS, parse_withdrawals_version, withdrawals_name
from trilith.ps.withdrawals import Withdrawals

if TYPE_CHECKING:
    from trilith.ps.store.location import Location

_CHANGES_PER_TERM = 1 << 32
# A writer may delete the listed file before it is read.
_ATTEMPTS = 20


def read_withdrawals(location: Location, known: Withdrawals | None = None) -> Withdrawals:
    """Return the newest withdrawals, which may be the `known` ones. Raises StoreError."""
    known, attempts = known or Withdrawals(), _ATTEMPTS
    while (version := max(stored_versions(location), default=0)) > known.version:
        try:
            return read_version(location, version)
        except FileMissingError:
            if not (attempts := attempts - 1):
                raise
        except CorruptFileError as error:
            remedy = "restore it from a backup, or delete it and withdraw the items again"
            raise CorruptFileError(error.name, f"the file is corrupt; {remedy}") from error
    return known


def read_version(location: Location, version: int) -> Withdrawals:
    """Read and verify one version. Raises StoreError."""
    name = withdrawals_name(version)
    payload = decode_record(FileKind.WITHDRAWALS, location.read(name), name)
    fields = FieldReader(name, payload, "withdrawals", 2)
    keys, times_us = fields.read_bytes(), fields.read_bytes()
    if len(keys) != len(times_us) or len(keys) % 8:
        raise fields.corruption_error("does not have one time for each item")
    return Withdrawals(np.frombuffer(keys, "<i8"), np.frombuffer(times_us, "<i8"), version)


def write_withdrawals(location: Location, withdrawals: Withdrawals, term: int) -> Withdrawals:
    """Store the withdrawals, delete older versions, and return them with their stored version.

    term: The fencing token with which the writer acquired the store. Raises StoreUnavailableError.
    """
    version = max(withdrawals.version, term * _CHANGES_PER_TERM)
    arrays = withdrawals.keys, withdrawals.times_us
    record = encode_record(
        FileKind.WITHDRAWALS, [array.astype("<i8").tobytes() for array in arrays]
    )
    location.write(withdrawals_name(version), [record])
    location.delete([withdrawals_name(old) for old in stored_versions(location) if old < version])
    return replace(withdrawals, version=version)


def stored_versions(location: Location) -> list[int]:
    versions = (parse_withdrawals_version(info.name) for info in location.list(WITHDRAWALS))
    return [version for version in versions if version is not None]
