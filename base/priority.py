"""Lower the CPU priority of background threads, so that more urgent work runs first."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

from trilith.base.machine import thread_names

# High enough that a waking thread does not preempt training. It still gets a tenth of a busy core.
_SAVING = 10
# Training gets a third of the CPU share of a thread that serves requests.
_LEARNING = 5
# Not empty if Trilith started this process, rather than a program that calls one of its commands.
_own_process: list[None] = []


def run_behind_training() -> None:
    """Give this thread, and any threads that it starts, a lower CPU priority than training.

    Checkpoint writers use this, because they wake up often and would preempt training each time.
    """
    _give_way(_SAVING)


def run_behind_serving() -> None:
    """Give this thread, and any threads that it starts, a lower CPU priority than request handling.

    Training threads use this so that they do not delay shards, serving replicas or the coordinator.
    """
    _give_way(_LEARNING)


def own_process() -> None:
    """Allow run_process_behind_serving() to change this process, which runs nothing but one command."""
    _own_process.append(None)


def run_process_behind_serving() -> None:
    """Give all current and future threads of this process a lower CPU priority than its serving processes.

    A process cannot raise its priority again, so this does nothing unless own_process() was called.
    """
    for thread in thread_names() if _own_process else ():
        with suppress(OSError):  # the thread has ended
            niceness = os.getpriority(os.PRIO_PROCESS, thread) + _LEARNING
            os.setpriority(os.PRIO_PROCESS, thread, niceness)
            if os.sched_getscheduler(thread) == os.SCHED_OTHER:
                # A batch thread does not preempt a request when it wakes up.
                os.sched_setscheduler(thread, os.SCHED_BATCH, os.sched_param(0))


def _give_way(niceness: int) -> None:
    if sys.platform.startswith("linux"):  # only Linux has per-thread niceness
        os.nice(niceness)
