"""The process of a replica: it obeys the desired state, and answers whatever fails."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING
from urllib.request import urlopen

import numpy as np
import pytest

from tests.conditions import until
from tests.ps.net.leaders import Leaders
from tests.serving.learning import learn, make_specs
from tests.serving.replica_processes import (
    FakeCoordinator,
    assert_equal,
    is_responding,
    make_process,
    running,
    wait_for,
)
from tests.serving.world import CONTEXT, DEADLINE_S, TABLE, TABLE_SPEC, TWO
from trilith.base.errors import JobBusyError
from trilith.ps.optimizers import AdaGrad
from trilith.serving.actor import ReplicaActor
from trilith.serving.client import PredictClient
from trilith.serving.client.predict_client import RetrySettings
from trilith.serving.config import ImpressionSettings, ServingConfig
from trilith.serving.errors import NoReplicaError, PredictError
from trilith.serving.exploration.policies import Explore, Thompson
from trilith.serving.heartbeat import DesiredReplicaState
from trilith.serving.multiprocess.process_pool import MultiprocessServer
from trilith.serving.replica.evidence import evidence_table_name
from trilith.serving.server.impressions import ImpressionSink

if TYPE_CHECKING:
    from pathlib import Path

    import pyarrow as pa

    from trilith.ps.shard.spec import ShardSpec

pytestmark = pytest.mark.system


def test_process_follows_leaders_sends_heartbeats_and_serves(leaders: Leaders) -> None:
    coordinator = FakeCoordinator(leaders)
    with (
        running(leaders, coordinator) as process,
        PredictClient(process.address, timeout_s=DEADLINE_S) as client,
    ):
        wait_for(process, leaders)
        assert_equal(process, leaders)
        assert client.predict(CONTEXT, TWO).probabilities.shape == (2,)
        until(lambda: coordinator.heartbeats[-1].status.ready)
        heartbeat = coordinator.heartbeats[-1]
        assert (heartbeat.replica, heartbeat.process, heartbeat.shards) == (0, process.process, 2)
        assert heartbeat.status.address == process.address
        assert list(heartbeat.status.epochs) == [at.epoch for at in leaders.cursors()]


def test_process_loads_the_uncertainty_statistics_of_each_weight(tmp_path: Path) -> None:
    """From the store, and from blocks."""

    def specs(shards: int) -> list[ShardSpec]:
        tables = (replace(TABLE_SPEC, rule=AdaGrad(), serves_evidence=True),)
        return [replace(spec, tables=tables) for spec in make_specs(shards)]

    leaders = Leaders(tmp_path, 2, make_specs=specs, learn=learn)
    leaders.learn(5)
    leaders.save()
    process = make_process(leaders, FakeCoordinator(leaders), specs=specs)
    process.start()
    name, explore = evidence_table_name(TABLE), Explore(Thompson())
    try:
        for _ in range(2):
            wait_for(process, leaders)
            for shard in leaders.shards:
                rows = shard.export(0).tables[TABLE]
                found = process.replica.read({name: rows.fids}).rows[name][:, 0]
                np.testing.assert_allclose(found, rows.state[:, 0] - 0.1, atol=1e-6)
            with PredictClient(process.address, timeout_s=DEADLINE_S) as client:
                assert client.predict(CONTEXT, TWO, explore=explore).deviations is not None
            leaders.learn(3)
            leaders.seal()
    finally:
        process.stop()
        leaders.close()


def test_multiple_processes_serve_from_the_parents_shared_rows(leaders: Leaders) -> None:
    written: list[pa.RecordBatch] = []
    process = make_process(
        leaders,
        FakeCoordinator(leaders),
        ServingConfig(processes=2, metrics_port=0),
        impressions=ImpressionSink(ImpressionSettings(item="item_id"), written.append),
    )
    process.start()
    with PredictClient(process.address, timeout_s=DEADLINE_S) as client:
        first = client.predict(CONTEXT, TWO)
        leaders.learn(3)
        leaders.seal()
        wait_for(process, leaders)
        wanted = [at.epoch for at in leaders.cursors()]
        until(lambda: [at.epoch for at in client.predict(CONTEXT, TWO).version.shards] == wanted)
        assert (client.predict(CONTEXT, TWO).probabilities != first.probabilities).all()
        until(lambda: bool(written))
        assert set(written[0].column("item").to_pylist()[:2]) == {1, 2}
        server = process.server
        assert isinstance(server, MultiprocessServer)
        page = f"http://127.0.0.1:{server.metrics_port}/"
        counted = 'trilith_serving_requests_total{code="OK",method="Predict"}'
        until(lambda: counted in urlopen(page).read().decode())
    assert process.stop()
    assert server.pids == []


def test_nothing_is_served_before_the_model_is_complete(leaders: Leaders) -> None:
    coordinator = FakeCoordinator(leaders)
    coordinator.error = JobBusyError("not yet")
    retry = RetrySettings(rounds=1)
    with (
        running(leaders, coordinator) as process,
        PredictClient(process.address, timeout_s=DEADLINE_S, retry=retry) as client,
    ):
        with pytest.raises(NoReplicaError):
            client.predict(CONTEXT, TWO)
        assert not process.hello().status.ready
        coordinator.error = None
        until(lambda: is_responding(client))


def test_starting_replica_is_ready_only_after_catching_up_with_the_leaders(
    leaders: Leaders,
) -> None:
    leaders.learn(3)
    leaders.save()
    leaders.learn(3)
    leaders.seal()
    leaders.disconnect_all()
    with running(leaders, FakeCoordinator(leaders)) as process:
        until(lambda: len(process.replica.version().shards) == 2, "the checkpoint is read")
        assert not process.replica.ready
        at: list[tuple[int, ...]] = []
        process.replica.when_ready(
            lambda: at.append(tuple(shard.epoch for shard in process.replica.version().shards))
        )
        leaders.reconnect_all()
        wait_for(process, leaders)
        until(lambda: at, "it is told")
        assert at == [tuple(cursor.epoch for cursor in leaders.cursors())]


def test_last_desired_state_is_kept_while_the_coordinator_is_down(leaders: Leaders) -> None:
    coordinator = FakeCoordinator(leaders)
    with running(leaders, coordinator) as process:
        wait_for(process, leaders)
        coordinator.error = JobBusyError("it is being restarted")
        leaders.learn(3)
        leaders.seal()
        wait_for(process, leaders)
        assert_equal(process, leaders)
        # The next coordinator is not told that there is none.
        beats = len(coordinator.heartbeats)
        until(lambda: len(coordinator.heartbeats) > beats + 2)
        assert coordinator.heartbeats[-1].status.last_error is None


def test_no_block_is_applied_while_publishing_is_paused(leaders: Leaders) -> None:
    coordinator = FakeCoordinator(leaders)
    with running(leaders, coordinator) as process:
        wait_for(process, leaders)
        before = process.replica.version()
        coordinator.desired = DesiredReplicaState(leaders.routing_table, publishing=False)
        until(lambda: process.replica.is_held)
        beats = len(coordinator.heartbeats)
        until(lambda: len(coordinator.heartbeats) > beats + 2)
        leaders.learn(3)
        leaders.seal()
        beats = len(coordinator.heartbeats)
        until(lambda: len(coordinator.heartbeats) > beats + 2)
        assert process.replica.version() == before
        coordinator.desired = DesiredReplicaState(leaders.routing_table)
        wait_for(process, leaders)
        assert_equal(process, leaders)


def test_a_replica_without_leaders_serves_the_weights_it_has(leaders: Leaders) -> None:
    coordinator = FakeCoordinator(leaders)
    with (
        running(leaders, coordinator) as process,
        PredictClient(process.address, timeout_s=DEADLINE_S) as client,
    ):
        wait_for(process, leaders)
        for number in range(2):
            leaders.kill(number)
        coordinator.desired = DesiredReplicaState(leaders.tell())
        until(lambda: "no leader" in (process.hello().status.last_error or ""))
        age_s = process.hello().status.age_s
        assert age_s is not None
        client.predict(CONTEXT, TWO)
        until(lambda: (process.hello().status.age_s or 0.0) > age_s)
        for number in range(2):
            leaders.replace(number, 0)
        leaders.learn(2)
        leaders.seal()
        coordinator.desired = DesiredReplicaState(leaders.tell())
        wait_for(process, leaders)
        assert_equal(process, leaders)
        until(lambda: process.hello().status.last_error is None)


def test_stopping_a_replica_fails_no_call(leaders: Leaders) -> None:
    coordinators = [FakeCoordinator(leaders), FakeCoordinator(leaders)]
    processes = [
        make_process(leaders, coordinator, number=number)
        for number, coordinator in enumerate(coordinators)
    ]
    for process in processes:
        process.start()
        wait_for(process, leaders)
    errors: list[PredictError] = []
    done, stopped = threading.Event(), threading.Event()

    def load(client: PredictClient) -> None:
        while not done.is_set():
            try:
                client.predict(CONTEXT, TWO)
            except PredictError as error:
                errors.append(error)
                return

    with PredictClient([process.address for process in processes], timeout_s=DEADLINE_S) as client:
        until(lambda: is_responding(client))
        threads = [threading.Thread(target=load, args=(client,)) for _ in range(2)]
        for thread in threads:
            thread.start()
        actor = ReplicaActor(lambda: processes[0])

        def stay() -> None:
            actor.stay()
            stopped.set()

        staying = threading.Thread(target=stay)
        staying.start()
        assert not stopped.wait(0.05)
        coordinators[0].desired = DesiredReplicaState(leaders.routing_table, stop=True)
        assert stopped.wait(DEADLINE_S)
        assert processes[1].hello().status.ready
        done.set()
        for thread in (*threads, staying):
            thread.join(DEADLINE_S)
    assert errors == []
    assert actor.stop()
    assert processes[1].stop()


def test_process_falls_back_to_a_free_port_if_its_port_is_in_use(
    leaders: Leaders, caplog: pytest.LogCaptureFixture
) -> None:
    with running(leaders, FakeCoordinator(leaders)) as first:
        port = int(first.address.rpartition(":")[2])
        config = ServingConfig(port=port, metrics_port=0)
        with running(leaders, FakeCoordinator(leaders), config) as second:
            assert second.address != first.address
            assert f":{port}" in caplog.text
            assert "using a free port instead" in caplog.text


@pytest.mark.parametrize(
    ("host", "node_ip", "shown"),
    [
        ("0.0.0.0", "192.0.2.7", "192.0.2.7"),  # noqa: S104  # the test is about this address
        ("0.0.0.0", "2001:db8::1", "[2001:db8::1]"),  # noqa: S104
        ("::1", "192.0.2.7", "[::1]"),
    ],
)
def test_process_advertises_an_address_that_clients_can_reach(
    leaders: Leaders, host: str, node_ip: str, shown: str
) -> None:
    config = ServingConfig(host=host, anonymous=True)
    made = make_process(leaders, FakeCoordinator(leaders), config, node_ip=node_ip)
    assert made.address == ""
    actor = ReplicaActor(lambda: made)
    assert actor.run().status.address == made.address
    assert made.address.startswith(f"{shown}:")
    assert actor.hello().node == "here"
    assert actor.stop()
    assert made.wait(0.0)
