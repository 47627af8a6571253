"""The status of a job that may be starting or being deployed, and so may have no admin service."""

from __future__ import annotations

from dataclasses import fields
from typing import TYPE_CHECKING

from trilith.cli.admin.exit_codes import AdminExit, NoRunningJobError
from trilith.cli.admin.progress import show_progress
from trilith.cluster.admin.errors import AdminUnreachableError

if TYPE_CHECKING:
    from trilith.cli.admin.session import Session
    from trilith.cluster.admin.start_notice import JobStart
    from trilith.cluster.coordinator.reports import JobStatus

_ADVICE = "wait; if the step lasts, check the output of trilith serve and ray status"


def fetch_status(session: Session) -> JobStatus | JobStart:
    """Return the job's status, or its start if it has no status yet. Raises NoRunningJobError, AdminError."""
    status = _fetch_once(session)
    has_missed_old_run = session.presence().admin is not None and status is session.presence().start
    if not has_missed_old_run:
        return status
    session.look_again()  # this waits for the new run
    return _fetch_once(session)


def _fetch_once(session: Session) -> JobStatus | JobStart:
    presence = session.presence()
    start = presence.start
    if presence.admin is None and start is not None:
        return start

    try:
        job = session.job_client()
        with show_progress("fetching the status"):
            status = job.status()
    except AdminUnreachableError:
        if start is None:
            raise
        return start
    # The old run of a deploy reports that it has stopped, but the job has not.
    return start if start is not None and status.state == "stopped" else status


def start_as_status(start: JobStart) -> dict[str, object]:
    """Return the members of a status, with None for those that are unknown during a start.

    A start that is no deploy fails the command, so it also has the members of an error.
    """
    from trilith.cluster.coordinator.reports import JobStatus, Problem

    unknown = dict.fromkeys(field.name for field in fields(JobStatus))
    phase = "deploying" if start.is_deploy else "starting"
    problem = Problem("warning", str(start), _ADVICE)
    status = {**unknown, "job": start.job, "state": f"{phase}: {start.step}", "problems": [problem]}
    if start.is_deploy:
        return status
    error = NoRunningJobError.__name__
    return {**status, "error": error, "message": str(start), "exit_code": int(AdminExit.NO_JOB)}


def render_start(start: JobStart) -> str:
    if start.is_deploy:
        return f"DEPLOYING: {start}; any old replicas keep serving\n  to do: {_ADVICE}"
    return f"STARTING: {start}\n  to do: {_ADVICE}"
