"""Tasks have their kernels compiled by child processes, or else by this one."""

import os
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path

import pytest

from trilith.base.jit.compilation import task_progress
from trilith.base.jit.parallel import run_with_parallel_jit

ROOT = Path(__file__).parents[3]
# Prints whether this process compiled a kernel itself, and both results.
_PROGRAM = """
import sys, threading
import numpy as np
from numba.core import event
from trilith.base.jit.parallel import run_with_parallel_jit
from trilith.model.kernels.sigmoid import sigmoids, sigmoids_small
from trilith.ps.kernels.magnitude import largest_magnitude

{setup}
x, found = np.array([0, -3], np.float32), []
both = threading.Barrier(2, timeout=300)

def first():
    found.append(largest_magnitude(np.array([1, 3], np.int32)))
    both.wait()

def second():
    out = np.empty_like(x)
    sigmoids(x, out)
    sigmoids_small(x, out)  # it calls the kernel that was just loaded
    found.append(out[0])
    both.wait()

with event.install_recorder("numba:compile") as compiled:
    run_with_parallel_jit([first, second], processes=2)
print(bool(compiled.buffer), *sorted(map(float, found)))
"""


def test_tasks_that_compile_nothing_run_in_order_in_this_thread():
    seen = []

    def task(number):
        seen.append((number, threading.current_thread(), task_progress()))

    run_with_parallel_jit([partial(task, number) for number in range(3)], processes=4)
    assert seen == [(n, threading.current_thread(), (n, 3)) for n in range(3)]
    assert task_progress() is None


def test_an_error_of_a_task_is_raised_and_ends_the_run():
    later = []
    with pytest.raises(ZeroDivisionError):
        run_with_parallel_jit([lambda: 1 / 0, partial(later.append, 1)])
    assert not later


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "compiles_here"), [("", False), ("sys.executable = '/bin/false'", True)]
)
def test_tasks_run_concurrently_while_children_compile(tmp_path, setup, compiles_here):
    done = subprocess.run(
        [sys.executable, "-c", _PROGRAM.format(setup=setup)],
        cwd=ROOT,
        env={**os.environ, "NUMBA_CACHE_DIR": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stdout == f"{compiles_here} 0.5 3.0\n", done.stderr
    assert ("a child process failed" in done.stderr) == compiles_here
