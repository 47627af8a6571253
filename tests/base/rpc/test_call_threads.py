"""The threads of a server: few calls at once, more where calls wait for their clients."""

from __future__ import annotations

import threading
from typing import Any

import pytest

from trilith.base.rpc.call_threads import CallThreadPool

pytestmark = pytest.mark.system

DEADLINE_S = 60.0


def await_end(job: Any) -> None:
    """Wait until gRPC would count a call no longer."""
    over = threading.Event()
    job.add_done_callback(lambda _: over.set())
    assert over.wait(DEADLINE_S)


class Calls:
    """Calls that run until `over`."""

    def __init__(self, threads: CallThreadPool) -> None:
        self.threads = threads
        self.over = threading.Event()
        self.began = threading.Semaphore(0)
        self.jobs: list[Any] = []

    def __call__(self) -> None:
        self.jobs.append(self.threads.current_call)
        self.began.release()
        assert self.over.wait(DEADLINE_S)


def test_concurrent_calls_are_limited_to_the_thread_count() -> None:
    threads = CallThreadPool(2, 100, "test")
    calls = Calls(threads)
    done = [threads.submit(calls) for _ in range(5)]
    for _ in range(2):
        assert calls.began.acquire(timeout=DEADLINE_S)
    assert threads.pressed.is_set()
    assert len(calls.jobs) == 2
    calls.over.set()
    for job in done:
        await_end(job)
    assert len(calls.jobs) == 5
    assert not threads.pressed.is_set()
    threads.shutdown()


def test_detached_call_frees_its_slot_for_other_calls() -> None:
    threads = CallThreadPool(1, 3, "test")
    calls = Calls(threads)
    done = [threads.submit(calls) for _ in range(5)]
    assert calls.began.acquire(timeout=DEADLINE_S)
    threads.detach(calls.jobs[0])
    threads.detach(calls.jobs[0])
    await_end(done[0])
    # One in its stead, and one more; that makes the three threads that there may be.
    for _ in range(2):
        assert calls.began.acquire(timeout=DEADLINE_S)
    threads.detach(calls.jobs[1])
    assert not calls.began.acquire(blocking=False)
    calls.over.set()
    for job in done:
        await_end(job)
    threads.shutdown()


def test_most_recently_used_thread_is_reused_first() -> None:
    threads = CallThreadPool(4, 4, "test")
    used = []
    for _ in range(20):
        ran = threading.Event()

        def call(ran: threading.Event = ran) -> None:
            used.append(threading.get_ident())
            ran.set()

        await_end(threads.submit(call))
        assert ran.is_set()
    assert len(set(used)) == 1
    threads.shutdown()


def test_failing_call_does_not_leak_a_thread(caplog: pytest.LogCaptureFixture) -> None:
    threads = CallThreadPool(1, 1, "test")

    def fail() -> None:
        raise ValueError("of a call")

    await_end(threads.submit(fail))
    await_end(threads.submit(lambda: None))
    assert "of a call" in caplog.text
    threads.shutdown()
