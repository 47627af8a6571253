"""Lower the CPU priority of background threads, so that more urgent work runs first."""

from __future__ import annotations

import os
import sys

# High enough that a waking thread does not preempt training. It still gets a tenth of a busy core.
_SAVING = 10
# Training gets a third of the CPU share of a thread that serves requests.
_LEARNING = 5


def run_behind_training() -> None:
    """Lower the priority of this thread and its future children below training, for saving checkpoints.

    A writer waits for the disk many times per second, and would otherwise preempt training on each wake-up.
    """
    _give_way(_SAVING)


def run_behind_serving() -> None:
    """Lower the priority of this thread and its future children below shards, replicas and coordinator.

    Training uses all the CPU that it can get, which must not delay requests or failover.
    """
    _give_way(_LEARNING)


def _give_way(niceness: int) -> None:
    if sys.platform.startswith("linux"):  # only Linux has per-thread niceness
        os.nice(niceness)
