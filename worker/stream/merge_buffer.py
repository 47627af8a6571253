"""The records of one partition that the event-time merge has read, but not merged yet."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.arrow import decode_columns
from trilith.ingest.errors import SourceError
from trilith.ingest.record_sizes import memory_bytes, record_sizes, size_bounds
from trilith.ingest.stream.closing import close_stream
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.ingest.stream.event_times import TimedChunk
    from trilith.ingest.stream.spill import Spill, Spilled

# A position in the merged order: a sort key, and the rank of a partition, which breaks ties.
Limit = tuple[int, int]
# The size of a number, which stands for each column in the size of a piece.
_VALUE_BYTES = 8


@dataclass(frozen=True, slots=True)
class MergeInput:
    """One input partition of the event-time merge. `open` yields its chunks from offset `begin` or later.

    earliest: A lower bound on its event times. The partition is not opened until the merge reaches that time.
    """

    partition: str
    begin: int
    earliest: int
    open: Callable[[int], Iterator[TimedChunk]]


class Share(NamedTuple):
    """How much a partition may keep if its whole chunk does not fit.

    records, size_bytes: The limits of each piece, of which one is in memory. A piece has at least one record.
    spilled_bytes: The limit of its further pieces in the temporary file.
    may_close: Whether the partition may be closed between reads.
    """

    records: int
    size_bytes: int
    spilled_bytes: int
    may_close: bool


class MergeBuffer:
    """A partition's buffered records, which grow by one piece at a time. `rank` breaks ties between partitions.

    start: The position at which the merge must open the partition.
    horizon: The position of the last buffered record, up to which the partition's records are known.
    last_records, last_bytes: The size of the latest piece.
    is_quiet: Whether the last poll returned no records.
    has_ended: Whether the partition has no records beyond the buffered ones.
    """

    def __init__(self, rank: int, feed: MergeInput, spill: Spill) -> None:
        self.rank = rank
        self.feed = feed
        self.start: Limit = (feed.earliest, rank)
        self.horizon = self.start
        self.last_records = 0
        self.last_bytes = 0
        self.is_quiet = False
        self.has_ended = False

        self._spill = spill
        self._chunks: Iterator[TimedChunk] | None = None
        # The pieces in memory, and those that follow them in the temporary file.
        self._waiting: deque[TimedChunk] = deque()
        self._spilled: deque[Spilled[TimedChunk]] = deque()
        # The pieces of one chunk that follow these, and for which the temporary file had no space.
        self._unspilled: deque[TimedChunk] = deque()
        # The offset that follows all pieces, and whether it is the partition's end.
        self._read_end = feed.begin
        self._is_read_to_end = False

    @property
    def is_open(self) -> bool:
        return self._chunks is not None

    @property
    def is_empty(self) -> bool:
        return not self._waiting

    def extend(self, share_for: Callable[[int], Share | None]) -> None:
        """Buffer the next piece, or set `is_quiet` or `has_ended`. Raises SourceError.

        share_for: Given a chunk's size in bytes, returns None if the partition may keep it, or else its share.
        """
        self.is_quiet = False
        if self._spilled:
            self._append(self._spilled.popleft().load())
            return
        if self._unspilled:
            self._append(self._unspilled.popleft())
            return

        if self._chunks is None and not self._is_read_to_end:
            self._chunks = self.feed.open(self._read_end)
        chunk = None if self._chunks is None else next(self._chunks, None)
        if self._chunks is None or chunk is None:
            self.has_ended = True
            self.close()
        elif chunk.chunk.is_idle_marker:
            self.is_quiet = True
        elif (share := share_for(memory_bytes(chunk.chunk.columns))) is None:
            self._read_end = chunk.chunk.span.end
            self._append(chunk)
        else:
            # The pieces before an error are delivered first. The next read will raise the same error again.
            chunks = chain([chunk], self._chunks)
            with suppress(SourceError):
                if share.may_close:
                    self._read_ahead(chunks, share)
                else:
                    self._read_until_idle(chunks, share)
                    return
            self.close()

    def take_up_to(self, limit: Limit) -> list[TimedChunk]:
        """Remove and return the buffered records that sort at or before `limit`."""
        key, rank = limit
        taken = []
        while self._waiting:
            piece = self._waiting[0]
            # Records with exactly this key count only if this partition wins the tie.
            count = int(piece.keys.searchsorted(key, "right" if self.rank <= rank else "left"))
            if count < len(piece.keys):
                if count:
                    begin = piece.chunk.span.begin
                    taken.append(piece.slice_offsets(begin, begin + count))
                    self._waiting[0] = piece.slice_offsets(begin + count, None)
                break
            taken.append(self._waiting.popleft())
        return taken

    def close(self) -> None:
        close_stream(self._chunks)
        self._chunks = None

    def _append(self, piece: TimedChunk) -> None:
        # The keys are a running maximum, but a partition that is opened again has forgotten its earlier ones.
        last_key, _ = self.horizon
        if piece.keys[0] < last_key:
            piece = replace(piece, keys=np.maximum(piece.keys, last_key))

        self._waiting.append(piece)
        self.horizon = (int(piece.keys[-1]), self.rank)
        self.last_records = len(piece.keys)
        self.last_bytes = memory_bytes(piece.chunk.columns)

    def _read_ahead(self, chunks: Iterator[TimedChunk], share: Share) -> None:
        """Buffer one piece, and write further ones to the temporary file, as far as it has space.

        Opening a text file again scans it from its start. Each read therefore covers at least as many records as all
        earlier reads, which keeps the total work linear.
        """
        begin = self._read_end
        wanted_end = begin + max(begin - self.feed.begin, DEFAULT_CHUNK_ROWS)
        spilled_bytes = 0
        for chunk in chunks:
            if chunk.chunk.is_idle_marker:
                return
            for piece in _split_into_pieces(chunk, share):
                if self._read_end == begin:
                    self._append(piece.copy())
                else:
                    spilled = (
                        self._spill.put(piece) if spilled_bytes < share.spilled_bytes else None
                    )
                    if spilled is None:
                        return
                    self._spilled.append(spilled)
                    spilled_bytes += spilled.size_bytes
                self._read_end = piece.chunk.span.end
            if self._read_end >= wanted_end:
                return
        self._is_read_to_end = True

    def _read_until_idle(self, chunks: Iterator[TimedChunk], share: Share) -> None:
        """Buffer one piece of a partition that stays open, and write further ones to the temporary file.

        A reader holds its latest chunk until it is idle, so this reads to the current end if the share allows that. It
        stops only between chunks, because an open partition cannot read a record again.
        """
        begin = self._read_end
        spilled_bytes = 0
        for chunk in chunks:
            if chunk.chunk.is_idle_marker:
                return
            for piece in _split_into_pieces(chunk, share):
                if self._read_end == begin:
                    self._append(piece.copy())
                elif not self._unspilled and (spilled := self._spill.put(piece)) is not None:
                    self._spilled.append(spilled)
                    spilled_bytes += spilled.size_bytes
                else:
                    self._unspilled.append(piece)
                self._read_end = piece.chunk.span.end
            if self._unspilled or spilled_bytes >= share.spilled_bytes:
                return


def _split_into_pieces(timed: TimedChunk, share: Share) -> Iterator[TimedChunk]:
    """Split a chunk into pieces that each fit a share, and that refer to no dictionary or order of the whole file."""
    columns = decode_columns(timed.chunk.columns)
    chunk = replace(timed.chunk, columns=columns, written_us=None, order=None, keys=None)
    timed = replace(timed, chunk=chunk)

    first = chunk.span.begin
    sizes = np.zeros(len(timed.keys), np.int64)
    sizes[chunk.offsets - first] = record_sizes(columns) + _VALUE_BYTES * columns.num_columns
    for begin, end in size_bounds(sizes, share.size_bytes, share.records):
        yield timed.slice_offsets(first + begin, first + end)
