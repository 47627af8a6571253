"""Files with secrets and certificates, read again when somebody has replaced them."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    # What tells one state of a file from the next, also behind a link that was turned elsewhere.
    _Stamp = tuple[int, ...]

# How often this process was told to read all of them again.
_asked = 0


def read_all_again() -> None:
    """Have all files count as changed, as where a file system gives them no times."""
    global _asked  # noqa: PLW0603  # a signal is for the whole process
    _asked += 1


class WatchedFiles:
    """Some files, and whether they are still those that were read. One thread's."""

    def __init__(self, paths: Sequence[Path]) -> None:
        self._paths = tuple(paths)
        self._read: tuple[_Stamp, ...] = ()

    def have_changed(self) -> bool:
        """Whether read() would give something else than last time. Raises OSError where a file is gone."""
        return bool(self._paths) and self._stamps() != self._read

    def read(self) -> list[bytes]:
        """Their contents. Raises OSError."""
        # Taken before: who writes meanwhile is noticed by the next look.
        self._read = self._stamps()
        return [path.read_bytes() for path in self._paths]

    def _stamps(self) -> tuple[_Stamp, ...]:
        found = (path.stat() for path in self._paths)
        return tuple(
            (one.st_dev, one.st_ino, one.st_size, one.st_mtime_ns, _asked) for one in found
        )
