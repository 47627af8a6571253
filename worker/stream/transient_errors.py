"""Retries for live partitions after transient errors, such as a hung network file system."""

from __future__ import annotations

import errno
import logging
from typing import TYPE_CHECKING

from trilith.ingest.errors import SourceError
from trilith.ingest.stream.closing import close_stream
from trilith.ingest.stream.events import idle_marker_chunk

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.ingest.stream.events import EventChunk

logger = logging.getLogger(__name__)

_TRANSIENT_ERRNOS = frozenset(
    {
        errno.EIO,
        errno.EAGAIN,
        errno.EBUSY,
        errno.ESTALE,
        errno.ETIMEDOUT,
        errno.ECONNREFUSED,
        errno.ECONNRESET,
        errno.ECONNABORTED,
        errno.ENOTCONN,
        errno.EHOSTDOWN,
        errno.EHOSTUNREACH,
        errno.ENETDOWN,
        errno.ENETUNREACH,
        errno.ENETRESET,
    }
)
# The backoff between attempts, counted in idle polls, doubles up to this limit of about a second.
_MOST_IDLE_POLLS = 64


def is_transient(error: BaseException | None) -> bool:
    """Return whether an error comes from the machine or the network instead of the data."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in _TRANSIENT_ERRNOS:
            return True
        error = error.__cause__
    return False


def read_with_retries(
    read: Callable[[int], Iterator[EventChunk]],
    partition: str,
    begin: int,
    *,
    most_attempts: int | None = None,
) -> Iterator[EventChunk]:
    """Yield a live partition's chunks from offset `begin`, and empty chunks while retrying I/O errors.

    Raises SourceError for other errors, or after `most_attempts` failures at the same offset.
    """
    attempts = 0
    while True:
        chunks = read(begin)
        try:
            for chunk in chunks:
                begin = chunk.span.end
                attempts = 0
                yield chunk
        except SourceError as error:
            attempts += 1
            if not is_transient(error) or attempts == most_attempts:
                raise
            if attempts == 1:
                logger.warning("%s; retrying", error)
        else:
            return
        finally:
            close_stream(chunks)

        # The reader waits briefly after each idle marker. The inner limit only keeps the power of two small.
        idle_polls = min(1 << min(attempts, 10), _MOST_IDLE_POLLS)
        for _ in range(idle_polls):
            yield idle_marker_chunk(partition, begin, is_silent=True)
