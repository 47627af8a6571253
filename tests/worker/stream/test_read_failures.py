"""Whoever reads a live stream knows which of its partitions cannot be read, while the others are read on."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from tests.worker.streams import UNTIMED, ListSource
from trilith.ingest.stream.events import idle_marker_chunk
from trilith.ingest.stream.source import ReadFailures
from trilith.worker.stream.reader import StreamReader

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.ingest.stream.events import EventChunk


@dataclass
class TornSource(ListSource):
    """A live source whose partitions break off where `breaks` says. away: why it cannot be reached."""

    away: str | None = None
    is_live: bool = True

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        yield from super().read(partition, begin)
        while True:
            yield idle_marker_chunk(partition, self.sizes[partition])

    def wait(self, timeout_s: float) -> None:
        """Nothing comes any more."""

    def unreadable_reason(self) -> str | None:
        return self.away


def count_until_idle(source: TornSource, unread: ReadFailures) -> int:
    """How many records are read until there are no more."""
    reader = StreamReader(
        source,
        UNTIMED,
        columns=("value",),
        batch_size=4,
        is_over=lambda: True,
        on_broken=unread.record,
    )
    return sum(batch.end - batch.begin for batch in reader.read([*source.sizes], [{}]))


def test_partition_failure_is_reported_until_the_next_attempt() -> None:
    source = TornSource({"a": 8, "b": 8}, breaks={"b": 4})
    unread = ReadFailures(source)
    assert unread() is None
    assert count_until_idle(source, unread) == 12
    assert unread() == "b at record 4: torn"
    source.breaks.clear()
    unread.clear()
    assert count_until_idle(source, unread) == 16
    assert unread() is None


def test_unreachable_source_reports_its_own_failure() -> None:
    source = TornSource({"a": 8}, away="no broker answers")
    assert ReadFailures(source)() == "no broker answers"
