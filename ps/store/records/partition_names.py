"""The stored names of a topic's partitions, which include the offsets at which the job began to read them.

A checkpoint has an offset only for a partition that the job has trained on. Without this file, a restart would
choose a later start for a quiet partition, and so skip the messages that arrived in between.

The file also has the ID of each topic, by which a restart notices that the topic was recreated.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.ps.block.fields import FieldReader
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.names import PARTITIONS

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ps.store.location import Location


class PartitionNames(NamedTuple):
    """The names of a stream's partitions, and the ID of each topic that has been read, by the topic's name."""

    names: Sequence[str]
    stream_ids: Mapping[str, str]


def read_partition_names(location: Location) -> PartitionNames:
    """Return the stored names. Raises StoreError, such as FileMissingError if the job has listed no topic."""
    payload = decode_record(FileKind.PARTITIONS, location.read(PARTITIONS), PARTITIONS)
    fields = FieldReader(PARTITIONS, payload, "partitions")
    names = [entry.read_str() for entry in fields.read_entries("partition", 1)]
    # Earlier releases stored no IDs.
    topics = fields.read_named_entries("topic", 2) if fields.length > 1 else ()
    return PartitionNames(names, {topic: entry.read_str() for topic, entry in topics})


def write_partition_names(location: Location, partitions: PartitionNames) -> None:
    """Atomically replace the stored names. Raises StoreUnavailableError."""
    names = [[name] for name in partitions.names]
    topics = [list(entry) for entry in sorted(partitions.stream_ids.items())]
    location.write(PARTITIONS, [encode_record(FileKind.PARTITIONS, [names, topics])])
