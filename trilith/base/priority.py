"""Lower the CPU priority of background threads, so that more urgent work runs first."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

from trilith.base.machine import thread_names
from trilith.base.system import lower_priority, set_batch_policy

if TYPE_CHECKING:
    from collections.abc import Callable

# High enough that a waking thread does not preempt training. It still gets a tenth of a busy core.
_SAVING = 10
# Training gets a third of the CPU share of a thread that serves requests.
_LEARNING = 5
# Not empty if Trilith started this process, rather than a program that calls one of its commands.
_own_process: list[None] = []
# The one thread that renice_process_below_serving() has left at its priority.
_exempt: list[ThreadPoolExecutor] = []


def deprioritize_below_training() -> None:
    """Give this thread, and any threads that it starts, a lower CPU priority than training.

    Checkpoint writers use this, because they wake up often and would preempt training each time.
    """
    lower_priority(_SAVING)


def deprioritize_below_serving() -> None:
    """Give this thread, and any threads that it starts, a lower CPU priority than request handling.

    Training threads use this so that they do not delay shards, serving replicas or the coordinator.
    """
    lower_priority(_LEARNING)


def allow_process_renice() -> None:
    """Allow renice_process_below_serving() to change this process, which runs nothing but one command."""
    _own_process.append(None)


def renice_process_below_serving() -> None:
    """Give all current and future threads of this process a lower CPU priority than its serving processes.

    A process cannot raise its priority again, so this does nothing unless allow_process_renice() was called.
    """
    if not _own_process:
        return
    _exempt.append(ThreadPoolExecutor(1, "launcher"))
    launcher_thread = start_at_serving_priority(threading.get_native_id)
    for thread in thread_names().keys() - {launcher_thread}:
        lower_priority(_LEARNING, thread)
        set_batch_policy(thread, on=True)  # it then does not preempt a request when it wakes up


def start_at_serving_priority[T](start: Callable[[], T]) -> T:
    """Call a function that starts a process, so that the process inherits no lowered priority."""
    return _exempt[0].submit(start).result() if _exempt else start()
