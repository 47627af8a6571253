"""How many streams connections have while a server is behind."""

from __future__ import annotations

from typing import Any

import pytest

from trilith.base.clock import ManualClock
from trilith.base.rpc import stream_window
from trilith.base.rpc.call_threads import CallThreadPool
from trilith.base.rpc.intake import AdmissionInterceptor
from trilith.base.rpc.stream_window import GONE_S, LEAST, STEP, StreamLimits

STREAMS = 100


class Call:
    """A call of a connection. Gives its place back when nobody has it any longer, as gRPC's do."""

    def __init__(self, peer: str, taken: dict[str, int]) -> None:
        self._peer, self._taken = peer, taken
        taken[peer] = taken.get(peer, 0) + 1

    def __del__(self) -> None:
        self._taken[self._peer] -= 1


def reject(windows: StreamLimits, calls: int, taken: dict[str, int], peer: str = "a") -> None:
    for _ in range(calls):
        if windows.can_reduce_limit:
            windows.reduce_limit(Call(peer, taken), peer)


def test_rejected_calls_reduce_the_stream_limit_until_the_server_catches_up() -> None:
    windows, taken = StreamLimits(STREAMS, ManualClock()), dict[str, int]()
    reject(windows, 30, taken)
    assert taken == {"a": 30}
    for widen in (True, False, True):
        windows.record_response("a", widen=widen)
    assert taken == {"a": 28}


def test_stream_limit_never_drops_to_zero() -> None:
    windows, taken = StreamLimits(STREAMS, ManualClock()), dict[str, int]()
    reject(windows, 1_000, taken)
    assert taken == {"a": STREAMS - LEAST}


def test_stream_limit_reductions_are_capped_across_all_connections(monkeypatch: Any) -> None:
    monkeypatch.setattr(stream_window, "MOST_KEPT", 50)
    windows, taken = StreamLimits(STREAMS, ManualClock()), dict[str, int]()
    for peer in ("a", "b"):
        reject(windows, 40, taken, peer)
    assert taken == {"a": 40, "b": 10}
    windows.raise_limits()
    assert taken == {"a": 40 - STEP, "b": 0}
    assert windows.is_any_reduced
    windows.raise_limits()
    assert taken == {"a": 0, "b": 0}
    assert not windows.is_any_reduced


def test_stream_limit_can_be_reduced_again_after_limits_are_raised(monkeypatch: Any) -> None:
    monkeypatch.setattr(stream_window, "MOST_KEPT", STREAMS)
    windows, taken = StreamLimits(STREAMS, ManualClock()), dict[str, int]()
    reject(windows, 2 * STREAMS, taken)
    assert not windows.can_reduce_limit
    windows.raise_limits()
    assert windows.can_reduce_limit


def test_stream_limit_reductions_of_closed_connections_are_released(monkeypatch: Any) -> None:
    monkeypatch.setattr(stream_window, "MOST_KEPT", 50)
    clock, taken = ManualClock(), dict[str, int]()
    windows = StreamLimits(STREAMS, clock)
    for peer in ("gone", "there"):
        reject(windows, 25, taken, peer)
    assert not windows.can_reduce_limit
    for _ in range(2):
        clock.advance_s(0.6 * GONE_S)
        windows.record_response("there", widen=False)
        windows.restore_idle_limits()
    assert taken == {"gone": 0, "there": 25}
    assert windows.can_reduce_limit


def test_limit_reductions_of_unknown_peers_last_until_limits_are_raised() -> None:
    clock, taken = ManualClock(), dict[str, int]()
    windows = StreamLimits(STREAMS, clock)
    reject(windows, 10, taken, peer="")
    clock.advance_s(2 * GONE_S)
    windows.restore_idle_limits()
    assert taken == {"": 10}
    windows.raise_limits()
    assert taken == {"": 0}


@pytest.mark.system
def test_stream_limit_does_not_grow_while_callers_give_up_before_admission() -> None:
    clock, taken = ManualClock(), dict[str, int]()
    threads = CallThreadPool(1, 1, "calls")
    intake = AdmissionInterceptor("", clock, threads, turns=1, max_streams=STREAMS, max_bytes=1)
    reject(intake._stream_limits, STEP, taken)
    intake.arrivals._was_late = True
    intake.check_timeouts()
    assert taken == {"a": STEP}
    intake.check_timeouts()
    assert taken == {"a": 0}
