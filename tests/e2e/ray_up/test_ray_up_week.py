"""A team's week on machines with their own addresses: two deploys and a drained machine, under traffic."""

from __future__ import annotations

import json
import time
from collections import Counter
from contextlib import ExitStack
from typing import TYPE_CHECKING

import pytest

from tests.deploy.containers import add_machine, isolated_network
from tests.e2e.ray_up.application import CLICKED, TOKEN_VARIABLE, VIDEOS, Controls
from tests.e2e.ray_up.cluster import (
    Cluster,
    add_kernels_of_job,
    build_wheel,
    install_requirements,
)
from tests.e2e.ray_up.team import (
    DEADLINE_S,
    EVENTS_PORT,
    JOB,
    PORT,
    Team,
    job_processes,
    succeed,
    wait_until,
    write_version,
)
from tests.faults.cluster.hosts import why_unavailable

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from tests.deploy import containers
    from tests.e2e.ray_up.machines import Machine

TOKEN = "0123456789abcdef"  # noqa: S105


@pytest.fixture
def wheel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    pytest.importorskip("torch")
    if why := install_requirements() or why_unavailable():
        pytest.skip(why)
    monkeypatch.setenv(TOKEN_VARIABLE, TOKEN)
    folder = tmp_path / "build"
    job = write_version(folder, folder / "store", has_country=False)
    built = build_wheel(folder)
    add_kernels_of_job(built, job)
    return built


@pytest.fixture
def hosts(wheel: Path) -> Iterator[list[containers.Machine]]:
    """The networks of a head, two machines and a spare. The wheel comes first, because its build needs a package index."""
    with isolated_network(), ExitStack() as stack:
        yield [add_machine(number, stack) for number in range(10, 14)]


@pytest.fixture
def machines(wheel: Path, hosts: list[containers.Machine], tmp_path: Path) -> Iterator[Cluster]:
    addresses = [host.address for host in hosts]
    cluster = Cluster(tmp_path / "cluster", wheel, addresses, {TOKEN_VARIABLE: TOKEN})
    yield cluster
    cluster.close()


def boot_worker(cluster: Cluster, host: containers.Machine) -> Machine:
    resources = cluster.folder / f"machine-{len(cluster.machines)}/home/trilith/resources.json"
    resources.parent.mkdir(parents=True)
    resources.write_text(json.dumps({"compute": 10}))
    return cluster.boot(host.address, host.network)


def wait_until_joined(machine: Machine) -> None:
    wait_until(lambda: any("/raylet " in line for line in machine.processes()), machine.processes)


def wait_for_training(controls: Controls) -> str:
    """Wait until a model answers that has trained on events after this moment, and return its name."""
    now_us = time.time_ns() // 1_000

    def has_trained() -> bool:
        requests = controls.requests()
        assert not [request.error for request in requests if request.error]
        return any(request.trained_until_us > now_us for request in requests)

    wait_until(has_trained, lambda: controls.requests()[-1:])
    return controls.requests()[-1].model


def has_process(machine: Machine, role: str) -> bool:
    return any(name.startswith(role) for name in job_processes(machine))


def check_job_port(team: Team, machines: list[Machine]) -> None:
    """Each machine has a replica, and answers on the job's own port."""
    assert all(has_process(machine, "replica") for machine in machines)
    servers = [f"{machine.address}:{PORT}" for machine in machines]
    succeed(team.start_application("probe", *servers).end(DEADLINE_S))


def check_each_record_counts_once(team: Team, observer: Machine, controls: Controls) -> None:
    requests = controls.requests()
    assert not [request.error for request in requests if request.error]
    expected = Counter(
        (request.request_id, video, video == CLICKED) for request in requests for video in VIDEOS
    )
    total = expected.total()

    wait_until(lambda: team.status(observer)["examples"] >= total, lambda: team.status(observer))
    joined = Counter(
        (row["request_id"], row["video"], bool(row["click"])) for row in team.examples()
    )
    assert (joined - expected, expected - joined) == ({}, {})

    # A snapshot brings all shards to the same offsets.
    succeed(observer.shell(f"ps-admin snapshot create friday -t {JOB} --cluster auto", DEADLINE_S))
    status = team.status(observer)
    assert status["examples"] == total
    assert [sum(shard["positions"].values()) for shard in status["shards"]] == [total, total]
    assert not status["quarantined"]


@pytest.mark.more
@pytest.mark.slow
@pytest.mark.timeout(2_400)
def test_no_request_fails_and_each_record_counts_once(
    machines: Cluster, hosts: list[containers.Machine]
) -> None:
    cluster = machines
    head = cluster.boot(hosts[0].address, hosts[0].network)
    workers = [boot_worker(cluster, host) for host in hosts[1:3]]
    succeed(cluster.ray("up", "--yes", deadline_s=DEADLINE_S))
    for machine in workers:
        wait_until_joined(machine)

    # Monday: submit the ranker from a folder that only the head has.
    team = Team(cluster)
    print(team.deploy(has_country=False))
    for machine in workers:
        assert machine.run("test", "-e", team.project, deadline_s=DEADLINE_S).code == 1
    check_job_port(team, workers)
    first_code = team.status(workers[0])["code_hash"]

    # Like a load balancer, the application knows only the machines and the job's port.
    controls = Controls(cluster.folder)
    servers = [f"{host.address}:{PORT}" for host in hosts[1:]]
    application = team.start_application(
        "run", cluster.folder, f"{head.address}:{EVENTS_PORT}", *servers
    )
    first_model = wait_for_training(controls)

    # Tuesday: deploy a new feature, and start to send it.
    states = team.deploy_and_watch(workers[0], has_country=True)
    controls.sends_country.touch()
    assert wait_for_training(controls) != first_model
    assert team.status(workers[1])["code_hash"] != first_code
    check_job_port(team, workers)

    # Wednesday: a machine with a replica and a leader gets a notice, and a spare takes its place.
    spare = boot_worker(cluster, hosts[3])
    wait_until_joined(spare)
    doomed = next(machine for machine in workers if has_process(machine, "shard"))
    team.drain(doomed)
    wait_until(
        lambda: not job_processes(doomed), lambda: (job_processes(doomed), team.status(spare))
    )
    doomed.close()
    workers = [machine for machine in [*workers, spare] if machine is not doomed]
    wait_for_training(controls)
    check_job_port(team, workers)

    # Thursday: go back to the first version, while the application still sends the new feature.
    states += team.deploy_and_watch(spare, has_country=False)
    wait_for_training(controls)
    assert team.status(spare)["code_hash"] == first_code
    check_job_port(team, workers)

    # Friday: audit the week.
    controls.stop.touch()
    succeed(application.end(DEADLINE_S))
    check_each_record_counts_once(team, spare, controls)
    assert {state.partition(":")[0] for state in states} <= {"training", "deploying"}, states
    logs = "/tmp/ray/session_latest/logs"  # noqa: S108  # Ray's default
    succeed(head.shell(f"grep -r '{JOB}: the new replicas have taken over' {logs}", DEADLINE_S))

    succeed(cluster.ray("exec", f"trilith stop {JOB}", deadline_s=DEADLINE_S))
    wait_until(
        lambda: not any(map(job_processes, [head, *workers])),
        lambda: [job_processes(machine) for machine in [head, *workers]],
    )
