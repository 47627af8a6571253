"""The names of a job's actors and placement groups in Trilith's Ray namespace.

A *member* is a process of a job, such as coordinator, shard-3.1 or worker-0. Ray cannot rename an actor or a group, so two
suffixes let a member's next process start beside its current one. Each is omitted if its number is 0.

- `.RUN` is the number of the run, as in shop.worker-0.2. Only actors have it, because a run inherits the groups.
- `-moveN` counts the moves to another group, as in shop.worker-0.2-move1 and its group shop.worker-0-move1.
"""

from __future__ import annotations

import re
from typing import NamedTuple

NAMESPACE = "trilith"

_MOVE = r"(?:-move(?P<move>\d+))?"
# The part after "JOB." in the name of a member's actor.
_ACTOR = re.compile(
    r"(?P<member>coordinator|events|shard-\d+\.\d+|worker-\d+|replica-\d+)(?:\.(?P<run>\d+))?"
    + _MOVE
)
# The part after "JOB." in the name of a placement group. The lock for replacing the job does not match, so removing the
# job's groups leaves the lock in place.
_GROUP = re.compile(
    r"(?P<group>coordinator|shard-\d+(?:\.\d+)?|worker-\d+|replicas(?:-from-\d+)?)" + _MOVE
)
_WITNESS = re.compile(r"witness-[0-9a-f]+")


class ActorName(NamedTuple):
    """The parts of an actor's name. `member` is a name such as shard-3.1."""

    member: str
    run: int
    move: int


class GroupName(NamedTuple):
    """The parts of a placement group's name. `base` is the whole name without the move, such as shop.shard-3."""

    base: str
    move: int


def actor_name(job: str, member: str, run: int = 0, move: int = 0) -> str:
    """Return the Ray name of a member's actor."""
    return moved_name(member_name(job, member) + (f".{run}" if run else ""), move)


def parse_actor_name(job: str, name: str) -> ActorName | None:
    """Parse the name of an actor, or return None if the actor is not a member of the job."""
    match = _match(_ACTOR, job, name)
    if match is None:
        return None
    return ActorName(match["member"], int(match["run"] or 0), int(match["move"] or 0))


def moved_name(base: str, move: int) -> str:
    """Return the name of an actor or placement group after `move` moves."""
    return base + (f"-move{move}" if move else "")


def parse_group_name(job: str, name: str) -> GroupName | None:
    """Parse the name of a placement group, or return None if the group does not belong to the job."""
    match = _match(_GROUP, job, name)
    if match is None:
        return None
    return GroupName(member_name(job, match["group"]), int(match["move"] or 0))


def coordinator_name(job: str, run: int = 0) -> str:
    """Return the name of a run's coordinator. The coordinator's placement group has the name of run 0."""
    return actor_name(job, "coordinator", run)


def events_name(job: str, run: int = 0) -> str:
    return actor_name(job, "events", run)


def instance_name(shard: int, instance: int) -> str:
    return f"shard-{shard}.{instance}"


def parse_replica_name(job: str, name: str) -> tuple[int, int] | None:
    """Parse a replica's number and run from an actor name, or return None for other actors."""
    parsed = parse_actor_name(job, name)
    if parsed is None or not parsed.member.startswith("replica-"):
        return None
    return int(parsed.member.removeprefix("replica-")), parsed.run


def replica_group_name(job: str, first: int) -> str:
    """Return the name of the placement group for the replicas numbered `first` and above."""
    return f"{job}.replicas" + (f"-from-{first}" if first else "")


def parse_group_first_replica(job: str, name: str) -> int | None:
    """Parse the first replica number from a placement group's name, or return None for other groups."""
    match = re.fullmatch(re.escape(job) + r"\.replicas(?:-from-(?P<first>\d+))?" + _MOVE, name)
    return None if match is None else int(match["first"] or 0)


def replacement_lock_name(job: str) -> str:
    """Return the name of the placement group that serves as the lock for replacing a job."""
    return f"{job}.replacing"


def member_name(job: str, member: str) -> str:
    """Return the name of a member's placement group, or of its actor in run 0, before any move."""
    return f"{job}.{member}"


def belongs_to_job(job: str, name: str) -> bool:
    return any(_match(pattern, job, name) for pattern in (_ACTOR, _GROUP, _WITNESS))


def _match(pattern: re.Pattern[str], job: str, name: str) -> re.Match[str] | None:
    prefix = f"{job}."
    return pattern.fullmatch(name.removeprefix(prefix)) if name.startswith(prefix) else None
