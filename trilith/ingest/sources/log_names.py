"""The base class of sources that read event logs, and their partition names.

A name has the form NAME@IDENTITY+FIRST. IDENTITY is the log's unique ID, so a new log is never mistaken for an
old one with the same name. FIRST is the log offset at which the partition starts, and "+0" is omitted.
"""

from __future__ import annotations

import re
from abc import abstractmethod
from typing import TYPE_CHECKING

from trilith.ingest.sources.file_source import natural_key
from trilith.ingest.stream.source import PREVIEWED_RECORDS, Source

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from trilith.ingest.stream.events import EventChunk

_PARTITION = re.compile(r".*@(?P<identity>[0-9a-f]{12})(?:\+(?P<first>[0-9]+))?", re.DOTALL)


def partition_name(log: str, identity: str, first: int) -> str:
    """Return the partition name NAME@IDENTITY+FIRST for an event log that is read from offset `first`."""
    return f"{log}@{identity}" + (f"+{first}" if first else "")


def parse_log_partition(partition: str) -> tuple[str, int] | None:
    """Parse a partition name into (log ID, first offset), or return None if it has another format."""
    match = _PARTITION.fullmatch(partition)
    return None if match is None else (match["identity"], int(match["first"] or 0))


class EventLogSource(Source):
    """A source with one partition per event log. A partition keeps its name when the logs are listed again."""

    may_grow = has_retention = True

    def __init__(self, *, follow: bool) -> None:
        self.is_live = follow
        # The partition names, by log identity.
        self._names: dict[str, str] = {}

    def partitions(self) -> Sequence[str]:
        return sorted(self._names.values(), key=natural_key)

    def match_partitions(self, known: Collection[str]) -> list[str]:
        """Reuse the partition names from an earlier run, so that its saved offsets stay valid."""
        for partition in known:
            parsed = parse_log_partition(partition)
            if parsed is not None and parsed[0] in self._names:
                self._names[parsed[0]] = partition
        return []

    def preview(self, partition: str) -> Iterator[EventChunk]:
        for chunk in self._read_chunks(partition, 0, follow=False):
            yield chunk
            if chunk.span.end >= PREVIEWED_RECORDS:
                return

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        return self._read_chunks(partition, begin, follow=self.is_live)

    @abstractmethod
    def _read_chunks(self, partition: str, begin: int, *, follow: bool) -> Iterator[EventChunk]:
        """Yield chunks from the offset `begin`. Stop at the log's current end, unless `follow` is set."""

    def _add_partition(self, log: str, identity: str, first: int) -> None:
        """Add a partition that starts at the log's offset `first`, unless the log already has a partition."""
        self._names.setdefault(identity, partition_name(log, identity, first))
