"""How long a silent process is waited for."""

from __future__ import annotations

import pytest

pytest.importorskip("ray", reason="Ray is not installed")

from trilith.cluster.fleet.ray.watch import HangTimeout

HUNG_S = 5.0


def test_hang_timeout_grows_with_repeated_hangs_and_resets_when_stable() -> None:
    timeout, now_s, given = HangTimeout(), 1_000.0, []
    for _ in range(6):
        given.append(timeout.timeout_s(HUNG_S, now_s))
        now_s += given[-1]
        timeout.record_restart(now_s)
    assert given == [HUNG_S, 10.0, 20.0, 20.0, 20.0, 20.0]
    assert timeout.timeout_s(HUNG_S, now_s + 121.0) == HUNG_S


def test_hang_timeout_grows_with_the_number_of_unresponsive_processes() -> None:
    timeout = HangTimeout()
    assert [timeout.timeout_s(HUNG_S, 0.0, silent) for silent in (0, 1, 3, 99)] == [
        HUNG_S,
        HUNG_S,
        15.0,
        60.0,
    ]
