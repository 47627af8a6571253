"""Limit numpy's matrix products to one thread, as the trilith command does (docs/design/parallel-training.md#determinism)."""

from __future__ import annotations

import threading
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache
from typing import TYPE_CHECKING, Any

from threadpoolctl import ThreadpoolController

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.job.model_spec import ModelSpec


class _SharedThreadLimit:
    """The limit applies to the whole process, so the last of its users removes it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._users = 0
        self._limiter: Any = None

    @contextmanager
    def single_threaded(self) -> Iterator[None]:
        """Run BLAS on one thread for the duration of a `with` block."""
        with self._lock:
            if not self._users:
                self._limiter = _thread_pools().limit(limits=1, user_api="blas")
            self._users += 1
        try:
            yield
        finally:
            with self._lock:
                self._users -= 1
                if not self._users:
                    self._limiter.restore_original_limits()


one_blas_thread = _SharedThreadLimit().single_threaded


def limit_blas_threads(plan: ModelSpec) -> AbstractContextManager[None]:
    """Apply the limit of a job's task. Without one, the job uses the program's thread count."""
    return one_blas_thread() if plan.task.blas_threads == 1 else nullcontext()


@cache
def _thread_pools() -> Any:
    return ThreadpoolController()
