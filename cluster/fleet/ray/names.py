"""The names of a job's actors and placement groups in Trilith's Ray namespace."""

from __future__ import annotations

import re

NAMESPACE = "trilith"

# The part after "JOB." in the name of an actor or placement group that belongs to a job. The lock for replacing the job
# does not match, so removing the job's groups leaves the lock in place.
_MEMBER = re.compile(
    r"(coordinator|events|shard-\d+(\.\d+)?|worker-\d+|replica-\d+(\.\d+)?|workers|replicas(-from-\d+)?"
    r"|witness-[0-9a-f]+)"
)


def coordinator_name(job: str) -> str:
    return f"{job}.coordinator"


def events_name(job: str) -> str:
    return f"{job}.events"


def instance_name(shard: int, instance: int) -> str:
    return f"shard-{shard}.{instance}"


def shard_group_name(job: str, shard: int) -> str:
    return f"{job}.shard-{shard}"


def replica_name(job: str, number: int, run: int) -> str:
    """Return a replica's Ray actor name. `run` distinguishes new replicas from the ones they replace."""
    return f"{job}.replica-{number}" + (f".{run}" if run else "")


def parse_replica_name(job: str, name: str) -> tuple[int, int] | None:
    """Parse a replica's number and run from an actor name, or return None for other actors."""
    match = re.fullmatch(re.escape(job) + r"\.replica-(\d+)(?:\.(\d+))?", name)
    return None if match is None else (int(match[1]), int(match[2] or 0))


def replica_group_name(job: str, first: int) -> str:
    """Return the name of the placement group for the replicas numbered `first` and above."""
    return f"{job}.replicas" + (f"-from-{first}" if first else "")


def parse_group_first_replica(job: str, name: str) -> int | None:
    """Parse the first replica number from a placement group's name, or return None for other groups."""
    match = re.fullmatch(re.escape(job) + r"\.replicas(?:-from-(\d+))?", name)
    return None if match is None else int(match[1] or 0)


def replacement_lock_name(job: str) -> str:
    """Return the name of the placement group that serves as the lock for replacing a job."""
    return f"{job}.replacing"


def member_name(job: str, member: str) -> str:
    """Return the actor or placement group name for a member such as shard-3.1, worker-0 or workers."""
    return f"{job}.{member}"


def belongs_to_job(job: str, name: str) -> bool:
    prefix = f"{job}."
    return name.startswith(prefix) and _MEMBER.fullmatch(name[len(prefix) :]) is not None
