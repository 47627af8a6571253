"""A joiner whose disk hangs is told of, also before it has begun."""

from __future__ import annotations

import threading
from dataclasses import replace

import pytest

from tests.conditions import until
from tests.e2e.plans import Job, plan_of
from trilith.base.clock import ManualClock
from trilith.cluster.fleet import closed_loop
from trilith.cluster.fleet.closed_loop import ClosedLoop
from trilith.ingest.errors import SourceError


@pytest.mark.system
def test_a_joiner_that_cannot_open_its_streams_is_told_of(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(closed_loop, "_OPEN_S", 0.01)
    clock, requested, answers = ManualClock(), threading.Event(), threading.Event()

    def hang() -> None:
        requested.set()
        answers.wait()
        raise SourceError("impressions", 0, "they are gone")

    loop = ClosedLoop(replace(plan_of(Job()), open_join=hang), clock, print)  # type: ignore[arg-type]
    try:
        loop.start()
        requested.wait()
        clock.advance_s(60.0)
        until(lambda: loop.joining and loop.joining.stalled_s == 60.0, "it is told")
    finally:
        answers.set()
        loop.close()
