"""Run pytest's items in forked processes, so that a mutant affects only its own tests and imports happen once."""

from __future__ import annotations

import multiprocessing
import os
import resource
import signal
import tempfile
import time
import traceback
from contextlib import chdir, closing, suppress
from typing import TYPE_CHECKING, Any

import pytest

from tests.mutation.source import ROOT

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator


def run_in_fork(work: Callable[[], Iterable[Any]], timeout_s: float | None = None) -> Iterator[Any]:
    """Yield the results of `work`, which runs in a child process. They end early if the child dies.

    Raises TimeoutError if a result takes longer than `timeout_s`. The child's process group is always killed.
    """
    reader, writer = multiprocessing.Pipe(duplex=False)
    pid = os.fork()
    if pid == 0:
        try:
            os.setpgid(0, 0)
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            for result in work():
                writer.send(result)
        except BaseException:  # noqa: BLE001
            traceback.print_exc()
        finally:
            os._exit(0)
    writer.close()
    try:
        with closing(reader), suppress(EOFError):
            while reader.poll(timeout_s):
                yield reader.recv()
            raise TimeoutError
    finally:
        with suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def collect_and_run(paths: Iterable[str], work: Callable[[Tests], Iterable[Any]]) -> list[Any]:
    """Collect the tests in `paths`, and return the results of `work`, which runs in an empty directory."""
    results = []

    class Plugin:
        @pytest.hookimpl(tryfirst=True)
        def pytest_runtestloop(self, session: pytest.Session) -> bool:
            results.extend(work(Tests(session)))
            return True

        def pytest_internalerror(self, excrepr: object) -> None:
            print(excrepr, flush=True)

    with tempfile.TemporaryDirectory(prefix="trilith-mutation-") as scratch, chdir(scratch):
        options = ["-m", "not ray and not slow", "-p", "no:cacheprovider", "-p", "no:faulthandler"]
        options += ["--capture=sys", "--tb=no", "--no-summary", "-qq", f"--basetemp={scratch}/t"]
        pytest.main([*options, *(str(ROOT / path) for path in paths)], plugins=[Plugin()])
    return results


class Tests:
    """The collected tests, by node ID."""

    def __init__(self, session: pytest.Session) -> None:
        from hypothesis import Phase, settings

        self.items = {item.nodeid: item for item in session.items}
        self.is_complete = not session.testsfailed
        self._has_passed = True
        plugins = session.config.pluginmanager
        plugins.register(self)
        # The runner prints its own progress.
        plugins.get_plugin("terminalreporter")._tw._file = open(os.devnull, "w")  # noqa: PTH123, SIM115
        for item in session.items:  # shrinking a failing example would only cost time
            test = getattr(item.obj, "__func__", item.obj)
            if given := getattr(test, "_hypothesis_internal_use_settings", None):
                phases = (Phase.explicit, Phase.generate)
                test._hypothesis_internal_use_settings = settings(
                    given, phases=phases, report_multiple_bugs=False
                )

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._has_passed &= not report.failed

    def run(self, name: str, following: str | None) -> tuple[bool, float]:
        """Run a test, and keep the fixtures that the following test needs. Returns whether it passed, and its CPU seconds."""
        item, began_s = self.items[name], time.process_time()
        self._has_passed = True
        item.ihook.pytest_runtest_protocol(item=item, nextitem=self.items.get(following))
        return self._has_passed, time.process_time() - began_s


def warm_up() -> None:
    """Load the common kernels and Hypothesis's lazy parts, which each child would otherwise load again."""
    from hypothesis import given, strategies

    from tests.simulation.run import run

    for seed in range(3):
        run(seed)
    given(strategies.integers())(lambda _number: None)()
