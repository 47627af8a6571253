"""The stored names of a topic's partitions, which include the offsets at which the job began to read them.

A checkpoint has an offset only for a partition that the job has trained on. Without this file, a restart would
choose a later start for a quiet partition, and so skip the messages that arrived in between.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.block.fields import FieldReader
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.names import PARTITIONS

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.ps.store.location import Location


def read_partition_names(location: Location) -> list[str]:
    """Return the stored names. Raises StoreError, such as FileMissingError if the job has listed no topic."""
    payload = decode_record(FileKind.PARTITIONS, location.read(PARTITIONS), PARTITIONS)
    fields = FieldReader(PARTITIONS, payload, "partitions", 1)
    return [entry.read_str() for entry in fields.read_entries("partition", 1)]


def write_partition_names(location: Location, names: Iterable[str]) -> None:
    """Atomically replace the stored names. Raises StoreUnavailableError."""
    entries = [[name] for name in names]
    location.write(PARTITIONS, [encode_record(FileKind.PARTITIONS, [entries])])
