"""Faults that pass, as where a network file system hangs: a live partition is read on after them."""

from __future__ import annotations

import errno
import logging
from typing import TYPE_CHECKING

from trilith.ingest.errors import SourceError
from trilith.ingest.stream.events import close_stream, quiet_chunk

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.ingest.stream.events import EventChunk

logger = logging.getLogger(__name__)

_PASSING = frozenset(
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
# Between two attempts a partition is passed over, twice as often each time, and this often at most: about a second.
_MOST_PASSED_OVER = 64


def is_passing(error: BaseException | None) -> bool:
    """Whether the machine or the network is at fault, and not what is read."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in _PASSING:
            return True
        error = error.__cause__
    return False


def read_on(
    read: Callable[[int], Iterator[EventChunk]],
    partition: str,
    begin: int,
    *,
    most_attempts: int | None = None,
) -> Iterator[EventChunk]:
    """The chunks of a live partition from `begin` on. While it cannot be read, it is silent.

    read: its chunks from an offset on. most_attempts: so often it is tried where it stands; None: for ever. Raises SourceError
    for faults that do not pass.
    """
    attempts = 0
    while True:
        chunks = read(begin)
        try:
            for chunk in chunks:
                begin, attempts = chunk.span.end, 0
                yield chunk
        except SourceError as error:
            attempts += 1
            if not is_passing(error) or attempts == most_attempts:
                raise
            if attempts == 1:
                logger.warning("%s; it is tried again", error)
        else:
            return
        finally:
            close_stream(chunks)
        for _ in range(min(1 << min(attempts, 10), _MOST_PASSED_OVER)):
            yield quiet_chunk(partition, begin, is_silent=True)
