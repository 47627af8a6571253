"""A job on Ray leaves a draining machine, and keeps its copies apart. No request fails, and every record counts once."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

import pytest

from tests.cluster.fleet.counting import write_job
from tests.cluster.fleet.running import RunningCounts
from tests.conditions import until
from tests.ports import free_port
from tests.ray_cluster import NUM_CPUS, add_machine, end_jobs
from trilith.base.clock import SystemClock
from trilith.base.errors import JobBusyError, SpecError
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.admin.errors import AdminError
from trilith.cluster.admin.replica_addresses import replicas_from_store
from trilith.cluster.fleet.ray.probe import check_nodes
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.store.resume import ResumeSpec
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from ray.cluster_utils import Cluster

pytestmark = [pytest.mark.system, pytest.mark.ray, pytest.mark.timeout(900)]

JOB = "counts"
APART = {"standby_apart": "required", "replicas_apart": "required"}
# Only the machines that these tests add have the resource `spot`, or enough CPUs for the coordinator.
RESOURCES = {
    "coordinator": {"num_cpus": NUM_CPUS + 1},
    **{role: {"num_cpus": 0.5, "custom": {"spot": 1}} for role in ("shard", "worker", "replica")},
}


class SpotMachines:
    """The machines that one test adds to the shared cluster, by node ID."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.nodes: dict[str, Any] = {}

    def add(self) -> str:
        node = add_machine(self.cluster, 16, resources={"spot": 16})
        self.nodes[node.node_id] = node
        return node.node_id

    def drain(self, node_id: str) -> None:
        """Give a machine the notice of `ray drain-node`, without a deadline."""
        from ray._raylet import GcsClient
        from ray.core.generated.autoscaler_pb2 import DRAIN_NODE_REASON_PREEMPTION

        client = GcsClient(address=self.cluster.gcs_address)
        is_accepted, why = client.drain_node(node_id, DRAIN_NODE_REASON_PREEMPTION, "spot", 0)
        assert is_accepted, why

    def end(self, node_id: str) -> None:
        self.cluster.remove_node(self.nodes.pop(node_id), allow_graceful=False)


@pytest.fixture
def machines(cluster: Cluster) -> Iterator[SpotMachines]:
    spot = SpotMachines(cluster)
    try:
        yield spot
    finally:
        import ray

        ray.shutdown()
        for node_id in list(spot.nodes):
            spot.end(node_id)
        end_jobs(cluster)


@contextmanager
def running(
    folder: Path,
    cluster: Cluster,
    *,
    parts: int = 1,
    replace: bool = False,
    keeps_running: bool = False,
    **counts: Any,
) -> Iterator[RunningCounts]:
    """Run a counting job with one shard and one worker on the spot machines."""
    from trilith.cluster.fleet.ray.launch import launch_job
    from trilith.cluster.fleet.ray.shipping import JobText

    admin = f"127.0.0.1:{free_port()}"
    file = write_job(
        folder,
        rest_s=0.1,
        train={"batch_size": 64},
        serve={"listen": "127.0.0.1:0", "sync_interval": "200ms", "parts": parts},
        admin={"listen": admin},
        cluster={"shards": 1, "workers": 1, "resources": RESOURCES, **counts},
    )
    job = JobText.read(file, spread=ProcessCounts())
    messages: list[str] = []
    started = threading.Event()
    report = {"notify": messages.append, "step": messages.append}
    with (
        launch_job(job, cluster.address, wanted=ResumeSpec(), replace=replace, **report) as run,
        AdminClient(admin) as target,
    ):
        run.monitor(started, lambda _: started.set())
        yield RunningCounts(target, job.plan(), folder, messages, run.finish, "")
        if keeps_running:
            run.detach()
        else:
            run.finish()


@contextmanager
def requests_in_flight(job: RunningCounts) -> Iterator[None]:
    """Send requests to the replicas that the store lists, and raise the first failure."""
    addresses = replicas_from_store(job.folder / "kept")
    has_ended = threading.Event()

    def send() -> None:
        with PredictClient(addresses, timeout_s=30.0) as client:
            while not has_ended.wait(0.1):
                client.predict({"user_id": 1}, [{"item_id": item} for item in range(8)])

    def do_all_serve() -> bool:
        replicas = job.target.status().replicas
        wanted = job.plan.cluster.replicas
        return sum(replica.ready for replica in replicas) == wanted and _lists(addresses, wanted)

    job.until("all replicas serve", do_all_serve)
    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(send)
        try:
            yield
        finally:
            has_ended.set()
        sending.result()


def _lists(addresses: Any, count: int) -> bool:
    with suppress(SpecError):
        return len(addresses()) == count
    return False


def nodes_of(prefix: str) -> list[str]:
    """Return the machine of each reservation of the members whose names start like this."""
    from trilith.cluster.fleet.ray.reservations import all_reservations

    held = sorted(all_reservations(JOB).items())
    return [one.node for member, many in held for one in many if member.startswith(prefix)]


def coordinator_node() -> str:
    from trilith.cluster.fleet.ray.internals import live_actors

    return live_actors()[f"{JOB}.coordinator"].node_id


def blocked_processes(job: RunningCounts) -> list[str]:
    """Return the roles of the processes that the status reports as unable to move for lack of capacity."""
    with suppress(AdminError):  # the coordinator is moving
        problems = [one for one in job.target.status().problems if one.kind == "drain"]
        blocked = [one.text.split(", but ")[1] for one in problems if "capacity" in one.advice]
        return sorted(text.partition("-")[0] for text in blocked)
    return []


def wait_until_empty(job: RunningCounts, node_id: str) -> None:
    """Wait until a machine has no actor and no reservation of the job, and the job has settled elsewhere."""
    from trilith.cluster.fleet.ray.internals import live_actors
    from trilith.cluster.fleet.ray.placement import bundle_nodes

    def remaining() -> list[str]:
        actors = [name for name, process in live_actors().items() if process.node_id == node_id]
        return actors + [group for group, _, node in bundle_nodes(JOB) if node == node_id]

    def has_settled() -> bool:
        with suppress(AdminError):
            status = job.target.status()
            return not status.operations and bool(status.shards)
        return False

    until(lambda: not remaining(), lambda: f"{remaining()} have left", 0.5)
    job.until("the coordinator responds", has_settled)


def machines_wanted_by_autoscaler(cluster: Cluster) -> int:
    """Return how many spot machines the scheduler of Ray's autoscaler would start for the pending groups."""
    from ray._raylet import GcsClient
    from ray.autoscaler.v2.instance_manager.config import NodeTypeConfig
    from ray.autoscaler.v2.scheduler import ResourceDemandScheduler, SchedulingRequest
    from ray.autoscaler.v2.schema import AutoscalerInstance
    from ray.autoscaler.v2.sdk import get_cluster_resource_state
    from ray.core.generated.instance_manager_pb2 import Instance

    state = get_cluster_resource_state(GcsClient(address=cluster.gcs_address))
    instances = [
        AutoscalerInstance(
            cloud_instance_id=name,
            ray_node=node,
            im_instance=Instance(
                instance_id=name, instance_type="spot", status=Instance.RAY_RUNNING
            ),
        )
        for node in state.node_states
        if (name := node.node_id.hex())
        and "spot" in node.total_resources
        and node.available_resources
    ]
    spot = NodeTypeConfig("spot", 0, 10, resources={"CPU": 16, "spot": 16})
    request = SchedulingRequest(
        disable_launch_config_check=True,
        node_type_configs={"spot": spot},
        gang_resource_requests=list(state.pending_gang_resource_requests),
        current_instances=instances,
    )
    return sum(launch.count for launch in ResourceDemandScheduler().schedule(request).to_launch)


def test_job_leaves_a_draining_machine_once_another_has_room(machines, tmp_path) -> None:
    first_nodes = {machines.add(), machines.add()}
    with running(tmp_path, machines.cluster, standbys=1, replicas=2, **APART) as job:
        draining = coordinator_node()
        with requests_in_flight(job):
            machines.drain(draining)
            # The other machine already has a copy of the shard and a replica.
            job.until("both are reported", lambda: blocked_processes(job) == ["replica", "shard"])
            checked = check_nodes(str(tmp_path / "another-store"), SystemClock(), timeout_s=120)
            assert first_nodes.intersection(checked) == first_nodes - {draining}
            added = machines.add()
            wait_until_empty(job, draining)
            machines.end(draining)
            job.learn(100)

        remaining_nodes = sorted(first_nodes - {draining} | {added})
        assert sorted(nodes_of("shard")) == sorted(nodes_of("replica")) == remaining_nodes
        assert blocked_processes(job) == []
        job.check(job.target.create_snapshot("drained"))


@pytest.mark.more
def test_job_without_standbys_moves_its_parts_and_can_then_scale_and_reshard(
    machines, tmp_path
) -> None:
    from trilith.cluster.fleet.ray.actors import find_coordinator
    from trilith.cluster.fleet.ray.placement import job_groups

    draining = machines.add()
    with running(tmp_path, machines.cluster, parts=2, standbys=0, replicas=1) as job:
        import ray

        with requests_in_flight(job):
            added = machines.add()
            machines.drain(draining)
            job.until("the replacements have a machine", lambda: nodes_of("").count(added) == 4)
            ray.kill(find_coordinator(JOB), no_restart=False)
            wait_until_empty(job, draining)
            machines.end(draining)
            job.learn(100)

            job.target.scale(workers=2)
            job.target.scale(workers=1)
            job.target.reshard(2, dry_run=False)
            job.learn(100)
        assert nodes_of("") == [added] * 5
        assert len(job_groups(JOB)) == 6  # with the coordinator's
        job.check(job.target.create_snapshot("drained"))


@pytest.mark.more
def test_replicas_that_must_be_apart_are_added_lost_and_removed(machines, tmp_path) -> None:
    first = machines.add()
    with running(tmp_path, machines.cluster, standbys=0, replicas=1, **APART) as job:

        def ready_replicas() -> int:
            return sum(replica.ready for replica in job.target.status().replicas)

        with requests_in_flight(job):
            with pytest.raises(JobBusyError, match=r"no capacity.*on separate machines"):
                job.target.scale(replicas=2)
            second = machines.add()
            job.target.scale(replicas=2)
            assert nodes_of("replica") == [first, second]

            machines.end(second)
            job.until("the replica is down", lambda: ready_replicas() == 1)
            job.until("it has no machine", lambda: nodes_of("replica") == [first, ""])
            job.until(
                "it needs a machine", lambda: machines_wanted_by_autoscaler(machines.cluster) == 1
            )
            third = machines.add()
            job.until("it is back", lambda: ready_replicas() == 2)
            assert nodes_of("replica") == [first, third]

            job.target.scale(replicas=1)
            assert nodes_of("replica") == [first]


@pytest.mark.more
def test_job_recovers_if_the_machine_ends_during_the_move(machines, tmp_path) -> None:
    draining = machines.add()
    with running(tmp_path, machines.cluster, standbys=0, replicas=1) as job:
        added = machines.add()
        machines.drain(draining)
        job.until("a replacement has a machine", lambda: added in nodes_of(""))
        machines.end(draining)
        job.until("each process has one reservation", lambda: nodes_of("") == [added] * 3)
        wait_until_empty(job, draining)
        with requests_in_flight(job):
            job.learn(100)
        job.check(job.target.create_snapshot("recovered"))
