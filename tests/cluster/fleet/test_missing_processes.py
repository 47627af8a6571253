"""What is told of a process that is away."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

pytest.importorskip("ray", reason="Ray is not installed")

from tests.conditions import until
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.ray.watch import ActorWatcher, WatchedActor

if TYPE_CHECKING:
    from ray.actor import ActorHandle


@pytest.mark.slow
def test_new_coordinator_reports_missing_processes_with_the_cause() -> None:
    def make() -> ActorHandle:
        raise ValueError("ml-2 is gone, which has the job's streams")

    watch = ActorWatcher(SystemClock(), lambda _: None, 5.0)
    events = WatchedActor("events", "job.events", make)
    actor = WatchedActor("worker-0", "job.worker-0", make, process="a")
    watch.add([events])
    watch.start()
    try:
        assert watch.actor_fault(events) is None  # as one that is started for the first time
        watch.mark_failed_if_down([events, actor])
        assert watch.actor_fault(actor) is None
        until(lambda: "ml-2 is gone" in str(watch.actor_fault(events)), "the cause is told")
    finally:
        watch.close()
