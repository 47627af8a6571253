"""What the partitions of logs are called: NAME@IDENTITY+FIRST.

The log's record FIRST is record 0 of the partition; 0 is left out. So a job that goes on finds its place wherever it
reads, and takes no new log for an old one.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from trilith.ingest.sources.file_source import natural_key

if TYPE_CHECKING:
    from collections.abc import Collection

_PARTITION = re.compile(r".*@(?P<identity>[0-9a-f]{12})(?:\+(?P<first>[0-9]+))?", re.DOTALL)


def partition_name(log: str, identity: str, first: int) -> str:
    """The partition of a log that begins with its record `first`."""
    return f"{log}@{identity}" + (f"+{first}" if first else "")


def log_of(partition: str) -> tuple[str, int] | None:
    """The identity of a partition's log, and which of its records is the partition's first; None: it has none."""
    found = _PARTITION.fullmatch(partition)
    return None if found is None else (found["identity"], int(found["first"] or 0))


class LogNames:
    """The partitions of some logs by the logs' identities. A partition keeps the name it was begun under."""

    def __init__(self) -> None:
        self._names: dict[str, str] = {}

    def __contains__(self, identity: str) -> bool:
        return identity in self._names

    def __getitem__(self, identity: str) -> str:
        return self._names[identity]

    def add(self, log: str, identity: str, first: int) -> None:
        """Name the partition of a log that is new here."""
        self._names.setdefault(identity, partition_name(log, identity, first))

    def keep_to(self, known: Collection[str]) -> None:
        """Call partitions by the names under which they are known."""
        for partition in known:
            found = log_of(partition)
            if found is not None and found[0] in self._names:
                self._names[found[0]] = partition

    def in_order(self) -> list[str]:
        """All partitions, as people count."""
        return sorted(self._names.values(), key=natural_key)
