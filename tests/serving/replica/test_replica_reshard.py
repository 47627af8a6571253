"""A replica while the shards it follows become more or fewer: no reader sees a wrong or a missing row."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.conditions import until
from tests.serving.learning import EVERY
from tests.serving.replica_processes import (
    FakeCoordinator,
    assert_equal,
    is_responding,
    running,
    wait_for,
)
from tests.serving.world import CONTEXT, DEADLINE_S, TABLE, TWO
from trilith.serving.client import PredictClient
from trilith.serving.heartbeat import DesiredReplicaState

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tests.ps.net.leaders import Leaders
    from trilith.serving.replica_process import ReplicaProcess

pytestmark = pytest.mark.system


class Reader:
    """Threads that read without a pause, and compare what they read to the first state."""

    def __init__(self, process: ReplicaProcess, client: PredictClient) -> None:
        self._process = process
        self._client = client
        first = process.replica.read({TABLE: EVERY})
        self._rows, self._unknown = first.rows[TABLE].copy(), dict(first.unknown)
        self._dense = {name: value.copy() for name, value in first.dense.items()}
        self._probabilities = client.predict(CONTEXT, TWO).probabilities
        self.wrong: list[object] = []
        self.rounds = 0
        self._ended = False
        self._threads = [threading.Thread(target=self._run) for _ in range(2)]

    @contextmanager
    def reading(self) -> Iterator[None]:
        for thread in self._threads:
            thread.start()
        try:
            yield
        finally:
            self._ended = True
            for thread in self._threads:
                thread.join(DEADLINE_S)

    def _run(self) -> None:
        while not self._ended:
            try:
                found = self._process.replica.read({TABLE: EVERY})
                same = np.array_equal(found.rows[TABLE], self._rows)
                if not same or dict(found.unknown) != self._unknown:
                    self.wrong.append(found)
                if any(not np.array_equal(found.dense[n], v) for n, v in self._dense.items()):
                    self.wrong.append(found)
                response = self._client.predict(CONTEXT, TWO)
                if not np.array_equal(response.probabilities, self._probabilities):
                    self.wrong.append(response)
            except Exception as error:  # noqa: BLE001  # checked at the end
                self.wrong.append(error)
            self.rounds += 1


def test_readers_see_no_wrong_and_no_missing_row_during_a_reshard(leaders: Leaders) -> None:
    coordinator = FakeCoordinator(leaders)
    with (
        running(leaders, coordinator) as process,
        PredictClient(process.address, timeout_s=DEADLINE_S) as client,
    ):
        wait_for(process, leaders)
        until(lambda: is_responding(client))
        reader = Reader(process, client)
        with reader.reading():
            for shards in (3, 1, 2, 4):
                leaders.reshard(shards)
                coordinator.desired = DesiredReplicaState(leaders.tell())
                until(lambda shards=shards: process.replica.shard_count == shards)  # type: ignore[misc]
                wait_for(process, leaders)
                before = reader.rounds
                until(lambda before=before: reader.rounds > before + 20)  # type: ignore[misc]
        assert reader.wrong == []
        print(f"{reader.rounds} rounds of reading")
        until(lambda: coordinator.heartbeats[-1].shards == 4)
        leaders.learn(3)
        leaders.save()
        wait_for(process, leaders)
        assert_equal(process, leaders)


def test_reshard_switch_is_retried_until_the_leaders_are_readable(leaders: Leaders) -> None:
    coordinator = FakeCoordinator(leaders)
    with running(leaders, coordinator) as process:
        wait_for(process, leaders)
        leaders.reshard(3)
        leaders.disconnect_all()
        coordinator.desired = DesiredReplicaState(leaders.tell())
        until(lambda: "cut off" in (process.hello().status.last_error or ""))
        assert process.replica.shard_count == 2
        assert process.replica.ready
        leaders.reconnect_all()
        wait_for(process, leaders)
        assert_equal(process, leaders)


def test_process_starts_with_the_current_shard_count(leaders: Leaders) -> None:
    leaders.reshard(3)
    leaders.tell()
    with running(leaders, FakeCoordinator(leaders)) as process:
        wait_for(process, leaders)
        assert_equal(process, leaders)


def test_half_finished_reshard_can_revert_to_the_old_shard_count(leaders: Leaders) -> None:
    coordinator = FakeCoordinator(leaders)
    with running(leaders, coordinator) as process:
        wait_for(process, leaders)
        leaders.reshard(3)
        leaders.leaders[2].reachable = False
        coordinator.desired = DesiredReplicaState(leaders.tell())
        until(lambda: "cut off" in (process.hello().status.last_error or ""))
        assert not process.replica.has_shard_count(2)
        assert_equal(process, leaders)
        leaders.reshard(2)
        leaders.learn(2)
        leaders.seal()
        coordinator.desired = DesiredReplicaState(leaders.tell())
        wait_for(process, leaders)
        assert_equal(process, leaders)
