"""A restarted coordinator waits for an outage to end, and gives up on other errors."""

from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from trilith.base.clock import ManualClock
from trilith.base.errors import (
    ForeignFileError,
    IncompatibleModelError,
    NoCheckpointError,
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
    monkeypatch.setattr(startup, "swap_recorded_process", lambda: None)
    monkeypatch.setattr(startup, "logger", Mock())
    clock = ManualClock()
    began_s = clock.monotonic_s()
    run = object.__new__(startup.RunStartup)
    vars(run).update(
        failure=None,
        is_in_charge=True,
        _clock=clock,
        _is_successor=True,
        _during_start=ExitStack(),
        _factory=Mock(paths=Mock(store=str(tmp_path))),
        _notify=Mock(),
        _start_once=Mock(side_effect=error),
        _ended=Mock(
            wait=lambda _: clock.advance_s(100),
            is_set=lambda: clock.monotonic_s() - began_s >= HOUR_S,
        ),
    )
    run.start()
    assert clock.monotonic_s() - began_s == ends_after_s
    assert run.failure is (None if ends_after_s == HOUR_S else error)
