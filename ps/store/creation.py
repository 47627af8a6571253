"""Exclusive creation on a remote store: of several callers one succeeds, whatever the store can do.

Most stores create a file on the condition that there is none: S3 and Azure by If-None-Match, Google Cloud Storage by a
generation. Some that speak S3 refuse the condition, others ignore it without a word. So the first file is written
twice: a store that heeds the condition refuses the second time.

Where it is not heeded, a file counts as created if it still holds the caller's data SETTLE_S after it was written. It
must be written within SETTLE_S of the moment in which it was seen to be missing, or the caller gives up. So a caller
who replaces another's file does it before the other looks, and two never succeed. That takes a store that answers a
read with what was written last, and nothing else.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from enum import Enum, auto
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.errors import FileMissingError, StoreUnavailableError
from trilith.ps.store.filesystem import http_status

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.ps.store.filesystem import BoundedFilesystem

SETTLE_S = 3.0

# Two equal answers settle what a store does with the condition; one may be a fault that passes.
_MOST_ATTEMPTS = 4
# Pauses before a write is repeated that met another at the same moment.
_PAUSES_S = (0.1, 0.3, 1.0)


class _Answer(Enum):
    WRITTEN = auto()
    EXISTS = auto()
    UNKNOWN_CONDITION = auto()


class ExclusiveCreation:
    """Creates files on one store. Safe to use from several threads. wait: stands still for so many seconds."""

    def __init__(
        self,
        remote: BoundedFilesystem,
        clock: Clock | None = None,
        wait: Callable[[float], object] | None = None,
    ) -> None:
        self._remote = remote
        self._clock = clock or SystemClock()
        self._wait = wait or threading.Event().wait
        # As far as is known; what is heeded once always is.
        self._heeds_condition = False

    def create(self, name: str, path: str, data: bytes) -> bool:
        """Write a file that does not exist; False if it does, with other data. Raises StoreUnavailableError."""
        if self._heeds_condition:
            answer = self._put_if_new(name, path, data)
            return answer is _Answer.WRITTEN or self._holds(name, path, data)
        began_s = self._clock.monotonic_s()
        if self._remote.call(name, "written", lambda: self._remote.exists(path)):
            return self._holds(name, path, data)
        if self._remote.condition and self._is_condition_heeded(name, path, data):
            self._heeds_condition = True
            return self._holds(name, path, data)
        self._remote.call(name, "written", lambda: self._remote.put(path, data))
        took_s = self._clock.monotonic_s() - began_s
        if took_s > SETTLE_S:
            raise StoreUnavailableError(
                f"{self._remote.url}/{name} took {took_s:.1f} s to write. This store does not heed If-None-Match, so "
                f"that only a file written within {SETTLE_S:g} s is sure to be nobody else's: try again once it "
                "answers faster, or use a store that heeds it"
            )
        self._wait(SETTLE_S)
        return self._holds(name, path, data)

    def _is_condition_heeded(self, name: str, path: str, data: bytes) -> bool:
        """Write the file until the store refuses because it exists, or has answered otherwise twice."""
        before = None
        for _ in range(_MOST_ATTEMPTS):
            answer = self._put_if_new(name, path, data)
            if answer is _Answer.EXISTS:
                return True
            if answer is before:
                break
            before = answer
        return False

    def _put_if_new(self, name: str, path: str, data: bytes) -> _Answer:
        remote = self._remote

        def put() -> _Answer:
            for pause_s in (*_PAUSES_S, None):
                try:
                    remote.fs.pipe_file(path, data, **remote.condition)
                except FileExistsError:
                    return _Answer.EXISTS
                except OSError as error:
                    status = http_status(error)
                    if status == 412:  # the condition does not hold
                        return _Answer.EXISTS
                    if status in {400, 405, 501}:  # a header that the server does not know
                        return _Answer.UNKNOWN_CONDITION
                    if status != 409 or pause_s is None:  # 409: another write at the same moment
                        raise
                    self._wait(pause_s)
                else:
                    break
            return _Answer.WRITTEN

        try:
            return remote.call(name, "written", put)
        except StoreUnavailableError:
            # The answer may have been lost, not the file.
            with suppress(StoreUnavailableError):
                if self._holds(name, path, data):
                    return _Answer.WRITTEN
            raise

    def _holds(self, name: str, path: str, data: bytes) -> bool:
        """Whether the file is there and has these data."""
        try:
            found: bytes = self._remote.call(
                name, "read", lambda: self._remote.fs.cat_file(path), len(data)
            )
        except FileMissingError:
            return False
        return found == data
