"""Set the number of PyTorch's threads, within the limit that the user has chosen (docs/guides/pytorch.md#threads)."""

from __future__ import annotations

import os
from functools import cache, wraps
from typing import Any

from trilith.base.machine import available_cpus
from trilith.base.thread_limit import recorded_thread_limit

# The threads of OpenMP do not survive a fork.
_FIRST_PROCESS = os.getpid()


class TorchThreads:
    """PyTorch's thread count in this process.

    Trilith changes the count between passes, so its current value does not show what the user wants. This class
    therefore wraps torch.set_num_threads(), and treats the count of the user's latest call as a limit.
    """

    def __init__(self, torch: Any) -> None:
        self._get_count = torch.get_num_threads
        self._set_count = torch.set_num_threads
        self._cpu_count = available_cpus()

        # In the user's own program, the first count comes from OMP_NUM_THREADS or from an earlier call.
        self._limit: int = recorded_thread_limit() or self._get_count()

        @wraps(self._set_count)
        def set_limit(count: int) -> None:
            self._set_count(count)
            self._limit = count

        torch.set_num_threads = set_limit

    @property
    def most(self) -> int:
        """The number of threads that a job may use by default."""
        return min(self._limit, self._cpu_count)

    def use(self, count: int) -> None:
        """Set the count for the calling thread. A forked process always gets one thread."""
        if os.getpid() != _FIRST_PROCESS:
            count = 1
        if self._get_count() != count:
            self._set_count(count)


@cache
def torch_threads(torch: Any) -> TorchThreads:
    """Return the process's only instance. Call this before the user's module is imported, which may set a limit."""
    return TorchThreads(torch)
