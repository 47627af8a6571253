"""One run after another takes a job over on a cluster while it is asked: no call fails, however the deploy goes.

For `make faults`; `make test-system` has one deploy, in tests/cluster/fleet/ray/test_closed_loop.py.
"""

from __future__ import annotations

import os
import signal
import socket
import threading
import time
from collections import Counter
from contextlib import ExitStack
from functools import partial, partialmethod
from itertools import pairwise

import pytest

from tests.cluster.fleet.counting import ITEM_SLOT, Occurrences, counts, newest, write_job
from tests.conditions import until
from tests.e2e.closed_loop.test_http_loop import records_of
from tests.e2e.processes import start
from tests.faults import test_rolling_deploy
from tests.faults.cluster.machines import kill
from tests.faults.test_rolling_deploy import CONTEXT, SHOWN, Callers
from tests.ports import free_port
from tests.ray_cluster import add_machine
from tests.web import DEADLINE_S, Web
from trilith.cluster.admin.client import AdminClient, replicas_from_admin
from trilith.cluster.fleet.ray.actors import member_actors
from trilith.cluster.fleet.ray.connect import connect_to_cluster
from trilith.cluster.fleet.ray.internals import live_actors
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.serving.client import PredictClient

__all__ = ["start"]

pytestmark = [pytest.mark.more, pytest.mark.timeout(1_800)]

TAKEN_OVER = "the new replicas have taken over"
# No machine has room for two replicas.
NEEDS = {role: {"num_cpus": 0.5} for role in ("shard", "worker", "events")}
NEEDS["replica"] = {"num_cpus": 2.1}
# What runs leaves the processor to what starts.
STORE, SYNC = {"url": "kept", "checkpoint_every": "5s"}, {"sync_interval": "1s"}


class Finders(Callers):
    """As Callers, and our client where the admin service says that replicas are. gives_feedback False: that one, and HTTP."""

    def __init__(self, ports: dict[str, str], *, gives_feedback: bool = True) -> None:
        super().__init__(ports)
        self._gives_feedback = gives_feedback
        if not gives_feedback:
            self._threads = [threading.Thread(target=self._run, args=(self._by_new_connections,))]
        self._threads.append(threading.Thread(target=self._run, args=(self._by_admin,)))

    def wait_for_responses(self) -> None:
        before = len(self.responded)
        until(lambda: len(self.responded) > before + 50 or self.failures, "calls are answered")
        assert self.failures == []

    def wait_for_training(self) -> None:
        before = len(self.learned_s)
        until(lambda: len(self.learned_s) > before + 2 or self.failures, "it learns")
        assert self.failures == []

    def _by_admin(self, stack: ExitStack):
        replicas = replicas_from_admin(self._ports["admin"])
        client = stack.enter_context(PredictClient(replicas, timeout_s=DEADLINE_S))
        return lambda request_id: (
            client.predict(CONTEXT, SHOWN, request_id=request_id).version.newest_event_ts_us
        )

    def _by_new_connections(self, _: ExitStack):
        """Each may reach any process that listens on the port."""

        def visit(request_id: str) -> int:
            with ExitStack() as stack:
                requested = {"context": CONTEXT, "candidates": SHOWN, "request_id": request_id}
                return self._make_post(stack)("/v1/predict", requested)["newest_event_ts_us"]

        return visit


@pytest.fixture
def ports() -> dict[str, str]:
    found: list[int] = []
    while len(found) < 4:
        port = free_port()
        if all(abs(port - other) > 3 for other in found):  # replicas take those after the first
            found.append(port)
    return {
        name: f"127.0.0.1:{port}"
        for name, port in zip(("grpc", "http", "events", "admin"), found, strict=True)
    }


@pytest.fixture
def serve(cluster, start, tmp_path, monkeypatch):
    """Starts `trilith serve` on the job file as it is now. The test is connected, and nothing is left after it."""
    from trilith.base.clock import SystemClock
    from trilith.cluster.fleet.ray.ending import kill_job_actors

    monkeypatch.setattr(test_rolling_deploy, "REQUESTS_PER_S", 25)  # of each of four callers
    # Feedback is held for as long as a busy machine takes to start the events service.
    monkeypatch.setattr(Web, "send", partialmethod(Web.send, Timeout_Ms=f"{DEADLINE_S * 1e3:.0f}"))
    with connect_to_cluster(cluster.address):
        command = "serve", tmp_path / "job.yaml", "--cluster", cluster.address, "--plain"
        yield partial(start, *command, deadline_s=900.0)
        kill_job_actors("counts", SystemClock())


def replicas() -> dict[str, str]:
    """The machine of each, by the name of its actor."""
    found = live_actors().items()
    return {name: process.node_id for name, process in found if ".replica-" in name}


def runs() -> set[int]:
    return {actor.run for actor in member_actors("counts").values()}


def assert_nothing_is_left() -> None:
    from trilith.cluster.fleet.ray.actors import actor_names
    from trilith.cluster.fleet.ray.placement import job_groups

    assert (actor_names("counts"), job_groups("counts")) == ([], [])


def test_no_call_fails_and_each_event_is_trained_on_once(tmp_path, serve, ports) -> None:
    from trilith.cluster.fleet.ray.placement import replica_groups

    def write(replicas: int, batch_size: int):
        return write_job(
            tmp_path,
            source={"format": "log", "path": "events/examples"},
            events={"path": "events", "listen": ports["events"]},
            join={"labels": {"click": {"window": "200ms"}}, "lateness": "3s"},
            label={"column": "click"},
            train={"batch_size": batch_size},
            serve={
                "listen": ports["grpc"],
                "http": ports["http"],
                "impressions": {"item": "item_id"},
                **SYNC,
            },
            store=STORE,
            admin={"listen": ports["admin"]},
            cluster={"replicas": replicas, "resources": NEEDS},
        )

    job, old = write(2, 64), serve("--replace")
    old.wait_for(f"serving HTTP at http://{ports['http']}, http://")
    until(lambda: Web(f"http://{ports['http']}").status("/readyz") == 200)
    machines = replicas()
    assert sorted(machines) == ["counts.replica-0", "counts.replica-1"]
    with Finders(ports) as callers:
        callers.wait_for_training()
        began_s, before = time.monotonic(), len(callers.responded)
        for run, wanted in enumerate((2, 3, 1), 1):
            os.kill(old.pid, signal.SIGHUP)
            old.wait_for("SIGHUP")
            write(wanted, 64 + run)
            new = serve("--replace")
            new.wait_for("the old run has ended after .* all saved")
            new.wait_for(TAKEN_OVER)
            code, _, stderr = old.end()
            assert (code, "another command" in stderr, "Traceback" in stderr) == (0, True, False), (
                stderr
            )
            callers.wait_for_training()
            until(lambda: len(replicas()) == wanted, "the old replicas are gone")  # noqa: B023
            for number in range(min(wanted, 2)):
                assert (
                    replicas()[f"counts.replica-{number}.{run}"]
                    == machines[f"counts.replica-{number}"]
                )
            old = new
        per_s = (len(callers.responded) - before) / (time.monotonic() - began_s)
    assert callers.failures == []
    assert list(replica_groups("counts")) == ["counts.replicas"]
    once, events = Counter(callers.responded), tmp_path / "events"
    until(lambda: sum(newest(tmp_path).positions.values()) >= len(once), "all is learned")
    assert old.end(signal.SIGTERM)[0] == 0
    assert_nothing_is_left()
    clicked = Counter({key: 1 for key in once if not key.startswith("_by_admin")})
    for stream, expected in (("impressions", once), ("actions", clicked), ("examples", once)):
        assert (
            Counter(record["request_id"] for record in records_of(events / stream)) == expected
        ), stream
    weights = counts(tmp_path, resolve_plan(load_job(job)), newest(tmp_path))
    assert [times for fid, times in weights.items() if fid >> 48 == ITEM_SLOT] == [len(once)]
    still_s = sorted(b - a for a, b in pairwise(callers.learned_s) if a >= began_s)[-3:]
    labelled = sum(record["click"] for record in records_of(events / "examples"))
    print(f"{len(once):,} requests, {per_s:.0f}/s, retries {dict(callers.retries)}")
    print(f"{labelled:,.0f} of {len(clicked):,} clicks came within their window of 200 ms")
    print(
        f"responses reported no newer event for {', '.join(f'{seconds:.1f}' for seconds in still_s)} s"
    )


def test_closed_loop_with_sharded_serving_scales_and_reshards(tmp_path, serve, ports) -> None:
    job = write_job(
        tmp_path,
        source={"format": "log", "path": "events/examples"},
        events={"path": "events", "listen": ports["events"]},
        join={"labels": {"click": {"window": "200ms"}}, "lateness": "3s"},
        label={"column": "click"},
        train={"batch_size": 64, "memory": 32, "on_full": "refuse"},
        serve={
            "listen": ports["grpc"],
            "http": ports["http"],
            "impressions": {"item": "item_id"},
            "parts": 2,
            **SYNC,
        },
        store=STORE,
        admin={"listen": ports["admin"]},
        cluster={"replicas": 1, "resources": NEEDS | {"replica": {"num_cpus": 0.5}}},
    )
    driver = serve()
    driver.wait_for(f"serving HTTP at http://{ports['http']}")
    until(lambda: Web(f"http://{ports['http']}").status("/readyz") == 200)
    with Finders(ports) as callers, AdminClient(ports["admin"]) as admin:
        callers.wait_for_training()
        driver.wait_for("no longer grow")
        for count in (2, 1):
            admin.scale(workers=count, replicas=count)
            callers.wait_for_training()
            until(lambda: len(replicas()) == 2 * count, "each part has its replicas")  # noqa: B023
        admin.reshard(3, dry_run=False)
        callers.wait_for_training()
    assert callers.failures == []
    served = len(callers.responded)
    until(lambda: sum(newest(tmp_path).positions.values()) >= served, "all is learned")
    assert driver.end(signal.SIGTERM)[0] == 0
    weights = counts(tmp_path, resolve_plan(load_job(job)), newest(tmp_path))
    assert [times for fid, times in weights.items() if fid >> 48 == ITEM_SLOT] == [served]


@pytest.fixture
def typed_machines(cluster):
    """Add machines like the node types of cluster/config.yaml: two for shards, and four for workers and replicas."""
    types = [{"shard": 1}] * 2 + [{"compute": 2}] * 4
    nodes = [
        add_machine(cluster, 1, node_name=f"typed-{number}", resources=resources)
        for number, resources in enumerate(types)
    ]
    yield
    for node in nodes:
        cluster.remove_node(node, allow_graceful=False)


@pytest.mark.parametrize("sharing", [{"parts": 2}, {"processes": 2}], ids=str)
def test_a_job_like_the_example_of_the_cluster_config_is_replaced_and_gains_a_replica(
    typed_machines, tmp_path, serve, ports, sharing
) -> None:
    def write(replicas: int):
        on_compute = {"num_cpus": 0.5, "memory": "64MiB", "custom": {"compute": 1}}
        return write_job(
            tmp_path,
            rest_s=0.05,
            train={"batch_size": 64},
            serve={"listen": ports["grpc"], "http": ports["http"], **sharing, **SYNC},
            store=STORE,
            admin={"listen": ports["admin"]},
            cluster={
                "shards": 1,
                "standbys": 1,
                "workers": 1,
                "replicas": replicas,
                "standby_apart": "required",
                "replicas_apart": "required",
                "start_timeout": "10m",
                "hang_timeout": "2m",
                "resources": {
                    "shard": {"num_cpus": 1, "memory": "2GiB", "custom": {"shard": 1}},
                    "worker": on_compute,
                    "replica": on_compute,
                },
            },
        )

    parts = sharing.get("parts", 1)
    write(replicas=1)
    assert serve("--detach").end()[0] == 0
    with Finders(ports, gives_feedback=False) as callers:
        callers.wait_for_training()
        job = write(replicas=2)
        code, _, stderr = serve("--replace", "--detach").end()
        assert (code, TAKEN_OVER in stderr, "cannot load" in stderr) == (0, True, False), stderr
        callers.wait_for_training()
    assert callers.failures == []

    assert runs() == {1}
    machines = list(replicas().values())
    assert len(set(machines)) == len(machines) == 2 * parts
    shard_machines = [actor.node_id for name, actor in live_actors().items() if ".shard-" in name]
    assert len(set(shard_machines)) == len(shard_machines) == 2

    attached = serve()
    attached.wait_for("serving counts on")
    assert attached.end(signal.SIGTERM)[0] == 0
    assert_nothing_is_left()
    plan, manifest = resolve_plan(load_job(job)), newest(tmp_path)
    assert counts(tmp_path, plan, manifest) == Occurrences(plan).up_to(manifest.positions)


@pytest.fixture
def write(tmp_path, ports):
    """Writes the file of a job that takes no events. sections: in place of its own."""
    own = {
        "train": {"batch_size": 64},
        "serve": {"listen": ports["grpc"], "http": ports["http"], **SYNC},
        "store": STORE,
        "admin": {"listen": ports["admin"]},
        "cluster": {"replicas": 2, "resources": NEEDS},
    }
    return lambda **sections: write_job(tmp_path, rest_s=0.05, **own | sections)


def wait_until_started(driver, ports):
    driver.wait_for(r"serving counts on \S+, ")
    until(lambda: len(replicas_from_admin(ports["admin"])()) == 2, "both replicas are ready")
    return driver


def fail_to_replace(serve, write) -> None:
    """With a run whose coordinator cannot have its port."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        write(admin={"listen": f"127.0.0.1:{taken.getsockname()[1]}"})
        code, _, stderr = serve("--replace").end()
    assert (code, "change admin.listen" in stderr) == (1, True), stderr
    assert "2 old replica(s) of counts keep serving" in stderr
    write()


def test_invalid_replacement_is_rejected_before_anything_is_stopped(serve, write, ports) -> None:
    from trilith.cluster.fleet.ray.replacing import replacement_lock

    def rejected(code: int, why: str, *options: str) -> None:
        found, _, stderr = serve(*options).end()
        assert (found, why in stderr) == (code, True), stderr
        assert "--replace" not in options or "no process of counts was stopped" in stderr
        assert {name: live_actors().get(name) for name in actors} == actors

    write()
    old = wait_until_started(serve(), ports)
    actors = dict(live_actors())
    write(train={"batch_size": 32})
    rejected(1, "replace it with zero downtime (trilith serve --replace)")
    write(source={"format": "csv", "path": "nowhere.csv"}, label={"column": "click"})
    rejected(3, "nowhere.csv", "--replace")
    write(model={"kind": "fm", "dim": 4})
    rejected(2, "--reset", "--replace")
    write(cluster={"replicas": 4, "resources": NEEDS})
    rejected(1, "there are no resources for more replicas: 1 × 2.1 CPU", "--replace")
    write()
    rejected(1, "the new run has none", "--replace", "--replicas", "0")
    with replacement_lock("counts"):
        rejected(1, "another command is replacing the job", "--replace")
        rejected(1, "another command is replacing it")
    assert old.end(signal.SIGTERM)[0] == 0
    assert_nothing_is_left()


def test_old_replicas_keep_serving_through_failed_runs_and_killed_drivers(
    serve, write, ports
) -> None:
    from trilith.cluster.fleet.ray.replacing import is_being_replaced

    write()
    first = wait_until_started(serve(), ports)
    with Finders(ports, gives_feedback=False) as callers:
        callers.wait_for_training()
        # It wakes up to a job that is not its own any more.
        os.kill(first.pid, signal.SIGSTOP)
        fail_to_replace(serve, write)
        os.kill(first.pid, signal.SIGCONT)
        code, _, stderr = first.end()
        assert (code, "another command replaced it" in stderr) == (0, True), stderr
        callers.wait_for_responses()
        for moment in ("reserving resources", "starting processes"):
            driver = serve("--replace")
            driver.wait_for(moment)
            if moment == "starting processes":
                # Ray starts it again, and it would follow whoever answers it.
                kill(live_actors()["counts.replica-1"].pid)
            driver.end(signal.SIGKILL)
            until(lambda: not is_being_replaced("counts"), "Ray knows that the driver is gone")
            callers.wait_for_responses()
        until(lambda: len(runs()) == 1, "the deploy has completed without its command")
        callers.wait_for_training()
        with AdminClient(ports["admin"]) as admin:
            assert [replica.ready for replica in admin.status().replicas] == [True, True]
    assert callers.failures == []
    attached = serve()
    attached.wait_for("serving counts on")
    assert attached.end(signal.SIGTERM)[0] == 0
    assert_nothing_is_left()


def test_a_command_that_is_killed_at_any_step_can_be_repeated_at_once(serve, write, ports) -> None:
    from trilith.cluster.fleet.ray.replacing import is_lock_held

    write()
    wait_until_started(serve(), ports)
    with Finders(ports, gives_feedback=False) as callers:
        for moment in ("starting the coordinator", "starting processes beside", "stopping the old"):
            driver = serve("--replace")
            driver.wait_for(f"{moment}|the old run has ended")
            driver.end(signal.SIGKILL)
            until(lambda: not is_lock_held("counts"), "Ray knows that the driver is gone")
            callers.wait_for_responses()

        last = serve("--replace")
        last.wait_for(TAKEN_OVER)
        callers.wait_for_training()
        assert len(runs()) == 1
    assert callers.failures == []
    assert last.end(signal.SIGTERM)[0] == 0
    assert_nothing_is_left()


def test_start_and_stop_clean_up_after_a_failed_run(cluster, start, serve, write, ports) -> None:
    write()
    wait_until_started(serve(), ports)
    fail_to_replace(serve, write)
    again = serve()
    again.wait_for("stopping 2 old replica")
    wait_until_started(again, ports)
    assert sorted(replicas()) == ["counts.replica-0", "counts.replica-1"]
    fail_to_replace(serve, write)
    code, _, stderr = start("stop", "counts", "--cluster", cluster.address).end()
    assert (code, "stopped its remaining processes" in stderr) == (0, True), stderr
    assert_nothing_is_left()
