"""A restarted coordinator waits for an outage to end, and gives up on other errors."""

from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from trilith.base.clock import ManualClock
from trilith.base.errors import (
    ForeignFileError,
    IncompatibleModelError,
    NoCheckpointError,
    StoreInUseError,
    StoreUnavailableError,
)
from trilith.cluster.fleet.ray import startup
from trilith.ingest.errors import SourceError

HOUR_S = 3_600


@pytest.mark.parametrize(
    ("error", "ends_after_s"),
    [
        (ForeignFileError("file", 9, 1), 0),
        (IncompatibleModelError("store", ["another width"]), 0),
        (NoCheckpointError("none is readable"), 600),
        (SourceError("a.csv", 0, "is gone"), 600),
        (SourceError("topic", 0, "no broker", is_outage=True), HOUR_S),
        (StoreUnavailableError("timed out"), HOUR_S),
    ],
    ids=repr,
)
def test_a_successor_retries_its_start_until_the_deadline(
    monkeypatch, tmp_path, error, ends_after_s
):
    assert _retry_start(monkeypatch, tmp_path, error, is_successor=True) == ends_after_s


@pytest.mark.parametrize(("run", "ends_after_s"), [(0, 0), (1, 100)])
def test_a_replacing_run_waits_for_the_lease_of_a_dead_coordinator(
    monkeypatch, tmp_path, run, ends_after_s
):
    error = StoreInUseError("store", "the old coordinator")
    assert _retry_start(monkeypatch, tmp_path, error, number=run) == ends_after_s


def _retry_start(monkeypatch, tmp_path, error, *, is_successor=False, number=0) -> float:
    """Run a start whose attempts all fail, 100 s apart and for an hour at most. Return how long it took."""
    monkeypatch.setattr(startup, "swap_recorded_process", lambda: None)
    monkeypatch.setattr(startup, "logger", Mock())
    clock = ManualClock()
    began_s = clock.monotonic_s()
    run = object.__new__(startup.RunStartup)
    vars(run).update(
        failure=None,
        is_in_charge=True,
        _clock=clock,
        _is_successor=is_successor,
        _during_start=ExitStack(),
        _factory=Mock(run=number, paths=Mock(store=str(tmp_path))),
        _notify=Mock(),
        _start_once=Mock(side_effect=error),
        _ended=Mock(
            wait=lambda _: clock.advance_s(100),
            is_set=lambda: clock.monotonic_s() - began_s >= HOUR_S,
        ),
    )
    run.start()
    took_s = clock.monotonic_s() - began_s
    assert run.failure is (None if took_s == HOUR_S else error)
    return took_s
