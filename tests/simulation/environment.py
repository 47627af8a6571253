"""Run the product's own code on a scheduler: replace its threads, clocks and random names while a simulation runs."""

from __future__ import annotations

import concurrent.futures
import gc
import logging
import random
import secrets
import sys
import threading
import uuid
from contextlib import contextmanager
from functools import cache
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

# The product imports these on first use, which would be too late to replace their threads and IDs.
import trilith.engine.checkpoint_store
import trilith.engine.warm_start
import trilith.worker.learning.pipeline
import trilith.worker.pacing.windows  # noqa: F401
from tests.simulation import threads
from tests.simulation.scheduler import Scheduler, describe
from trilith.base import clock, priority
from trilith.base.allocator import trim_heap
from trilith.ps.store.records.lease_record import LeaseHolder

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import ModuleType

_REPLACED = {
    "threading": threading,
    "ThreadPoolExecutor": concurrent.futures.ThreadPoolExecutor,
    "uuid": uuid,
    "secrets": secrets,
    "trim_heap": trim_heap,
}


@contextmanager
def simulation(seed: int) -> Iterator[Scheduler]:
    """Start a simulation in which the calling code is the main task."""
    scheduler = Scheduler(seed)
    # A collection can run cleanup code, at a moment that the seed does not determine.
    gc.disable()
    threads.ACTIVE.append(scheduler)
    try:
        with pytest.MonkeyPatch.context() as patch:
            _replace(patch, scheduler, seed)
            try:
                yield scheduler
            finally:
                scheduler.close()
        scheduler.raise_failure()
    finally:
        threads.ACTIVE.clear()
        gc.enable()


def _replace(patch: pytest.MonkeyPatch, scheduler: Scheduler, seed: int) -> None:
    names = random.Random(seed)  # noqa: S311
    substitutes = {
        "threading": threads,
        "ThreadPoolExecutor": threads.ThreadPoolExecutor,
        "uuid": SimpleNamespace(uuid4=lambda: uuid.UUID(int=names.getrandbits(128))),
        "secrets": SimpleNamespace(randbits=names.getrandbits, token_hex=lambda n: "0" * 2 * n),
        "trim_heap": lambda: None,
    }
    for module, name in _uses(len(sys.modules)):
        _substitute(patch, module, name, substitutes[name])

    def holder(who: str, admin: str | None = None, *, is_replaced: bool = False) -> LeaseHolder:
        """Describe a process on another machine, whose lease ends only by release or expiry."""
        nonce = f"{names.getrandbits(64):016x}{'-replaced' if is_replaced else ''}"
        return LeaseHolder(who, scheduler.current.process.name, 1, "", "", 0, nonce, admin)

    def reject(real: object, *_: object, **__: object) -> None:
        scheduler.fail("no crash", f"a real {type(real).__name__} would escape the simulation")
        scheduler.raise_failure()

    time = SimpleNamespace(
        time_ns=lambda: 1_000 * scheduler.now_us(),
        perf_counter=scheduler.monotonic_s,
        thread_time=scheduler.monotonic_s,
    )
    _substitute(patch, clock, "time", time)
    _substitute(patch, LeaseHolder, "for_this_process", holder)
    _substitute(patch, priority, "lower_priority", lambda _: None)
    _substitute(patch, threading.Thread, "start", reject)
    _substitute(patch, threading.Condition, "wait", reject)
    logger = logging.getLogger("trilith")
    patch.setattr(logger, "handlers", [_TraceHandler(scheduler)])
    patch.setattr(logger, "propagate", False)
    patch.setattr(logger, "level", logging.WARNING)


def _substitute(patch: pytest.MonkeyPatch, owner: object, name: str, simulated: Any) -> None:
    """Replace a function or a module for this thread only. Real threads that earlier tests have left keep the real one."""
    real, ident = getattr(owner, name), threading.get_ident()

    def choose() -> Any:
        return simulated if threading.get_ident() == ident else real

    def call(*args: Any, **named: Any) -> Any:
        return choose()(*args, **named)

    patch.setattr(owner, name, call if callable(real) else _ModuleProxy(choose))


class _ModuleProxy:
    def __init__(self, choose: Callable[[], Any]) -> None:
        self._choose = choose

    def __getattr__(self, name: str) -> Any:
        return getattr(self._choose(), name)


@cache
def _uses(loaded_modules: int) -> list[tuple[ModuleType, str]]:
    """Find the product's modules that import something to replace. The argument invalidates the cache."""
    return [
        (module, name)
        for path, module in list(sys.modules.items())
        if path.startswith("trilith.")
        for name, real in _REPLACED.items()
        if vars(module).get(name) is real
    ]


class _TraceHandler(logging.Handler):
    """Adds the product's warnings to the trace. The product logs a traceback only for its own defects."""

    def __init__(self, scheduler: Scheduler) -> None:
        super().__init__(logging.WARNING)
        self._scheduler = scheduler
        self._ident = threading.get_ident()

    def handle(self, record: logging.LogRecord) -> Any:
        if record.thread != self._ident:
            return
        self._scheduler.log(record.getMessage())
        if record.exc_info and record.exc_info[1] is not None:
            self._scheduler.fail("no crash", describe(record.exc_info[1]))
