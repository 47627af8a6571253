"""Wake-ups from the log writers of this process, so that its readers need not poll."""

from __future__ import annotations

import os
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

# The waiting readers of each log that this process writes, by log identity.
_waiting: dict[str, set[threading.Event]] = {}
os.register_at_fork(after_in_child=_waiting.clear)


def register_writer(identity: str) -> None:
    """Record that this process writes a log, and will call wake_readers() whenever records become readable."""
    _waiting.setdefault(identity, set())


def unregister_writer(identity: str) -> None:
    """Record that this process no longer writes a log."""
    _waiting.pop(identity, None)


def has_local_writer(identity: str) -> bool:
    """Return whether this process writes a log."""
    return identity in _waiting


def wake_readers(identity: str) -> None:
    """Wake the readers that wait for a log."""
    for event in tuple(_waiting.get(identity, ())):
        event.set()


@contextmanager
def subscribe_to_appends(identities: Iterable[str]) -> Iterator[threading.Event | None]:
    """Provide an event that is set when one of the logs grows, or None unless this process writes them all."""
    readers_by_log = [_waiting.get(identity) for identity in identities]
    local_logs = [readers for readers in readers_by_log if readers is not None]
    if not local_logs or len(local_logs) < len(readers_by_log):
        yield None
        return

    event = threading.Event()
    for readers in local_logs:
        readers.add(event)
    try:
        yield event
    finally:
        for readers in local_logs:
            readers.discard(event)
