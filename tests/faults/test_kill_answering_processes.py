"""Kill any process of a replica with -9 while it answers: no prediction fails, no row is torn, nothing is left behind.

A bounded share runs here; 60 kills with TRILITH_FAULTS=1 (make faults).
"""

from __future__ import annotations

import os
import signal
import threading
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.conditions import until
from tests.faults.answering import PROCESSES, Callers, Life
from tests.processes import wait_until_gone

if TYPE_CHECKING:
    from collections.abc import Callable

pytestmark = pytest.mark.system

ALL = "TRILITH_FAULTS" in os.environ
# How many processes that answer, that fork the others, and that apply blocks.
KILLS = (
    {"answering": 44, "fork server": 8, "applying": 8} if ALL else {"answering": 5, "applying": 1}
)


@pytest.mark.timeout(900)
def test_kills_cause_no_failed_predictions_or_torn_rows(
    record_property: Callable[[str, object], None],
) -> None:
    seed = int.from_bytes(os.urandom(4)) if ALL else 1
    print(f"seed {seed}")
    rng = np.random.default_rng(seed)
    kinds = rng.permutation([kind for kind, count in KILLS.items() for _ in range(count)])
    seen: set[int] = set()
    life = Life()
    callers = Callers(life.port)
    try:
        killed = 0
        for kind in kinds.tolist():
            threading.Event().wait(rng.uniform(0.0, 0.3))
            # Another one may just be starting.
            serving, fork_server = life.wait_serving(PROCESSES - 1, killed)
            seen |= {*serving, fork_server or 0}
            if kind == "applying":
                life.kill()
                life = Life(life.port)
            else:
                forks = kind == "fork server" and fork_server
                killed = forks or int(rng.choice(serving))
                os.kill(killed, signal.SIGKILL)
        serving, fork_server = life.wait_serving(PROCESSES)
        seen |= {*serving, fork_server or 0}
    finally:
        callers.end()
        life.end()
    wait_until_gone(seen - {0})
    assert (callers.errors, callers.torn) == ([], [])
    assert callers.answers > len(kinds)
    record_property("kills_of_answering_processes", len(kinds))
    record_property("predictions_under_kills", callers.answers)


def test_no_process_outlives_a_replica_that_is_not_restarted() -> None:
    """Nor does it take a fork for the fork server to have a successor."""
    life = Life(orphaned_s=0.2)
    serving, first = life.wait_serving(PROCESSES)
    assert len(serving) == PROCESSES
    assert first is not None
    os.kill(first, signal.SIGKILL)
    until(lambda: life.wait_serving(PROCESSES)[1] not in (None, first))
    again, fork_server = life.wait_serving(PROCESSES)
    assert again == serving
    assert fork_server is not None
    life.kill()
    wait_until_gone([*serving, fork_server])


@pytest.mark.slow
def test_hung_serving_process_and_hung_fork_server_are_replaced() -> None:
    life = Life()
    serving, fork_server = life.wait_serving(PROCESSES)
    assert fork_server is not None
    for pid in (fork_server, serving[0]):
        os.kill(pid, signal.SIGSTOP)
    again, successor = life.wait_serving(PROCESSES, serving[0])
    assert serving[0] not in again
    assert successor != fork_server
    life.end()
    wait_until_gone({*serving, *again, fork_server, successor or 0} - {0})
