"""What a log's newest segment holds, after its writer ended in any way."""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import msgpack

from trilith.ingest.errors import CorruptSegmentError, NewerSegmentError
from trilith.ingest.log.frame import Kind, next_frame, read_frames
from trilith.ingest.log.segment import INDEXED_BYTES, Producer, index_entry, start_of

if TYPE_CHECKING:
    from trilith.ingest.log.frame import Frame
    from trilith.ingest.log.segment import Segment
    from trilith.ingest.log.watermark import Watermark

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class Tail:
    """Where a segment's whole frames end, and what they tell.

    position: in bytes; end: the offset after the last record. is_damaged: durable records before that were
    changed, so that nothing may be appended here. index: its sparse index, anew.
    """

    end: int
    position: int = 0
    is_damaged: bool = False
    identity: str = ""
    producers: dict[str, Producer] = field(default_factory=dict)
    index: bytes = b""
    indexed_at: int = 0


def read_tail(fd: int, segment: Segment, size: int, mark: Watermark | None) -> Tail:
    """Read a segment of so many bytes to its last whole frame. mark: the log's watermark.

    A frame that is not whole is torn if it was never durable: neither the watermark nor a later frame says
    so. The tail begins with it. Otherwise it was damaged later, which is logged; what follows it counts.
    Raises NewerSegmentError; CorruptSegmentError where the beginning is damaged; OSError.
    """
    tail, file = Tail(segment.first), str(segment.path)
    durable = mark.position if mark is not None and mark.segment == segment.first else 0
    at = 0
    while at < size:
        try:
            for frame in read_frames(fd, file, at, size):
                _take(tail, frame)
            break
        except NewerSegmentError:
            raise
        except CorruptSegmentError as error:
            if tail.position == 0:
                raise
            at = error.position
            if at >= durable and not _was_durable(fd, file, at, size):
                break
            following = next_frame(fd, file, at, size)
            before, tail.is_damaged = tail.end, True
            if following is None:
                # Only the watermark can tell then that it was durable.
                at = tail.position = size
                tail.end = tail.end if mark is None else mark.end
            else:
                at, tail.end = following.position, following.offset
            logger.error(  # noqa: TRY400  # the error says it all
                "%s; its %d records from %d on are lost, unless the file comes back from a copy",
                error,
                tail.end - before,
                before,
            )
    if not tail.identity:
        raise CorruptSegmentError(file, 0, "it does not begin as a segment does")
    return tail


def _was_durable(fd: int, file: str, position: int, size: int) -> bool:
    """Whether a later frame says that this position was durable when it was written."""
    frame = next_frame(fd, file, position, size)
    while frame is not None:
        if frame.durable > position:
            return True
        frame = next_frame(fd, file, frame.position + frame.size - 1, size)
    return False


def _take(tail: Tail, frame: Frame) -> None:
    if frame.kind == Kind.START:
        start = start_of(frame)
        tail.identity = start.identity
        tail.producers.update(start.producers)
    elif frame.kind == Kind.RECORDS:
        for name, sequence in msgpack.unpackb(frame.note):
            tail.producers[name] = Producer(sequence, frame.written_us)
        if frame.position - tail.indexed_at >= INDEXED_BYTES:
            tail.index += index_entry(frame.offset, frame.position)
            tail.indexed_at = frame.position
        tail.end = frame.end
    tail.position = frame.position + frame.size
