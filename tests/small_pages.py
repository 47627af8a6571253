"""Keep the tests' tables in ordinary pages. With huge pages, Linux zeroes 2 MiB for each array of a table with a few rows."""

from __future__ import annotations

import ctypes
import os
import sys

_PR_SET_THP_DISABLE = 41


def disable_huge_pages() -> None:
    """Make Linux ignore the requests of this process and its children. `make faults` uses huge pages, as production does."""
    if sys.platform == "linux" and "TRILITH_FAULTS" not in os.environ:
        ctypes.CDLL(None).prctl(_PR_SET_THP_DISABLE, *map(ctypes.c_ulong, (1, 0, 0, 0)))
