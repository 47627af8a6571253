"""What the actors and placement groups of a job are called, in a namespace of our own."""

from __future__ import annotations

import re

NAMESPACE = "trilith"

_MEMBER = re.compile(
    r"(coordinator|events|shard-\d+(\.\d+)?|worker-\d+|replica-\d+(\.\d+)?|workers|replicas(-from-\d+)?)"
)


def coordinator_name(job: str) -> str:
    return f"{job}.coordinator"


def events_name(job: str) -> str:
    """The actor that takes events and joins them."""
    return f"{job}.events"


def seat_name(shard: int, seat: int) -> str:
    return f"shard-{shard}.{seat}"


def shard_group_name(job: str, shard: int) -> str:
    return f"{job}.shard-{shard}"


def replica_name(job: str, number: int, run: int) -> str:
    """The actor of a replica. run: 0, or above that of all replicas that were there when its run began."""
    return f"{job}.replica-{number}" + (f".{run}" if run else "")


def replica_named(job: str, name: str) -> tuple[int, int] | None:
    """Number and run of the replica with such an actor; None: it is no replica of the job."""
    found = re.fullmatch(re.escape(job) + r"\.replica-(\d+)(?:\.(\d+))?", name)
    return None if found is None else (int(found[1]), int(found[2] or 0))


def replica_group_name(job: str, first: int) -> str:
    """The placement group of the replicas from a number on."""
    return f"{job}.replicas" + (f"-from-{first}" if first else "")


def first_replica_in(job: str, name: str) -> int | None:
    """The reverse of replica_group_name(); None: it is another group."""
    found = re.fullmatch(re.escape(job) + r"\.replicas(?:-from-(\d+))?", name)
    return None if found is None else int(found[1] or 0)


def replacing_name(job: str) -> str:
    """The placement group of the command that replaces a job; it is not the job's."""
    return f"{job}.replacing"


def member_name(job: str, member: str) -> str:
    """The actor, or placement group, of a member: shard-3.1, worker-0, replica-2, workers, ..."""
    return f"{job}.{member}"


def belongs_to(job: str, name: str) -> bool:
    """Whether an actor or placement group of this name is the job's."""
    prefix = f"{job}."
    return name.startswith(prefix) and _MEMBER.fullmatch(name[len(prefix) :]) is not None
