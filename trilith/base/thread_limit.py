"""Tell the user's own OMP_NUM_THREADS from the defaults that the `trilith` command and Ray set."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from trilith.base.machine import available_cpus

if TYPE_CHECKING:
    from collections.abc import Mapping

# The user's OMP_NUM_THREADS, or "" if there is none. Child processes inherit it together with the defaults.
_OF_USER = "TRILITH_USER_THREADS"


def record_thread_limit(original: Mapping[str, str]) -> None:
    """Record the limit in the user's environment, before any defaults, unless a parent process has done so."""
    os.environ.setdefault(_OF_USER, original.get("OMP_NUM_THREADS", ""))


def recorded_thread_limit() -> int | None:
    """Return how many threads the user allows, or None if this process has no defaults that could hide that."""
    if _OF_USER not in os.environ:
        return None

    # A list has one count for each level of nested parallelism. OpenMP ignores an invalid value.
    outermost = os.environ[_OF_USER].partition(",")[0].strip()
    is_valid = outermost.isdecimal() and int(outermost) > 0
    return int(outermost) if is_valid else available_cpus()
