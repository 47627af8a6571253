"""Find a job's admin service through Ray, or the reason why it has none now."""

from __future__ import annotations

from typing import TYPE_CHECKING

import ray
from ray.util.client import ray as ray_client

from trilith.base.errors import ShardUnavailableError
from trilith.cluster.admin.presence import Presence
from trilith.cluster.admin.start_notice import JobStart
from trilith.cluster.fleet.ray.actors import actor_names, find_coordinator
from trilith.cluster.fleet.ray.calls import call_actor, wait_for_result
from trilith.cluster.fleet.ray.followers import ANONYMOUS
from trilith.cluster.fleet.ray.internals import actor_process
from trilith.cluster.fleet.ray.names import parse_replica_name
from trilith.cluster.fleet.ray.placement import job_groups
from trilith.cluster.fleet.ray.replacing import is_being_replaced
from trilith.cluster.fleet.ray.tunnel import Destination, Tunnel

if TYPE_CHECKING:
    from ray.actor import ActorHandle

    from trilith.cluster.fleet.ray.internals import ActorProcess
    from trilith.cluster.fleet.ray.report import JobPoll

_CALL_TIMEOUT_S = 10.0


class RayJobFinder:
    """Looks for a job on the connected Ray cluster."""

    def __init__(self, job: str) -> None:
        self._job = job
        # Where the last call of find() saw the admin service, if it did.
        self._destination: Destination | None = None
        self._secret: str | None = None

    def find(self) -> Presence:
        self._destination = None
        # A deploy is checked for both before and after, because it may begin or end during the search.
        was_being_replaced = is_being_replaced(self._job)
        presence = self._find_run_in_charge()
        if presence.start is not None or not (was_being_replaced or is_being_replaced(self._job)):
            return presence

        deploy = JobStart(self._job, "switching to the new run", is_deploy=True)
        if presence.admin is None:
            return Presence.starting(deploy)
        return Presence(admin=presence.admin, start=deploy)

    def open_tunnel(self) -> Tunnel:
        """Return a tunnel to the admin service that find() has just found. Raises AdminUnreachableError."""
        assert self._destination is not None  # noqa: S101  # the caller's precondition
        return Tunnel(self._destination, self._locate)

    def find_secret(self) -> str | None:
        """Return the secret of the job's current admin service, if it has one. Thread-safe."""
        finder = RayJobFinder(self._job)
        finder.find()
        return finder._secret

    def _find_run_in_charge(self) -> Presence:
        coordinator = find_coordinator(self._job)
        if coordinator is None:
            return self._without_coordinator()

        try:
            process = self._process_of(coordinator)
            if process is None:
                return self._starting("starting the coordinator")
            poll: JobPoll = call_actor(
                "the coordinator",
                coordinator,
                "look",
                _CALL_TIMEOUT_S,
                # Pass keywords, because the handle of an actor from another release rejects positional arguments.
                process=None,
                seen=0,
                follower=ANONYMOUS,
            )
        except ShardUnavailableError as error:
            why = f"the coordinator of {self._job} does not respond ({error.why}); it may be restarting"
            return Presence(reason=f"{why}, so try again", is_temporary=True)
        return self._from_poll(poll, process)

    def _locate(self) -> Destination | None:
        # The tunnel calls this from its own thread, so it gets its own finder.
        finder = RayJobFinder(self._job)
        finder.find()
        return finder._destination

    def _from_poll(self, poll: JobPoll, process: ActorProcess) -> Presence:
        job = self._job
        if poll.result is not None:
            return self._not_training(f"{job} has stopped training")
        if poll.step is not None and poll.failure is not None:
            return self._not_training(f"{job} could not start ({poll.failure})")
        if poll.step is not None:
            return self._starting(poll.step)

        if poll.admin is None:
            return Presence(
                reason=f"{job} has no admin service; remove admin: off from its job file"
            )
        self._destination = Destination(poll.admin, process.node_id)
        self._secret = getattr(poll, "admin_secret", None)  # a job of commit 4819f32 sends none
        return Presence(admin=poll.admin)

    def _without_coordinator(self) -> Presence:
        job = self._job
        if self._replica_runs():
            return self._not_training(f"{job} has no coordinator, so it does not train")
        if job_groups(job):
            return self._starting("reserving resources")
        return Presence(
            reason=f"job {job} is not running on this cluster; check its name and the cluster's address. "
            "To work on the store of a stopped job, leave out --cluster, and give --target the store"
        )

    def _starting(self, step: str) -> Presence:
        has_old_replicas = len(set(self._replica_runs())) > 1
        is_deploy = has_old_replicas or is_being_replaced(self._job)
        return Presence.starting(JobStart(self._job, step, is_deploy))

    def _not_training(self, cause: str) -> Presence:
        replicas = len(self._replica_runs())
        left = f"; {replicas} replica(s) are left, and may still serve" if replicas else ""
        return Presence(
            reason=f"{cause}{left}. Start it again with trilith serve --replace, or end it with trilith stop"
        )

    def _replica_runs(self) -> list[int]:
        """Return the run of each of the job's replicas."""
        parsed = (parse_replica_name(self._job, name) for name in actor_names(self._job))
        return [run for _, run in filter(None, parsed)]

    def _process_of(self, coordinator: ActorHandle) -> ActorProcess | None:
        """Return the coordinator's process, or None while Ray starts it. Raises ShardUnavailableError."""
        if not ray_client.is_connected():
            return actor_process(coordinator)
        # From outside the cluster (ray://), this process cannot read the table of actors, so a task in the cluster does.
        task = ray.remote(num_cpus=0, max_retries=0)(actor_process)
        process: ActorProcess | None = wait_for_result(
            "the cluster",
            "the search for the coordinator",
            task.remote(coordinator),
            _CALL_TIMEOUT_S,
        )
        return process
