"""The simulation is sealed off from real threads, in both directions."""

from __future__ import annotations

import threading
import time

import pytest

from tests.simulation.environment import simulation
from tests.simulation.scheduler import InvariantError
from trilith.base.clock import SystemClock
from trilith.ps.server.fair_lock import FairLock


def test_production_timeouts_run_on_virtual_time():
    with simulation(0):
        lock = FairLock()
        lock.acquire()
        assert not lock.acquire(3_600.0)
        assert SystemClock().monotonic_s() == pytest.approx(3_600.0)


def test_a_real_wait_fails_the_simulation():
    with pytest.raises(InvariantError, match="would escape"), simulation(0):
        threading.Event().wait(0.01)


@pytest.mark.system
def test_a_real_thread_that_was_running_before_keeps_real_time():
    began, seen = threading.Event(), []

    def wait_and_look():
        began.wait()
        lock = FairLock()
        lock.acquire()
        threading.Event().wait(0.01)
        seen.extend([lock.acquire(0.01), SystemClock().now_us()])

    thread = threading.Thread(target=wait_and_look)
    thread.start()
    before_us = time.time_ns() // 1_000
    with simulation(0):
        began.set()
        thread.join()
    assert seen[0] is False
    assert before_us <= seen[1] <= time.time_ns() // 1_000
