"""The status of a checkpoint store that is slow to respond."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from trilith.cluster.coordinator.checkpoint_store import CheckpointStore
from trilith.ps.shard_spec import ShardSpec
from trilith.ps.store.lease import StoreLease
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.settings import StoreSection

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from tests.simulation.scheduler import Scheduler


@pytest.fixture
def store(tmp_path: Path, scheduler: Scheduler) -> Iterator[CheckpointStore]:
    opened = CheckpointStore(
        "job", StoreSection(str(tmp_path)), clock=scheduler, notify=print, successor=False
    )
    opened.begin((ShardSpec("m", ()),), (ShardChain(0, None, ()),), None)
    yield opened
    opened.close()


def test_an_unresponsive_store_is_failing_and_reports_for_how_long(
    store: CheckpointStore, scheduler: Scheduler
) -> None:
    with store.attempt():
        scheduler.sleep(9.0)
        assert (store.status().state, store.status().last_error) == ("ok", None)
        scheduler.sleep(17.0)
        status = store.status()
        assert status.state == "failing"
        assert "has not responded for 26 s; check that it is reachable" in str(status.last_error)
    assert (store.status().state, store.status().last_error) == ("ok", None)


def test_a_store_that_hangs_between_checkpoints_is_failing(
    store: CheckpointStore, scheduler: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    states = list[str]()

    def hang(_: StoreLease) -> None:
        scheduler.sleep(26.0)
        states.append(store.status().state)

    with monkeypatch.context() as patch:
        patch.setattr(StoreLease, "check", hang)
        store.check()
    assert states == ["failing"]
    assert store.status().state == "ok"
