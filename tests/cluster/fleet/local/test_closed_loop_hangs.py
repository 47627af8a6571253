"""A joiner whose disk hangs is told of, also before it has begun."""

from __future__ import annotations

import threading
from contextlib import nullcontext
from dataclasses import replace

import pytest

from tests.conditions import until
from tests.e2e.plans import Job, plan_of
from tests.ingest.joiner.streams import ListSink
from tests.ingest.joiner.test_process import SPECS, plan_for
from trilith.base.clock import ManualClock
from trilith.cluster.fleet import closed_loop
from trilith.cluster.fleet.closed_loop import ClosedLoop
from trilith.ingest.errors import JoinStoreError, SourceError
from trilith.ingest.joiner.records import JoinCounts
from trilith.ingest.joiner.store import JoinStore


@pytest.mark.system
def test_joiner_that_cannot_open_its_streams_is_reported_as_stalled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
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
        until(lambda: loop.join_status and loop.join_status.stalled_s == 60.0, "it is told")
    finally:
        answers.set()
        loop.close()


@pytest.mark.system
@pytest.mark.parametrize(
    ("error", "fault"),
    [(JoinStoreError, "the disk is full"), (OSError, "OSError: the disk is full")],
)
def test_a_disk_that_stays_full_is_reported_once(monkeypatch, tmp_path, error, fault) -> None:
    failures, messages = [], []

    def commit(*given, **named) -> None:
        failures.append(given)
        raise error("the disk is full")

    monkeypatch.setattr(closed_loop, "_PAUSE_S", 0.0)
    monkeypatch.setattr(JoinStore, "commit", commit)
    join = plan_for(tmp_path, 1, SPECS[0], ListSink())
    plan = replace(plan_of(Job()), open_join=lambda: nullcontext(join))
    loop = ClosedLoop(plan, ManualClock(1 << 50), messages.append)
    try:
        loop.start()
        until(lambda: len(failures) >= 3, "two retries")
    finally:
        loop.close()
    assert messages == [f"the joiner has stalled: {fault}; retrying"]
    # Each attempt has read records, but recent losses are counted from before the first step.
    assert loop.join_status.earlier == JoinCounts()
