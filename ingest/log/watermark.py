"""The high watermark of a log: up to where its records are durable, for readers in other processes.

The writer sets it after each sync, so it is never ahead of what is durable. After a crash it may be behind.
"""

from __future__ import annotations

import os
import struct
import weakref
from dataclasses import dataclass
from typing import TYPE_CHECKING

import xxhash

if TYPE_CHECKING:
    from pathlib import Path

NAME = "high-watermark"
_FIELDS = struct.Struct("<QQQ")
_CHECKSUM = struct.Struct("<Q")
# Behind them, signs of life: the writer's process, and how many it has given.
_LIFE, _LIFE_AT = struct.Struct("<II"), _FIELDS.size + _CHECKSUM.size
# A reader may meet the writer in the middle of its 32 bytes.
_ATTEMPTS = 100


@dataclass(frozen=True, slots=True)
class Watermark:
    """segment: the offset by which the newest segment is called. position: how many bytes of it are durable.
    end: the offset after the last durable record.
    """

    segment: int
    position: int
    end: int


class WatermarkFile:
    """The file of a log's watermark, open for as long as this object. Any number of readers, one writer."""

    def __init__(self, folder: Path, *, writable: bool = False) -> None:
        """Raises OSError; a reader's FileNotFoundError: there is no log yet."""
        flags = os.O_RDWR | os.O_CREAT if writable else os.O_RDONLY
        self._fd = os.open(folder / NAME, flags | os.O_CLOEXEC, 0o644)
        # Readers are never closed, and the events service makes one for each request.
        self._close = weakref.finalize(self, os.close, self._fd)

    def read(self) -> Watermark | None:
        """None where it was never set, or is damaged."""
        for _ in range(_ATTEMPTS):
            data = os.pread(self._fd, _FIELDS.size + _CHECKSUM.size, 0)
            if len(data) < _FIELDS.size + _CHECKSUM.size:
                return None
            fields = data[: _FIELDS.size]
            if _CHECKSUM.unpack_from(data, _FIELDS.size)[0] == xxhash.xxh3_64_intdigest(fields):
                return Watermark(*_FIELDS.unpack(fields))
        return None

    def write(self, mark: Watermark) -> None:
        """Let readers see it at once. Raises OSError."""
        fields = _FIELDS.pack(mark.segment, mark.position, mark.end)
        os.pwrite(self._fd, fields + _CHECKSUM.pack(xxhash.xxh3_64_intdigest(fields)), 0)

    def signs_of_life(self) -> tuple[int, int]:
        """The process of the newest writer, and how often it has said that it lives; 0: it never does. Raises OSError."""
        data = os.pread(self._fd, _LIFE.size, _LIFE_AT)
        process, count = _LIFE.unpack(data) if len(data) == _LIFE.size else (0, 0)
        return process, count

    def give_sign(self, count: int) -> None:
        """Say that this process lives. Raises OSError."""
        os.pwrite(self._fd, _LIFE.pack(os.getpid(), count), _LIFE_AT)

    def sync(self) -> None:
        """Keep it beyond a crash of the machine. Raises OSError."""
        os.fdatasync(self._fd)

    def close(self) -> None:
        """Let go of the file; idempotent."""
        self._close()
        self._fd = -1
