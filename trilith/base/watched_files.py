"""Detect changes to token and certificate files, so that they can be reloaded."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    # Identifies a version of a file, even behind a symlink that was retargeted.
    _Stamp = tuple[int, ...]

# The number of forced reloads that this process has been asked for.
_requested = 0
# Functions that pass a forced reload on to child processes.
reload_listeners: list[Callable[[], None]] = []


def force_reload_all() -> None:
    """Treat all watched files as changed, for file systems without reliable modification times."""
    global _requested  # noqa: PLW0603  # a signal is for the whole process
    _requested += 1
    for listener in tuple(reload_listeners):
        listener()


class WatchedFiles:
    """A set of files that tracks whether they have changed since they were read. Not thread-safe."""

    def __init__(self, paths: Sequence[Path]) -> None:
        self._paths = tuple(paths)
        self._last_stamps: tuple[_Stamp, ...] = ()

    def have_changed(self) -> bool:
        """Return whether any file has changed since the last read(). Raises OSError if one is missing."""
        return bool(self._paths) and self._file_stamps() != self._last_stamps

    def read(self) -> list[bytes]:
        """Return the contents of the files. Raises OSError."""
        # Take the stamps first, so that the next check notices a concurrent write.
        self._last_stamps = self._file_stamps()
        return [path.read_bytes() for path in self._paths]

    def _file_stamps(self) -> tuple[_Stamp, ...]:
        stats = (path.stat() for path in self._paths)
        return tuple(
            (stat.st_dev, stat.st_ino, stat.st_mode, stat.st_size, stat.st_mtime_ns, _requested)
            for stat in stats
        )
