"""Replicas of one job on one machine: the job's port always reaches a ready one, and successors take over unnoticed."""

from __future__ import annotations

import socket
import threading
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import grpc
import psutil
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from tests.conditions import until
from tests.ports import free_port
from tests.serving.replica_processes import FakeCoordinator, make_process
from tests.serving.world import CONTEXT, DEADLINE_S, TWO
from tests.web import Web
from trilith.base.clock import SystemClock
from trilith.base.rpc import http_connections
from trilith.ps.net.access import DataAccess
from trilith.ps.net.routing_table import RoutingTable
from trilith.serving.client import PredictClient
from trilith.serving.config import ServingConfig
from trilith.serving.heartbeat import DesiredReplicaState, addresses_by_partition
from trilith.serving.server.port_claims import reserve_ports
from trilith.serving.sharded.part import Part

pytestmark = pytest.mark.system

# Linux spreads connections at random, so this many reach each of a few listeners.
CONNECTIONS = 30


class Machine:
    """Starts the replicas of jobs that have the same ports. A response's `model` names the replica that sent it."""

    def __init__(self, leaders, stack: ExitStack) -> None:
        self._leaders = leaders
        self._stack = stack
        port = free_port()
        http_port = next(other for other in iter(free_port, None) if abs(other - port) > 3)
        self.config = ServingConfig(port=port, http_port=http_port, notice_s=0.2)

    def replica(self, name, number, *, job="shop", coordinator=None, processes=None, **options):
        claims = self._stack.enter_context(ExitStack())
        config = replace(self.config, processes=processes).for_replica(number)
        config = reserve_ports(job, config, claims)
        coordinator = coordinator or FakeCoordinator(self._leaders)
        process = make_process(self._leaders, coordinator, config, name=name, **options)
        claims.callback(process.stop)
        return process

    def serving(self, name, number, **options):
        process = self.replica(name, number, **options)
        process.start_when_ready()
        until(lambda: process.is_serving, f"{name} serves")
        return process

    def answer(self, offset: int = 0) -> str:
        web = Web(f"http://127.0.0.1:{self.config.http_port + offset}")
        response = web.send_unchecked("/v1/predict", {"context": CONTEXT, "candidates": TWO})
        assert response.status == 200, response.body
        return response.body["model"]

    def answers(self, offset: int = 0) -> set[str]:
        return {self.answer(offset) for _ in range(CONNECTIONS)}

    def health(self) -> set[tuple[int, int]]:
        """Return the results of /readyz and of the gRPC health check on new connections to the job's ports."""
        web = Web(f"http://127.0.0.1:{self.config.http_port}")
        found = set()
        for _ in range(CONNECTIONS):
            options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
            with grpc.insecure_channel(f"127.0.0.1:{self.config.port}", options) as channel:
                request = health_pb2.HealthCheckRequest()
                response = health_pb2_grpc.HealthStub(channel).Check(request, timeout=DEADLINE_S)
                found.add((web.status("/readyz"), response.status))
        return found

    def wait_for_sole_listener(self) -> None:
        """Wait until the other replicas have left the job's ports to replica 0.

        gRPC cancels a call that arrives just as a server stops, and health() does not retry.
        """
        expected = sorted([self.config.port, self.config.http_port])

        def listening_ports() -> list[int]:
            sockets = psutil.Process().net_connections("tcp")
            ports = [each.laddr.port for each in sockets if each.status == psutil.CONN_LISTEN]
            return sorted(port for port in ports if port in expected)

        until(lambda: listening_ports() == expected, lambda: str(listening_ports()))

    def is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.config.http_port)) == 0


READY = {(200, health_pb2.HealthCheckResponse.SERVING)}
NOT_READY = {(503, health_pb2.HealthCheckResponse.NOT_SERVING)}


@contextmanager
def traffic(machine: Machine):
    """Send gRPC requests to the job's port meanwhile, and fail if one does."""
    done = threading.Event()
    failures = []

    def send() -> None:
        with PredictClient(f"127.0.0.1:{machine.config.port}", timeout_s=DEADLINE_S) as client:
            while not done.wait(0.01):
                try:
                    client.predict(CONTEXT, TWO)
                except Exception as error:  # noqa: BLE001  # the test reports it
                    failures.append(error)

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
    assert failures == []


@pytest.fixture
def machine(leaders):
    with ExitStack() as stack:
        yield Machine(leaders, stack)


def withholding(leaders) -> FakeCoordinator:
    """Return a coordinator that names no leaders yet, so that its replicas load no model."""
    coordinator = FakeCoordinator(leaders)
    coordinator.desired = DesiredReplicaState(RoutingTable((0, 0), (None, None)))
    return coordinator


def test_job_port_reaches_replica_0_if_it_is_ready_here_and_otherwise_another(machine, leaders):
    coordinator = withholding(leaders)
    second = machine.replica("second", 1, coordinator=coordinator)
    second.start()
    assert not machine.is_listening()
    coordinator.desired = DesiredReplicaState(leaders.routing_table)
    until(machine.is_listening)
    assert (machine.answers(), machine.health()) == ({"second"}, READY)

    with traffic(machine):
        coordinator = withholding(leaders)
        first = machine.replica("first", 0, coordinator=coordinator)
        first.start()
        assert (machine.answers(), machine.health()) == ({"second"}, READY)
        coordinator.desired = DesiredReplicaState(leaders.routing_table)
        until(lambda: first.is_serving)
        machine.wait_for_sole_listener()
        assert machine.answers() == {"first"}
        assert machine.answers(offset=1) == {"second"}

        first.mark_not_ready()
        until(lambda: second.server._job_port._listeners is not None)
        assert machine.health() == READY
        assert first.stop()
        assert machine.answers() == {"second"}

    second.mark_not_ready()
    assert machine.health() == NOT_READY
    assert second.stop()
    assert not machine.is_listening()


def test_check_in_flight_finds_the_port_ready_while_a_replica_leaves_it(machine, monkeypatch):
    monkeypatch.setattr(http_connections, "_FIRST_REQUEST_S", DEADLINE_S)
    leaving = machine.serving("leaving", 1)
    with socket.create_connection(("127.0.0.1", machine.config.http_port)) as connection:
        connection.settimeout(DEADLINE_S)
        connection.sendall(b"GET /readyz HTTP/1.1\r\n")
        listeners = leaving.server._job_port._listeners
        listeners.http.begin_stop(DEADLINE_S)
        connection.sendall(b"Host: trilith\r\n\r\n")
        assert connection.recv(100).startswith(b"HTTP/1.1 200")


def test_port_reports_not_ready_once_all_its_replicas_leave(machine):
    replicas = [machine.serving("any", number) for number in (1, 2)]
    for replica in replicas:
        replica.mark_not_ready()
    until(lambda: machine.health() == NOT_READY)


def test_another_job_gets_no_share_of_the_port_and_reports_that(machine):
    ours = machine.serving("ours", 1)
    first, third = (machine.serving("theirs", number, job="other") for number in (0, 2))
    assert machine.answers() == {"ours"}
    assert machine.answers(offset=2) == {"theirs"}
    assert not ours.hello().port_fault
    for replica in (first, third):
        assert f":{machine.config.port} cannot be listened on" in replica.hello().port_fault


def test_replicas_that_start_together_all_get_their_ports(machine):
    barrier = threading.Barrier(4)
    faults = []

    def reserve(number: int) -> None:
        for _ in range(20):
            with ExitStack() as claims:
                barrier.wait()
                config = reserve_ports("shop", machine.config.for_replica(number), claims)
                faults.append(config.port_fault)
                barrier.wait()

    threads = [threading.Thread(target=reserve, args=(number,)) for number in (0, 0, 1, 2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert faults == [""] * 80


def test_free_ports_are_not_shared(machine):
    machine.config = replace(machine.config, port=0)
    replica = machine.serving("second", 1)
    assert list(replica.server.config.job_ports) == ["http"]
    assert machine.answers() == {"second"}


@pytest.mark.slow
def test_replica_with_processes_takes_over_from_another(machine, leaders):
    old = machine.serving("old", 1, processes=2)
    with traffic(machine):
        coordinator = withholding(leaders)
        new = machine.replica("new", 1, coordinator=coordinator, processes=2)
        new.start_when_ready()
        old.stop_following_job()
        assert machine.answers() == machine.answers(offset=1) == {"old"}

        coordinator.desired = DesiredReplicaState(leaders.routing_table)
        until(lambda: new.hello().status.address)
        assert (new.address, new.server.serving_count) == (old.address, 2)
        old.mark_not_ready()
        assert machine.health() == READY
        assert old.stop()
        assert machine.answers() == machine.answers(offset=1) == {"new"}


class PartsCoordinator(FakeCoordinator):
    """Tells the parts of one run about each other."""

    def __init__(self, leaders) -> None:
        super().__init__(leaders)
        self.access = DataAccess.generate(SystemClock(), encrypt=False)
        self._latest = {}

    def replica_heartbeat(self, heartbeat):
        self._latest[heartbeat.process] = heartbeat
        rows_at = addresses_by_partition(list(self._latest.values()))
        return replace(super().replica_heartbeat(heartbeat), rows_at=rows_at)


@pytest.mark.slow
def test_parts_listen_once_all_are_ready_and_old_parts_outlast_their_peers(machine, leaders):
    def make_parts(name: str, parts: int):
        coordinator = PartsCoordinator(leaders)
        run = {"coordinator": coordinator, "access": coordinator.access}
        return [machine.replica(name, n, part=Part(n + 1, parts), **run) for n in range(parts)]

    old = make_parts("old", 2)
    new = make_parts("new", 3)
    for replica in old:
        replica.start_when_ready()
    until(lambda: all(replica.is_serving for replica in old))
    machine.wait_for_sole_listener()
    for replica in old:
        replica.stop_following_job()

    with traffic(machine):
        for replica in new[:2]:
            replica.start_when_ready()
        until(lambda: all(replica.replica.ready for replica in new[:2]))
        assert (machine.answers(), machine.health()) == ({"old"}, READY)

        new[2].start_when_ready()
        until(lambda: all(replica.is_serving for replica in new))
        early = threading.Thread(target=old[1].stop)
        early.start()
        until(lambda: old[1].server.wait(0))
        assert machine.answers() == {"old", "new"}  # the first old part still reads the second
        assert old[0].stop()
        early.join()
        assert machine.answers() == {"new"}
