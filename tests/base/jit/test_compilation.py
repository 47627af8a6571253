"""A real compilation is announced, and nothing else is blamed for the time that it takes."""

import sys
import threading
from contextlib import nullcontext
from io import StringIO

import numba
import pytest

import trilith.api.progress_line
import trilith.base.jit.decorators  # noqa: F401  it subscribes to numba
from trilith.base.clock import ManualClock
from trilith.base.jit.compilation import is_compiling, on_compile, on_first_compile
from trilith.ingest.joiner.status import JoinStallDetector
from trilith.ingest.stream.prefetch import Prefetcher
from trilith.worker.metrics.stages import StageTimer

pytestmark = pytest.mark.system


def compile_a_kernel():
    @numba.njit
    def inner(x):
        return x + 1

    @numba.njit
    def outer(x):
        return inner(x)

    assert outer(1) == outer(1) == 2


def test_compile_callback_fires_once_for_the_outermost_kernel():
    seen = []
    with on_compile(lambda name: seen.append((name, is_compiling()))):
        compile_a_kernel()
    assert seen == [("outer", True)]
    assert not is_compiling()


def test_only_the_first_compilation_is_reported_to_the_user():
    shown = []
    with on_first_compile(shown.append):
        assert not shown
        compile_a_kernel()
        compile_a_kernel()
    assert len(shown) == 1


@pytest.mark.parametrize(
    ("module", "is_reported", "lines"),
    [("trilith.sample", False, 1), ("trilith.sample", True, 0), ("other", False, 0)],
)
def test_python_api_shows_and_erases_a_line_for_a_kernel_that_nothing_else_reports(
    module, is_reported, lines, monkeypatch, capsys
):
    def one():
        return 1

    one.__module__ = module
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with on_compile(lambda _: None) if is_reported else nullcontext():
        numba.njit(one)()
    shown = capsys.readouterr().err
    assert shown.count("compiling kernels") == shown.count("  \r") == lines


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_kernel_compiles_if_stderr_is_closed_or_is_not_a_file(is_closed, monkeypatch):
    def one():
        return 1

    one.__module__ = "trilith.sample"
    (closed := StringIO()).close()
    monkeypatch.setattr(sys, "stderr", closed if is_closed else object())
    monkeypatch.setitem(sys.modules, "ipykernel", None)  # a notebook shows progress too
    assert numba.njit(one)() == 1


def test_failed_compilation_clears_the_compiling_flag():
    with pytest.raises(numba.TypingError):
        numba.njit(lambda x: x.nothing)(1)
    assert not is_compiling()


def test_compilation_does_not_count_as_a_worker_or_joiner_stall():
    clock = ManualClock()
    stages, joiner, during = StageTimer(clock), JoinStallDetector(clock), []
    joiner.mark_started(10.0)

    def stalls():
        return stages.stalled_s, joiner.state.stalled_s

    def take_a_minute(_):
        clock.advance_s(60.0)
        during.append(stalls())

    with on_compile(take_a_minute):
        compile_a_kernel()
    assert during == [(0.0, 0.0)]
    assert stalls() == (0.0, 0.0)
    clock.advance_s(20.0)
    assert stalls() == (20.0, 20.0)


def test_closing_waits_for_a_reader_that_compiles(caplog, monkeypatch):
    has_begun, has_waited, waits = threading.Event(), threading.Event(), []

    def items():
        with on_compile(lambda _: (has_begun.set(), has_waited.wait(60))):
            compile_a_kernel()
        yield 1

    def time_out_twice(_):
        waits.append(1)
        if len(waits) > 2:
            has_waited.set()
            join()

    with Prefetcher(items()) as ahead:
        join = ahead._thread.join
        monkeypatch.setattr(ahead._thread, "join", time_out_twice)
        assert has_begun.wait(60)
    has_waited.set()
    assert len(waits) == 3
    assert "abandoning" not in caplog.text
