"""The publishing guard watches the stream for as long as the job runs."""

from __future__ import annotations

from itertools import count
from typing import TYPE_CHECKING

import numpy as np

from trilith.cluster.coordinator.operations.guard import PublishingGuard
from trilith.ingest.errors import SourceError
from trilith.model.batch import Batch, FidColumn
from trilith.worker.guard.observation import ObservedColumns
from trilith.worker.guard.observer import StreamObserver
from trilith.worker.guard.settings import GuardSection
from trilith.worker.guard.windows import GuardWindows

if TYPE_CHECKING:
    from collections.abc import Callable

    import pytest

    from tests.cluster.coordinator.world import World


def test_the_guard_survives_a_source_error_and_reports_it_once(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The guard lists the source's partitions to roll back. If it died then, publishing would stay held forever."""
    world = make_world()
    coordinator = world.start()
    guard = PublishingGuard(coordinator, GuardSection())
    errors = [SourceError("history", 0, f"the disk hangs at a/{name}") for name in "bc"]

    def step() -> None:
        if errors:
            raise errors.pop()
        coordinator.job.lifecycle.stopped.set()

    monkeypatch.setattr(guard, "step", step)
    guard.run()
    assert not errors
    assert len([message for message in world.messages if "the disk hangs" in message]) == 1


def test_predictions_that_were_served_during_a_hold_neither_prolong_nor_renew_it(
    make_world, monkeypatch
):
    coordinator = make_world().start()
    job, settings = coordinator.job, GuardSection(window_s=60.0, warm_up_s=900.0)
    plan = coordinator.plan
    columns = ObservedColumns.of(plan.examples.features.layout, plan.train.metrics)
    guard, observer = (
        PublishingGuard(coordinator, settings),
        StreamObserver(columns, settings, count(0.0, 60.0).__next__),
    )
    labels = (np.arange(400) % 4 == 0).astype(np.float32)
    good, bad = 0.1 + 0.6 * labels, 0.9 - 0.8 * labels
    numbers = count(1)

    def window(*, served, at_training=good):
        """Train on the next window, whose labels arrive five windows late, and return the guard's state."""
        number = next(numbers)
        monkeypatch.setattr(job.clock, "now_us", lambda: (number + 5) * 60_000_000)
        ids = {name: FidColumn(np.ones(400, np.uint64)) for name in columns.ids}
        times = np.full(400, number * 60_000_000)
        dense = np.zeros((400, len(columns.numbers)), np.float32)
        observer.observe(Batch(400, ids, dense, times, labels, served=served), at_training, None)
        closed = [(number, observer.observed().windows[number])]
        monkeypatch.setattr(GuardWindows, "closed", lambda *_: closed)
        guard.step()
        return guard.status().state

    assert [window(served=good) for _ in range(20)][-1] == "watching"
    assert [window(served=good, at_training=bad) for _ in range(3)] == ["holding"] * 3
    assert [window(served=bad) for _ in range(6)] == ["watching"] * 6
    assert window(served=bad) == "holding"
    assert "served" in guard.status().reasons[0]
