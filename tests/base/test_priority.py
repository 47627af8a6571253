"""Threads that give way."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from typing import TYPE_CHECKING

import pytest

from trilith.base.priority import (
    deprioritize_below_serving,
    deprioritize_below_training,
    renice_process_below_serving,
)

if TYPE_CHECKING:
    from collections.abc import Callable

pytestmark = pytest.mark.skipif(
    not sys.platform.startswith("linux"),
    reason="threads have a niceness of their own on Linux only",
)


def niceness() -> int:
    return os.getpriority(os.PRIO_PROCESS, threading.get_native_id())


@pytest.mark.system
@pytest.mark.parametrize("give_way", [deprioritize_below_training, deprioritize_below_serving])
def test_lowering_priority_affects_only_the_calling_thread(give_way: Callable[[], None]) -> None:
    before, seen = niceness(), []

    def run() -> None:
        give_way()
        seen.append(niceness())

    thread = threading.Thread(target=run)
    thread.start()
    thread.join()
    assert seen[0] > before or before == 19
    assert niceness() == before


def test_a_program_that_calls_a_command_keeps_its_priority() -> None:
    before = niceness()
    renice_process_below_serving()
    assert niceness() == before


_LOWERED = """
import os, subprocess
from trilith.base import priority
def of(pid):
    return os.getpriority(os.PRIO_PROCESS, pid), os.sched_getscheduler(pid)
before = of(0)
priority.allow_process_renice()
priority.renice_process_below_serving()
with priority.start_at_serving_priority(lambda: subprocess.Popen("cat", stdin=subprocess.PIPE)) as child:
    assert of(child.pid) == before != of(0)
"""


@pytest.mark.system
def test_low_priority_process_can_start_a_child_at_the_original_priority() -> None:
    subprocess.run([sys.executable, "-c", _LOWERED], check=True)
