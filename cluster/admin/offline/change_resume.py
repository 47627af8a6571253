"""Pass a consumer's state from one export of changes to the next."""

from __future__ import annotations

import json
import logging
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import CorruptFileError, FileMissingError, ForeignFileError, SpecError
from trilith.cluster.admin.offline.change_version import (
    ChangeVersion,
    format_version,
    parse_version,
)
from trilith.ps.block.fields import FieldReader
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.reading.expiry_schedule import ExpirySchedule

if TYPE_CHECKING:
    from trilith.cluster.admin.offline.change_source import KnownSchedules
    from trilith.ps.store.location import Location

logger = logging.getLogger(__name__)

DESCRIPTION = "changes.json"
SCHEDULES = "expiry.schedule"


def read_version(export: Location) -> str:
    """Return the version of a complete export. Raises SpecError or StoreError."""
    try:
        version: str = json.loads(export.read(DESCRIPTION))["version"]
    except (FileMissingError, ValueError, TypeError, KeyError) as error:
        raise SpecError(
            f"{export.url} is neither a version nor a complete export of changes with {DESCRIPTION}; give "
            "the folder or the version of the last export, or --since start"
        ) from error
    return version


def write_schedules(export: Location, known: KnownSchedules) -> None:
    """Store the rows that expire next. Raises StoreError."""
    entries = [
        [
            format_version(version),
            table,
            schedule.horizon_s,
            schedule.fids.data,
            schedule.expiry_s.data,
        ]
        for version, schedules in known.items()
        for table, schedule in schedules.items()
    ]
    export.write(SCHEDULES, [encode_record(FileKind.EXPIRY_SCHEDULES, [entries])])


def read_schedules(export: Location) -> KnownSchedules:
    """Return the result of write_schedules(), or nothing if its file is unusable. Raises StoreError."""
    try:
        payload = decode_record(FileKind.EXPIRY_SCHEDULES, export.read(SCHEDULES), SCHEDULES)
    except (FileMissingError, CorruptFileError, ForeignFileError) as error:
        logger.warning("%s; this export may have to scan the tables for expired rows", error)
        return {}

    known: dict[ChangeVersion, dict[str, ExpirySchedule]] = {}
    for entry in FieldReader(SCHEDULES, payload, "schedules").read_entries("schedule", 5):
        version = parse_version(entry.read_str())
        table = entry.read_str()
        horizon_s = entry.read_int()
        fids = np.frombuffer(entry.read_bytes(), np.uint64)
        expiry_s = np.frombuffer(entry.read_bytes(), np.int64).copy()
        known.setdefault(version, {})[table] = ExpirySchedule(horizon_s, fids, expiry_s)
    return known
