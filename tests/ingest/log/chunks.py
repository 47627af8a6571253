"""The numbers of records, out of chunks of a log."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from trilith.ingest.stream.events import EventChunk


def numbers(chunks: Iterable[EventChunk], begin: int = 0) -> list[int]:
    """The numbers of the records; chunks follow one another from `begin` on."""
    found: list[Any] = []
    for chunk in chunks:
        assert chunk.span.begin == begin
        begin = chunk.span.end
        assert chunk.offsets.tolist() == list(range(begin - chunk.columns.num_rows, begin))
        found += chunk.columns["n"].to_pylist() if chunk.columns.num_rows else []
    return found


def read_until_idle(chunks: Iterator[EventChunk]) -> list[int]:
    """What a live source has at present."""
    found: list[Any] = []
    for chunk in chunks:
        if chunk.is_idle_marker:
            return found
        found += chunk.columns["n"].to_pylist()
    raise AssertionError("a live source ended")
