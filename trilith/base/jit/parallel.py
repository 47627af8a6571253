"""Compile on all cores exactly the kernels that some independent tasks call (docs/design/library.md#start-up).

numba compiles one kernel at a time per process. So a task that calls a kernel which is not cached waits for a
child process to compile it into the cache, and another thread starts on the next task.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections import deque
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from trilith.base.jit.compilation import notify_compile_started, track_task_progress
from trilith.base.machine import available_cpus, free_memory_bytes
from trilith.base.system import has_memory_files

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

logger = logging.getLogger(__name__)

# The peak memory of a process that compiles the largest kernel, with a margin.
_COMPILER_BYTES = 600 << 20

# `compiler` is the _CompilerProcess of the current thread while it runs tasks. If it is missing or None, the thread
# compiles kernels itself.
_thread = threading.local()


def run_with_parallel_jit(
    tasks: Sequence[Callable[[], object]], *, processes: int | None = None
) -> None:
    """Run the tasks, and compile the kernels that they call in child processes. Raises a task's first error.

    If all kernels are cached, the tasks run in order in this thread, and no process starts. Otherwise they
    may run concurrently, so put the slowest first.

    processes: The most child processes. The default depends on the free CPUs and memory. With 1, this process
        compiles.
    """
    with track_task_progress(len(tasks)) as count_one:
        _TaskRunner(tasks, processes, count_one).finish()


class _NotCachedError(Exception):
    """A kernel is not in the cache, and a child process should compile it."""


def report_cache_miss() -> None:
    """Keep numba from compiling a kernel that is not cached, if this thread has a child process for that."""
    if getattr(_thread, "compiler", None) is not None:
        raise _NotCachedError


def delegate_cache_misses(load_or_compile: Callable[[Any], Any], name: str) -> Callable[[Any], Any]:
    """Wrap a kernel's compile function, so that it waits for a child process after `report_cache_miss`."""

    def compile_signature(signature: Any) -> Any:
        try:
            return load_or_compile(signature)
        except _NotCachedError:
            compiler = _thread.compiler
        # The exception has released numba's global lock, so other threads can load kernels meanwhile.
        if compiler.compile(name, signature):
            with suppress(_NotCachedError):
                return load_or_compile(signature)
        # The child failed, or the cache cannot be written. This thread compiles from now on.
        _thread.compiler = None
        return load_or_compile(signature)

    return compile_signature


class _TaskRunner:
    """A queue of tasks, and the threads that run them. Each thread has at most one child process.

    The caller of finish() is the first thread, and `_threads` holds the others. A thread calls try_add_thread() only
    at its first cache miss, so only the newest thread can add one. All threads change `_tasks` and `_errors`, but
    only with atomic operations, so there is no lock.
    """

    def __init__(
        self,
        tasks: Sequence[Callable[[], object]],
        processes: int | None,
        count_one: Callable[[], None],
    ) -> None:
        self._tasks = deque(tasks)
        self._processes = processes
        self._on_task_done = count_one
        self._threads: list[threading.Thread] = []
        self._errors: list[BaseException] = []

    def finish(self) -> None:
        try:
            self._run_tasks()
            # A thread adds the next one before it ends, so this loop sees them all.
            for thread in self._threads:
                thread.join()
        finally:
            self._tasks.clear()
        if self._errors:
            raise self._errors[0]

    def try_add_thread(self) -> bool:
        """Start another thread if a core and a task are left. Return whether to use child processes at all."""
        if self._processes is None:
            self._processes = min(available_cpus(), free_memory_bytes() // _COMPILER_BYTES)
        thread_count = len(self._threads) + 1  # including the caller of finish()
        if self._tasks and thread_count < self._processes:
            thread = threading.Thread(target=self._run_helper_thread, name="compile", daemon=True)
            self._threads.append(thread)
            thread.start()
        return self._processes > 1

    def _run_helper_thread(self) -> None:
        try:
            self._run_tasks()
        except BaseException as error:  # noqa: BLE001  # finish() raises it
            self._errors.append(error)
            self._tasks.clear()

    def _run_tasks(self) -> None:
        with _CompilerProcess(self.try_add_thread).bind_to_thread():
            while (task := self._pop_task()) is not None:
                task()
                self._on_task_done()

    def _pop_task(self) -> Callable[[], object] | None:
        try:
            return self._tasks.popleft()
        except IndexError:
            return None


class _CompilerProcess:
    """A child process that compiles kernels into the cache. It starts on first use, if `may_start` agrees."""

    def __init__(self, may_start: Callable[[], bool]) -> None:
        self._may_start = may_start
        self._child: Any = None  # (process, channel) once it has started

    @contextmanager
    def bind_to_thread(self) -> Iterator[None]:
        outer = getattr(_thread, "compiler", None)
        _thread.compiler = self
        try:
            yield
        finally:
            _thread.compiler = outer
            if self._child is not None:
                process, channel = self._child
                channel.shutdown()
                process.kill()
                process.wait()

    def compile(self, name: str, signature: Any) -> bool:
        """Have the child process compile a kernel. Return False if it did not."""
        try:
            if self._child is None and not self._start():
                return False
            notify_compile_started(name.rpartition(".")[2])
            _, channel = self._child
            channel.send((name, signature))
            has_compiled, _ = channel.receive()
            return bool(has_compiled)
        except (OSError, EOFError) as error:
            logger.warning(
                "kernels compile on fewer cores, because a child process failed: %r", error
            )
            return False

    def _start(self) -> bool:
        from trilith.base.forking import start_fork_server

        if not (sys.executable and has_memory_files() and self._may_start()):
            return False
        self._child = start_fork_server("trilith.base.jit.compiler_process")
        _, channel = self._child
        channel.send(sys.path)  # a fork server expects this first
        return True
