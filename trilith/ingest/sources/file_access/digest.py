"""A running hash of the bytes that have been read from a file."""

from __future__ import annotations

import threading

import xxhash

# This many of the latest bytes are kept, and enter the hash only on request.
_RECENT_BYTES = 4_096
# A writer may replace these bytes when it adds records: a last line end, the bracket that closes a JSON array, and
# the marker that ends an Arrow stream.
_CLOSING_BYTES = b" \t\r\n]\x00\xff"


class ContentDigest:
    """The hash of a file's first decompressed bytes. Thread-safe, so several readers may pass it the same bytes.

    position: The number of bytes that were added.
    has_reader: Whether a reader adds the bytes as it reads them. Readers of columnar files skip most bytes, and do not.
    """

    def __init__(self) -> None:
        self.position = 0
        self.has_reader = False
        self._hasher = xxhash.xxh3_64()
        self._recent = b""
        self._lock = threading.Lock()

    def add(self, position: int, block: bytes) -> None:
        """Add the part of a block, which starts at `position`, that continues the bytes added so far."""
        with self._lock:
            known = self.position - position
            if not 0 <= known < len(block):
                return
            data = self._recent + block[known:]
            self._hasher.update(memoryview(data)[:-_RECENT_BYTES])
            self._recent = data[-_RECENT_BYTES:]
            self.position = position + len(block)

    def recent_bytes(self) -> tuple[int, bytes]:
        """Return the position and the content of the latest bytes."""
        with self._lock:
            return self.position - len(self._recent), self._recent

    def of_all_bytes(self) -> int:
        with self._lock:
            return self._hash_with(self._recent)

    def of_records(self) -> tuple[int, int]:
        """Return the number and the hash of the bytes, without the last ones if they only close the file."""
        with self._lock:
            recent = self._recent.rstrip(_CLOSING_BYTES)
            return self.position - len(self._recent) + len(recent), self._hash_with(recent)

    def _hash_with(self, recent: bytes) -> int:
        hasher = self._hasher.copy()
        hasher.update(recent)
        return hasher.intdigest()
