"""Errors about job files, runs and clusters."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.errors import OperationalError, TemporaryError
from trilith.base.formatting import limit_reasons
from trilith.job.errors import ClusterError

if TYPE_CHECKING:
    from collections.abc import Sequence


class RunError(ClusterError, OperationalError):
    """A run failed before it finished."""


class EventsDownError(RunError):
    """A job's events service did not return before its deadline."""


class UnsavedError(RunError):
    """A run could not save its last updates. The next run trains again on the unsaved records."""


class ClusterUnreachableError(ClusterError, TemporaryError):
    """No Ray cluster responded at the address before the timeout."""

    def __init__(self, address: str, why: str) -> None:
        self.address = address
        self.why = why
        super().__init__(f"cannot reach a Ray cluster at {address}: {why}")


@dataclass(frozen=True, slots=True)
class NodeFault:
    """The reason why a cluster node cannot run the job. `node` is its name and address."""

    node: str
    message: str

    def __str__(self) -> str:
        return f"{self.node}: {self.message}"


class UnfitNodesError(ClusterError, OperationalError):
    """Some cluster nodes cannot run the job, so nothing was started."""

    def __init__(self, faults: Sequence[NodeFault]) -> None:
        self.faults = tuple(faults)
        listed = "\n".join(f"  - {fault}" for fault in limit_reasons(map(str, self.faults)))
        super().__init__(f"the cluster cannot run this job; nothing was started:\n{listed}")


class ClusterTooSmallError(ClusterError, OperationalError):
    """The cluster lacks free resources for the job's processes. None of them is left running.

    wanted: One line per process that could not be placed.
    free: One line per node, with its free resources.
    num_cpus: The CPUs that the whole job needs, if it was starting.
    """

    def __init__(
        self,
        waited_s: float,
        wanted: Sequence[str],
        free: Sequence[str],
        num_cpus: float | None = None,
    ) -> None:
        self.num_cpus = num_cpus
        self.wanted = tuple(wanted)
        self.free = tuple(free)
        lines = [f"  needed: {line}" for line in self.wanted]
        lines += [f"  free:   {line}" for line in self.free]
        listed = "\n".join(lines)
        advice = ""
        if num_cpus is not None:
            advice = (
                f". The job needs {num_cpus:g} CPU in total; to try it on one smaller machine, "
                f"overcommit with: ray start --head --num-cpus={math.ceil(num_cpus)}"
            )
        super().__init__(
            f"the cluster still lacks free resources for the job after {waited_s:g} s:\n{listed}\nadd "
            "machines, lower cluster.resources or the numbers of shards, standbys, workers and "
            "replicas, set cluster.standby_apart and cluster.replicas_apart to preferred, or allow an "
            f"autoscaler more time (cluster.start_timeout){advice}"
        )


class ProcessStartError(RunError):
    """A process of a job did not start; no process of the job is left running."""

    def __init__(self, process: str, why: str) -> None:
        self.process = process
        self.why = why
        super().__init__(f"{process} did not start: {why}")


class JobRunningError(ClusterError, OperationalError):
    """A job with the same name is already running on the cluster."""

    def __init__(self, job: str, difference: str) -> None:
        self.job = job
        self.difference = difference
        super().__init__(
            f"job {job} is already running on this cluster, and {difference}; stop it (trilith stop "
            "JOB.yaml --cluster ADDRESS), rename the new job, or replace it with zero downtime "
            "(trilith serve --replace)"
        )


class NotReplacedError(ClusterError, OperationalError):
    """A new run cannot replace the running job, which continues unchanged."""

    def __init__(self, job: str, why: str) -> None:
        self.job = job
        self.why = why
        super().__init__(f"{job} cannot be replaced: {why}")


class ReplacedError(RunError):
    """Another command replaced the run that this command was monitoring. The new run must be left running."""

    def __init__(self, job: str) -> None:
        self.job = job
        super().__init__(f"this run of job {job} has ended because another command replaced it")


class JobNotRunningError(ClusterError, OperationalError):
    """No job with the given name is running on the cluster."""

    def __init__(self, job: str) -> None:
        self.job = job
        super().__init__(
            f"job {job} is not running on this cluster; check the job name and the cluster address"
        )
