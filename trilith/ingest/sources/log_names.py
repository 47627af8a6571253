"""The partition names under which event logs are read, in the form NAME@IDENTITY+FIRST.

IDENTITY is the log's unique ID, so a new log is never mistaken for an old one with the same name. FIRST is
the log offset at which the partition starts, and "+0" is omitted.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from trilith.ingest.sources.file_source import natural_key

if TYPE_CHECKING:
    from collections.abc import Collection

_PARTITION = re.compile(r".*@(?P<identity>[0-9a-f]{12})(?:\+(?P<first>[0-9]+))?", re.DOTALL)


def partition_name(log: str, identity: str, first: int) -> str:
    """Return the partition name NAME@IDENTITY+FIRST for an event log that is read from offset `first`."""
    return f"{log}@{identity}" + (f"+{first}" if first else "")


def parse_log_partition(partition: str) -> tuple[str, int] | None:
    """Parse a partition name into (log ID, first offset), or return None if it has another format."""
    found = _PARTITION.fullmatch(partition)
    return None if found is None else (found["identity"], int(found["first"] or 0))


class LogNames:
    """The partition names of logs, by log identity. A partition keeps the name that it started with."""

    def __init__(self) -> None:
        self._names: dict[str, str] = {}

    def __contains__(self, identity: str) -> bool:
        return identity in self._names

    def __getitem__(self, identity: str) -> str:
        return self._names[identity]

    def add(self, log: str, identity: str, first: int) -> None:
        """Assign a partition name to a log, unless it already has one."""
        self._names.setdefault(identity, partition_name(log, identity, first))

    def reuse_partition_names(self, known: Collection[str]) -> None:
        """Reuse the partition names from an earlier run, so that its saved offsets stay valid."""
        for partition in known:
            found = parse_log_partition(partition)
            if found is not None and found[0] in self._names:
                self._names[found[0]] = partition

    def sorted_names(self) -> list[str]:
        """Return all partition names in natural order."""
        return sorted(self._names.values(), key=natural_key)
