"""Files that nobody waits for to be on the disk: what a process has written outlives it, however it is killed.

Only a loss of power would tell the difference, and no test tries one. With TRILITH_FAULTS=1 it is as in production.
"""

from __future__ import annotations

import os


def disable_fsync() -> None:
    """In this process, and those forked from it."""
    if "TRILITH_FAULTS" not in os.environ:
        # What is no open file is refused still.
        os.fsync = os.fdatasync = _fake_fsync


def _fake_fsync(file: int | object) -> None:
    os.fstat(file if isinstance(file, int) else file.fileno())  # type: ignore[attr-defined]
