"""Recovery of a log's newest segment after its writer stopped or crashed."""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.ingest.errors import CorruptSegmentError, NewerSegmentError
from trilith.ingest.log.frame import FrameKind, next_valid_frame, read_frames
from trilith.ingest.log.producers import Producer, RecentAppends, decode_appends
from trilith.ingest.log.segment import (
    INDEXED_BYTES,
    decode_segment_header,
    encode_index_entry,
)

if TYPE_CHECKING:
    from trilith.ingest.log.frame import Frame
    from trilith.ingest.log.segment import Segment
    from trilith.ingest.log.watermark import Watermark

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class Tail:
    """The end of the valid data in a log segment file, and the writer state recovered from that data.

    `position` is that end in bytes, and `end` is the log offset after the last record.
    is_damaged: Whether some synced records are corrupt, so that the segment must not be appended to.
    identity, producers, recent: The log's ID, each producer's last append, and the segment's latest appends.
    index, indexed_at: The rebuilt contents of the index file, and the position of the last frame in it.
    """

    end: int
    position: int = 0
    is_damaged: bool = False
    identity: str = ""
    producers: dict[str, Producer] = field(default_factory=dict)
    recent: RecentAppends = field(default_factory=RecentAppends)
    index: bytes = b""
    indexed_at: int = 0


def find_valid_tail(fd: int, segment: Segment, size: int, mark: Watermark | None) -> Tail:
    """Scan a log segment of `size` bytes to find the end of its valid frames.

    An invalid frame is treated as an incomplete write, which ends the segment, unless the high watermark
    `mark` or a later frame shows that it was durable. In that case the corruption is logged and the scan
    continues. Raises NewerSegmentError, OSError, or CorruptSegmentError if the segment's first frame is
    corrupt.
    """
    tail = Tail(segment.first)
    file = str(segment.path)
    # The watermark shows that the bytes before this position were synced.
    synced_end = mark.position if mark is not None and mark.segment == segment.first else 0

    position = 0
    while position < size:
        try:
            for frame in read_frames(fd, file, position, size):
                _apply_frame(tail, frame)
            break
        except NewerSegmentError:
            raise
        except CorruptSegmentError as error:
            is_header_corrupt = tail.position == 0  # no frame has been read
            if is_header_corrupt:
                raise

            position = error.position
            was_synced = position < synced_end or _was_durable(fd, file, position, size)
            if not was_synced:
                break

            following = next_valid_frame(fd, file, position, size)
            first_lost = tail.end
            tail.is_damaged = True
            if following is None:
                # With no later frame, only the watermark shows that it was durable.
                position = tail.position = size
                tail.end = tail.end if mark is None else mark.end
            else:
                position = following.position
                tail.end = following.offset
            logger.error(  # noqa: TRY400  # the error says it all
                "%s; %d records from offset %d are lost unless you restore the file from a backup",
                error,
                tail.end - first_lost,
                first_lost,
            )

    if not tail.identity:
        raise CorruptSegmentError(file, 0, "the segment header is missing")
    return tail


def _was_durable(fd: int, file: str, position: int, size: int) -> bool:
    """Return whether a later valid frame records that the byte at `position` had been synced."""
    frame = next_valid_frame(fd, file, position, size)
    while frame is not None:
        if frame.durable > position:
            return True
        # The search starts strictly after the given byte, so pass this frame's last byte.
        last_byte = frame.position + frame.size - 1
        frame = next_valid_frame(fd, file, last_byte, size)
    return False


def _apply_frame(tail: Tail, frame: Frame) -> None:
    """Extend `tail` by a valid frame. A frame of records lists its appends in its note."""
    if frame.kind == FrameKind.START:
        start = decode_segment_header(frame)
        tail.identity = start.identity
        tail.producers.update(start.producers)
    elif frame.kind == FrameKind.RECORDS:
        for append in decode_appends(frame.note):
            last = Producer(append.sequence, frame.written_us, append.fingerprint)
            tail.producers[append.producer] = last
            tail.recent.add(append)
        if frame.position - tail.indexed_at >= INDEXED_BYTES:
            tail.index += encode_index_entry(frame.offset, frame.position)
            tail.indexed_at = frame.position
        tail.end = frame.end_offset
    tail.position = frame.position + frame.size
