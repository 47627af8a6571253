"""The publishing guard watches the stream for as long as the job runs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.cluster.coordinator.operations.guard import PublishingGuard
from trilith.ingest.errors import SourceError
from trilith.worker.guard.settings import GuardSection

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
    errors = [SourceError("history", 0, "the disk hangs")] * 2

    def step() -> None:
        if errors:
            raise errors.pop()
        coordinator.job.lifecycle.stopped.set()

    monkeypatch.setattr(guard, "step", step)
    guard.run()
    assert not errors
    assert len([message for message in world.messages if "the disk hangs" in message]) == 1
