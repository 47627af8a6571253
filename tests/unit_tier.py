"""Keep real clocks, sockets, processes and threads out of the unit tier.

A test without the marker `system` is a unit test. The product's clock then starts at a fixed time and advances a
microsecond at each reading. The test fails if it opens a socket, starts a process or a thread, or waits for time to pass.
Thread pools are allowed, because the product only uses them to compute results that it then collects.
"""

from __future__ import annotations

import inspect
import itertools
import multiprocessing.process
import os
import sys
import threading
import time
from contextlib import contextmanager
from functools import cache
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import grpc
import pytest

from trilith.base import clock

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

START_US = 1_800_000_000_000_000
_AUDITED = {
    **dict.fromkeys(("socket.bind", "socket.connect"), "opens a socket"),
    **dict.fromkeys(
        ("subprocess.Popen", "os.fork", "os.forkpty", "os.posix_spawn", "os.system"),
        "starts a process",
    ),
}
# These do their work once in a process, so blaming a test would depend on the order of tests. Pools: see above.
_EXEMPT_CALLERS = (
    "<frozen importlib",
    "/numba/",
    "/llvmlite/",
    "/jit/compile_lock.py",
    "/concurrent/futures/",
)
# What the running unit test has done wrong. It is the only item, and there is none outside unit tests.
_guards: list[list[str]] = []


def is_unit_test(item: pytest.Item) -> bool:
    """Return whether a test is guarded. Under `make faults` none is, because the long versions may do more."""
    return "TRILITH_FAULTS" not in os.environ and not item.get_closest_marker("system")


@contextmanager
def guarded() -> Iterator[None]:
    """Apply the rules of the unit tier to the main thread. Threads that other tests have left are not affected."""
    offenses: list[str] = []
    _install_audit_hook()
    with pytest.MonkeyPatch.context() as patch:
        _forbid(patch, time, "sleep", "sleeps")
        _forbid(patch, threading.Condition, "wait", "waits in real time", _has_timeout)
        _forbid(patch, threading.Thread, "start", "starts a thread")
        _forbid(patch, multiprocessing.process.BaseProcess, "start", "starts a process")
        for name in ("server", "insecure_channel", "secure_channel"):
            _forbid(patch, grpc, name, "opens a socket")
        patch.setattr(clock, "time", _fixed_time())
        _guards.append(offenses)
        try:
            yield
        finally:
            _guards.pop()
    if offenses:  # the code under test has caught the failure
        _fail(offenses[0])


def _fixed_time() -> SimpleNamespace:
    readings = itertools.count()

    def in_main_thread(fixed: Callable[[], float], real: Callable[[], float]) -> Any:
        return lambda: fixed() if _is_guarded() else real()

    return SimpleNamespace(
        time_ns=in_main_thread(lambda: 1_000 * (START_US + next(readings)), time.time_ns),
        perf_counter=in_main_thread(lambda: next(readings) / 1e6, time.perf_counter),
        thread_time=in_main_thread(lambda: next(readings) / 1e6, time.thread_time),
    )


def _has_timeout(_: object, timeout: float | None = None) -> bool:
    return timeout is not None and timeout > 0


def _forbid(
    patch: pytest.MonkeyPatch,
    owner: object,
    name: str,
    offense: str,
    applies: Callable[..., bool] = lambda *_, **__: True,
) -> None:
    # A fixture that patches the same function restores an earlier guard when it ends. Do not stack on that.
    current = getattr(owner, name)
    real = getattr(current, "unguarded", current)

    def checked(*args: Any, **named: Any) -> Any:
        if applies(*args, **named):
            _reject(offense)
        return real(*args, **named)

    vars(checked)["unguarded"] = real
    patch.setattr(owner, name, checked)


def _is_guarded() -> bool:
    return bool(_guards) and threading.current_thread() is threading.main_thread()


def _reject(offense: str) -> None:
    if not _is_guarded():
        return
    frame = inspect.currentframe()
    while frame is not None:
        if any(part in frame.f_code.co_filename for part in _EXEMPT_CALLERS):
            return
        frame = frame.f_back
    _guards[-1].append(offense)
    _fail(offense)


def _fail(offense: str) -> None:
    pytest.fail(
        f"this unit test {offense}: use a ManualClock or tests/simulation, or add @pytest.mark.system"
    )


def _audit(event: str, _: tuple[Any, ...]) -> None:
    if _guards and event in _AUDITED:
        _reject(_AUDITED[event])


@cache
def _install_audit_hook() -> None:
    """Install the hook at the first unit test. It cannot be removed, and slows every `id()` and `open()` of a process."""
    sys.addaudithook(_audit)
