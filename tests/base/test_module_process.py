"""The child that runs a module's calls returns their results and errors, is replaced if it dies, and ends when idle."""

import os

import psutil
import pytest

from tests.conditions import until
from trilith.base.errors import SpecError
from trilith.base.module_process import ModuleProcess, ModuleProcessError

pytestmark = pytest.mark.system


def reject():
    raise SpecError("rejected")


@pytest.fixture
def child():
    process = ModuleProcess(idle_s=0.0)
    yield process
    process.stop()


def test_errors_reach_the_parent_and_a_dead_child_is_replaced(child):
    with child.kept():
        pid = child.call(os.getpid)
        assert pid != os.getpid()
        with pytest.raises(ModuleProcessError, match="invalid literal"):
            child.call(int, "text")
        with pytest.raises(SpecError, match="rejected"):
            child.call(reject)
        child.call(print, "a module may print", flush=True)
        assert child.call(os.getpid) == pid

        with pytest.raises(ModuleProcessError, match="exited with code 3"):
            child.call(os._exit, 3)
        assert child.call(os.getpid) != pid


def test_an_idle_child_ends(child):
    pid = child.call(os.getpid)
    until(lambda: not psutil.pid_exists(pid), "the child has ended")
