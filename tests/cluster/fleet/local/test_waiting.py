"""A process that waits for the lease makes few requests to a remote store."""

from types import SimpleNamespace

import pytest

from tests.e2e.plans import Job, plan_of
from trilith.base.clock import ManualClock
from trilith.cluster.fleet.local import waiting


@pytest.mark.parametrize(("is_local", "polls"), [(True, 50), (False, 10)])
def test_a_remote_lease_is_polled_once_a_second(tmp_path, monkeypatch, is_local, polls):
    clock, polled = ManualClock(1), []
    process = waiting.WaitingProcess(plan_of(Job("fm", store=tmp_path)), clock, print)
    monkeypatch.setattr(process._location, "is_local", is_local)
    monkeypatch.setattr(waiting, "current_holder", lambda *_: polled.append(1) or "another process")
    end_s = clock.monotonic_s() + 9.9
    stop = SimpleNamespace(is_set=lambda: clock.monotonic_s() > end_s, wait=clock.advance_s)
    assert process.wait(pytest.fail, stop, pytest.fail) is None
    assert len(polled) == polls
