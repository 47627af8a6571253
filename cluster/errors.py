"""Errors of the cluster layer: job files, runs, clusters. Each message says what to do."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith._moved import forward
from trilith.job.errors import ClusterError

if TYPE_CHECKING:
    from collections.abc import Sequence


class RunError(ClusterError):
    """A run that did not reach its end."""


class UnsavedError(RunError):
    """A run whose store lacks the last that was learned; the next run reads the stream again."""


class ClusterUnreachableError(ClusterError):
    """No Ray cluster answers at an address in time."""

    def __init__(self, address: str, why: str) -> None:
        self.address = address
        self.why = why
        super().__init__(f"no Ray cluster answers at {address}: {why}")


@dataclass(frozen=True, slots=True)
class NodeFault:
    """Why one machine of a cluster cannot run the job. node: its name and address."""

    node: str
    message: str

    def __str__(self) -> str:
        """NODE: MESSAGE."""
        return f"{self.node}: {self.message}"


class UnfitNodesError(ClusterError):
    """Machines that cannot run the job, each with its reason; nothing was started."""

    def __init__(self, faults: Sequence[NodeFault]) -> None:
        self.faults = tuple(faults)
        listed = "\n".join(f"  - {fault}" for fault in self.faults)
        super().__init__(f"the cluster cannot run this job; nothing was started:\n{listed}")


class ClusterTooSmallError(ClusterError):
    """No free resources for the processes of a job; none of them is left running.

    wanted: the processes without room; free: what each machine has; one line each. num_cpus: what the
    whole job needs, where it is to start.
    """

    def __init__(
        self,
        waited_s: float,
        wanted: Sequence[str],
        free: Sequence[str],
        num_cpus: float | None = None,
    ) -> None:
        self.waited_s = waited_s
        self.num_cpus = num_cpus
        self.wanted = tuple(wanted)
        self.free = tuple(free)
        lines = [f"  wanted: {line}" for line in self.wanted]
        lines += [f"  free:   {line}" for line in self.free]
        listed = "\n".join(lines)
        advice = ""
        if num_cpus is not None:
            advice = (
                f". The job needs {num_cpus:g} CPU in all: to try it on one machine with fewer, have Ray give "
                f"out more than there are (ray start --head --num-cpus={math.ceil(num_cpus)})"
            )
        super().__init__(
            f"the cluster has no room for the job, after {waited_s:g} s:\n{listed}\n"
            "add machines, lower cluster.resources or the numbers of shards, standbys, workers and "
            "replicas, set cluster.standby_apart and cluster.replicas_apart to preferred, or allow an "
            f"autoscaler more time (cluster.start_timeout){advice}"
        )


class ProcessStartError(RunError):
    """A process of a job did not start; no process of the job is left running."""

    def __init__(self, process: str, why: str) -> None:
        self.process = process
        self.why = why
        super().__init__(f"{process} did not start: {why}")


class JobRunningError(ClusterError):
    """Another job of that name runs on the cluster already."""

    def __init__(self, job: str, difference: str) -> None:
        self.job = job
        self.difference = difference
        super().__init__(
            f"a job {job} runs on this cluster already, and {difference}; stop it first (trilith stop "
            "JOB.yaml --cluster ADDRESS), or give this one another name; trilith serve --replace takes its place "
            "while its replicas go on answering"
        )


class NotReplacedError(ClusterError):
    """A new run cannot take over from the job on the cluster, which goes on as it was."""

    def __init__(self, job: str, why: str) -> None:
        self.job = job
        self.why = why
        super().__init__(f"{job} cannot be replaced: {why}")


class ReplacedError(RunError):
    """The run that a command followed has made way for another one, which is not that command's to end."""

    def __init__(self, job: str) -> None:
        self.job = job
        super().__init__(f"this run of {job} has ended, and another command has taken the job over")


class JobNotRunningError(ClusterError):
    """No job of that name runs on the cluster."""

    def __init__(self, job: str) -> None:
        self.job = job
        super().__init__(f"no job {job} runs on this cluster; check the name and the address")


if not TYPE_CHECKING:
    __getattr__ = forward(__name__, "trilith.job.errors")
