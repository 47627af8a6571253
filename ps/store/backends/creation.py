"""Create a file on a remote store exclusively, so that at most one of several callers succeeds.

Most stores support conditional writes: S3 and Azure by If-None-Match, Google Cloud Storage by generation.
Some S3-compatible stores reject the condition or silently ignore it. So the first file is written twice, and
a store that honors the condition rejects the second write.

Without conditional writes, a caller succeeds if the file still holds its data SETTLE_S after writing. The
write must finish within SETTLE_S of seeing the file missing, so any overwrite happens before the other caller
checks. This needs only read-after-write consistency.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from enum import Enum, auto
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.errors import FileMissingError, StoreUnavailableError
from trilith.ps.store.backends.filesystem import http_status

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.ps.store.backends.filesystem import BoundedFilesystem

SETTLE_S = 3.0

# Two equal results establish how a store treats the condition. A single one may be a transient error.
_MOST_ATTEMPTS = 4
# The delays before retrying a write that conflicted with a concurrent one.
_PAUSES_S = (0.1, 0.3, 1.0)


class _PutResult(Enum):
    WRITTEN = auto()
    EXISTS = auto()
    UNKNOWN_CONDITION = auto()


class ExclusiveCreation:
    """A thread-safe helper that creates a file on a remote store only if the file does not exist yet."""

    def __init__(
        self,
        remote: BoundedFilesystem,
        clock: Clock | None = None,
        wait: Callable[[float], object] | None = None,
    ) -> None:
        self._remote = remote
        self._clock = clock or SystemClock()
        self._wait = wait or threading.Event().wait
        # Once the store is seen to honor the condition, it is assumed to always do so.
        self._honors_condition = False

    def create(self, name: str, path: str, data: bytes) -> bool:
        """Create a file, and return whether it now holds `data`. Raises StoreUnavailableError.

        A caller recognizes its own write by the contents, so callers with equal data may all get True.
        name: The file's name in the store, for messages. path: Its path in the filesystem.
        """
        if self._honors_condition:
            response = self._put_if_new(name, path, data)
            return response is _PutResult.WRITTEN or self._file_has_content(name, path, data)

        began_s = self._clock.monotonic_s()
        if self._remote.call(name, "written", lambda: self._remote.exists(path)):
            return self._file_has_content(name, path, data)
        # The test itself creates the file, unless another caller has done so first.
        if self._remote.condition and self._supports_conditional_put(name, path, data):
            self._honors_condition = True
            return self._file_has_content(name, path, data)

        # Without conditional writes: write, wait for any competing write, and see which one has lasted.
        self._remote.call(name, "written", lambda: self._remote.put(path, data))
        took_s = self._clock.monotonic_s() - began_s
        if took_s > SETTLE_S:
            raise StoreUnavailableError(
                f"{self._remote.url}/{name} took {took_s:.1f} s to write. This store does not support "
                f"If-None-Match, so a write must finish within {SETTLE_S:g} s to be exclusive. Try "
                "again when the store responds faster, or use a store that supports conditional writes"
            )
        self._wait(SETTLE_S)
        return self._file_has_content(name, path, data)

    def _supports_conditional_put(self, name: str, path: str, data: bytes) -> bool:
        """Return whether the store supports conditional writes, tested by writing the same file repeatedly."""
        before = None
        for _ in range(_MOST_ATTEMPTS):
            response = self._put_if_new(name, path, data)
            if response is _PutResult.EXISTS:
                return True
            # WRITTEN twice means that the store ignores the condition, and UNKNOWN_CONDITION twice that it rejects it.
            if response is before:
                break
            before = response
        return False

    def _put_if_new(self, name: str, path: str, data: bytes) -> _PutResult:
        """Write a file on the condition that it does not exist, and return the store's response."""
        remote = self._remote

        def put() -> _PutResult:
            for pause_s in (*_PAUSES_S, None):  # None marks the last attempt
                try:
                    remote.fs.pipe_file(path, data, **remote.condition)
                except FileExistsError:
                    return _PutResult.EXISTS
                except OSError as error:
                    status = http_status(error)
                    if status == 412:  # precondition failed
                        return _PutResult.EXISTS
                    if status in {400, 405, 501}:  # the server does not support the header
                        return _PutResult.UNKNOWN_CONDITION
                    if status != 409 or pause_s is None:  # 409: a concurrent write
                        raise
                    self._wait(pause_s)
                else:
                    break
            return _PutResult.WRITTEN

        try:
            return remote.call(name, "written", put)
        except StoreUnavailableError:
            # The write may have succeeded although its response was lost.
            with suppress(StoreUnavailableError):
                if self._file_has_content(name, path, data):
                    return _PutResult.WRITTEN
            raise

    def _file_has_content(self, name: str, path: str, data: bytes) -> bool:
        try:
            stored: bytes = self._remote.call(
                name, "read", lambda: self._remote.fs.cat_file(path), len(data)
            )
        except FileMissingError:
            return False
        return stored == data
