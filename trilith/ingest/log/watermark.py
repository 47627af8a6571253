"""A log's high watermark, which tells readers in other processes how far the records are durable.

The writer updates it after each sync, so it is never ahead of the durable data. A crash may leave it behind.
"""

from __future__ import annotations

import os
import struct
import weakref
from dataclasses import dataclass
from typing import TYPE_CHECKING

import xxhash

from trilith.base.system import sync_file

if TYPE_CHECKING:
    from pathlib import Path

NAME = "high-watermark"
_FIELDS = struct.Struct("<QQQ")
_CHECKSUM = struct.Struct("<Q")
# The writer's heartbeat follows the watermark, as its process ID and a counter.
_HEARTBEAT = struct.Struct("<II")
_HEARTBEAT_POSITION = _FIELDS.size + _CHECKSUM.size
# A read may overlap with the writer's update of these 32 bytes.
_ATTEMPTS = 100


@dataclass(frozen=True, slots=True)
class Watermark:
    """The point up to which an event log has been synced to disk.

    `segment` is the first offset of the newest segment file, and `position` is the number of its synced
    bytes. `end` is the offset after the last synced record.
    """

    segment: int
    position: int
    end: int


class WatermarkFile:
    """An open watermark file, which may have one writer and any number of readers."""

    def __init__(self, folder: Path, *, writable: bool = False) -> None:
        """Open the file. Raises OSError. For a reader, FileNotFoundError means that there is no log yet."""
        flags = os.O_RDWR | os.O_CREAT if writable else os.O_RDONLY
        self._fd = os.open(folder / NAME, flags | os.O_CLOEXEC, 0o644)
        # Readers are never closed, and the events service makes one for each request.
        self._close = weakref.finalize(self, os.close, self._fd)

    def read(self) -> Watermark | None:
        """Return the watermark, or None if it is unset or corrupt."""
        for _ in range(_ATTEMPTS):
            data = os.pread(self._fd, _FIELDS.size + _CHECKSUM.size, 0)
            if len(data) < _FIELDS.size + _CHECKSUM.size:
                return None
            fields = data[: _FIELDS.size]
            if _CHECKSUM.unpack_from(data, _FIELDS.size)[0] == xxhash.xxh3_64_intdigest(fields):
                return Watermark(*_FIELDS.unpack(fields))
        return None

    def write(self, mark: Watermark) -> None:
        """Publish the watermark to readers. Raises OSError."""
        fields = _FIELDS.pack(mark.segment, mark.position, mark.end)
        os.pwrite(self._fd, fields + _CHECKSUM.pack(xxhash.xxh3_64_intdigest(fields)), 0)

    def writer_heartbeat(self) -> tuple[int, int]:
        """Return the last writer's process ID and heartbeat count, which is 0 if it sends none."""
        data = os.pread(self._fd, _HEARTBEAT.size, _HEARTBEAT_POSITION)
        process, count = _HEARTBEAT.unpack(data) if len(data) == _HEARTBEAT.size else (0, 0)
        return process, count

    def write_heartbeat(self, count: int) -> None:
        """Write this process's heartbeat. Raises OSError."""
        os.pwrite(self._fd, _HEARTBEAT.pack(os.getpid(), count), _HEARTBEAT_POSITION)

    def sync(self) -> None:
        """Sync the file to disk. Raises OSError."""
        sync_file(self._fd, data_only=True)

    def close(self) -> None:
        """Close the file. Idempotent."""
        self._close()
        self._fd = -1
