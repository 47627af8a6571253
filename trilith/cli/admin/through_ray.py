"""The --cluster option of ps-admin, with which a command finds its job through Ray."""

from __future__ import annotations

import os
from contextlib import contextmanager
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError, TrilithError
from trilith.base.redaction import redact_url
from trilith.base.rpc.addresses import is_host_port
from trilith.cli.admin.exit_codes import NoRunningJobError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.cluster.fleet.ray.job_finder import RayJobFinder


@contextmanager
def open_ray_finder(target: str, cluster: str) -> Iterator[RayJobFinder]:
    """Connect to a cluster, and yield a finder of the job that `target` names. Raises NoRunningJobError, SpecError."""
    from trilith.cluster.errors import ClusterUnreachableError, RunError
    from trilith.cluster.fleet.ray.connect import connect_to_cluster

    job = _job_name(target)
    try:
        with connect_to_cluster(cluster):
            # This import needs Ray, which connect_to_cluster() has checked.
            from trilith.cluster.fleet.ray.job_finder import RayJobFinder

            yield RayJobFinder(job)
    except (ClusterUnreachableError, RunError) as error:
        raise NoRunningJobError(str(error)) from error


def names_store(target: str) -> bool:
    """Return whether the target of a command with --cluster is a store, rather than a job's name or file."""
    is_job_file = os.path.isfile(target) or target.endswith((".yaml", ".yml"))  # noqa: PTH113  # accepts any length
    # A job's name has no slash.
    return "/" in target and not is_job_file


def _job_name(target: str) -> str:
    if is_host_port(target):
        raise SpecError(
            f"{target} is an admin address, which needs no --cluster; leave out --cluster, or give "
            "--target the job's name"
        )
    if names_store(target):
        from trilith.cluster.admin.offline import OfflineStore

        job = OfflineStore.open(target).job_name()
        if job is None:
            raise NoRunningJobError(
                f"no job has used {redact_url(target)}; give --target the job's name"
            )
        return job

    from trilith.cli.stop import resolve_job_name

    try:
        return resolve_job_name(target)
    except TrilithError as error:  # an invalid job file
        raise SpecError(str(error)) from error
