"""The secret by which frozen servers prove to each other that they can read the store (docs/design/replicas.md#parts)."""

from __future__ import annotations

import hashlib
import hmac
import math
import threading
from contextlib import suppress
from typing import TYPE_CHECKING

from trilith.base.errors import FileMissingError, TrilithError
from trilith.ps.store.inventory import manifest_file_names

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.clock import Clock
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest

# Each file has a checksum of its whole content within this many bytes of its end.
_TAIL_BYTES = 32
# Callers with a wrong secret must not be able to keep the store busy.
_REFRESH_S = 5.0


class StoreSecret:
    """The secrets of a server's own checkpoint, and of the one that a server would load now. Thread-safe.

    They differ once compaction or erasure has rewritten the files, although the servers still fit together.
    """

    def __init__(
        self,
        location: Location,
        manifest: Manifest,
        choose_again: Callable[[], Manifest],
        clock: Clock,
    ) -> None:
        """Derive the secret of `manifest`, which `choose_again` has chosen. Raises StoreError."""
        self._location = location
        self._choose_again = choose_again
        self._clock = clock
        self._refresh_lock = threading.Lock()
        self._refreshed_s = -math.inf
        self._own = _derive_secret(location, manifest)
        self.values: tuple[bytes, ...] = (self._own,)

    def admits(self, offered: Sequence[bytes]) -> bool:
        """Return whether a caller has one of the secrets. The store is read again before the caller is denied."""
        if not self._matches(offered):
            self.refresh()
        return self._matches(offered)

    def refresh(self) -> None:
        """Read the store's current secret, unless that was done recently or the store is unreadable."""
        if not self._refresh_lock.acquire(blocking=False):
            return
        try:
            if self._clock.monotonic_s() >= self._refreshed_s + _REFRESH_S:
                with suppress(TrilithError):
                    self.values = self._own, _derive_secret(self._location, self._choose_again())
                self._refreshed_s = self._clock.monotonic_s()
        finally:
            self._refresh_lock.release()

    def _matches(self, offered: Sequence[bytes]) -> bool:
        return any(hmac.compare_digest(ours, theirs) for ours in self.values for theirs in offered)


def _derive_secret(location: Location, manifest: Manifest) -> bytes:
    """Hash the checksums of a checkpoint's files. Only somebody who has all of its rows can compute them."""
    names = manifest_file_names(manifest)
    tails = []
    for name in names:
        with suppress(FileMissingError):  # the rows may be restored from other files
            size_bytes = location.size(name)
            tail_bytes = min(size_bytes, _TAIL_BYTES)
            tails.append(location.read_range(name, size_bytes - tail_bytes, tail_bytes))

    if names and not tails:  # a client could guess the creation time
        raise FileMissingError(location.url, names[0])
    return hashlib.sha256(b"".join([str(manifest.created_us).encode(), *tails])).digest()
