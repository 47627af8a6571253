"""Detect processes that are down, shards without a leader or standby, and unready or stale replicas."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.formatting import as_prose, format_count, summarize_reasons
from trilith.cluster.coordinator.reports import Problem, Unresponsive
from trilith.cluster.status_page.trainers import is_own_model_live
from trilith.worker.metrics.progress import CATCHING_UP

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.cluster.coordinator.reports import JobStatus
    from trilith.cluster.status_page.snapshot import JobSnapshot
    from trilith.serving.heartbeat import ReplicaHeartbeat

# An update usually arrives within a second, so this delay beyond the sync interval means a stall rather than load.
_STALE_S = 10.0
# A standby counts as behind if it lags its leader by more epochs than this.
_LAGGING_EPOCHS = 20
# During resharding and rollback, shards briefly have no leader.
_PHASES_WITH_LEADERS = ("training", "paused", "failing over", CATCHING_UP)
# The phases in which replicas should have fresh weights.
_PUBLISHING_PHASES = ("training", "paused", "failing over", "resharding", "finished")
# A hung server keeps its connections, so requests fail even if other servers are healthy.
_HUNG_ADVICE = "the requests that reach it time out until it recovers or is replaced"


def process_problems(job: JobSnapshot) -> Iterator[Problem]:
    """Yield a problem for each process that has exited, hangs, or cannot leave a draining machine."""
    yield from _drain_problems(job)
    yield from _silent_server_problems(job)
    absent_workers = [name for name in job.absent if name.startswith("worker-")]
    for name, why in job.absent.items():
        # The names look like events, worker-0, replica-1 and shard-2.0, which is instance 0 of shard 2.
        kind, _, place = name.partition("-")
        if kind == "events":
            yield Problem(
                "bad",
                f"Events are not being accepted: the process {name} is down, {why}",
                "clients buffer their events and resend them",
                "events",
            )
        elif kind == "worker" and len(absent_workers) >= job.wanted.workers:
            text = f"Training has stopped: {name} is down, {why}"
            yield Problem("bad", text, "no data is lost meanwhile", "worker")
        elif kind == "worker":
            advice = "other workers read its partitions until it is back"
            yield Problem("warning", f"{name} is down: {why}", advice, "worker")
        elif kind == "replica" and isinstance(why, Unresponsive):
            yield Problem("bad", f"{name} is down: {why}", _HUNG_ADVICE, "replica")
        elif kind == "replica":
            yield Problem(
                "warning",
                f"{name} is down: {why}",
                "the other replicas serve until it is back",
                "replica",
            )
        elif kind == "shard":
            yield _instance_problem(job, name, int(place.partition(".")[0]), why)


def _silent_server_problems(job: JobSnapshot) -> Iterator[Problem]:
    for replica in job.replicas:
        for pid in replica.silent_pids:
            yield Problem(
                "bad",
                f"Serving process {pid} of replica {replica.replica} does not respond",
                _HUNG_ADVICE,
                "replica",
            )


def _drain_problems(job: JobSnapshot) -> Iterator[Problem]:
    for departure, why in job.blocked_moves:
        text = f"{departure.reason}, but {departure.name} cannot move"
        if departure.deadline_us is not None and departure.deadline_us > job.status.now_us:
            left_s = (departure.deadline_us - job.status.now_us) / 1e6
            text += f"; the machine ends in {left_s:,.0f} s"
        yield Problem("warning", text, as_prose(why), "drain")


def _instance_problem(job: JobSnapshot, name: str, shard: int, why: str) -> Problem:
    leader = job.leaders.get(shard)
    if leader is not None and leader != name:
        advice = "its shard keeps running, and it rejoins as a standby"
        return Problem("warning", f"{name} is down: {why}", advice, "standby")
    advice = (
        "its standby takes over"
        if job.wanted.standbys
        else "the shard is restored from the checkpoint store"
    )
    return Problem("bad", f"{name}, which leads shard {shard}, is down: {why}", advice, "shard")


def shard_problems(job: JobSnapshot) -> Iterator[Problem]:
    """Yield problems for shards that lack a leader or an up-to-date standby."""
    status = job.status
    if status.phase not in _PHASES_WITH_LEADERS:
        return

    leaderless = job.wanted.shards - len(job.leaders)
    if leaderless > 0:
        yield Problem(
            "bad",
            f"{format_count(leaderless, 'shard')} without a leader",
            "a standby is being promoted, or the shard is being restored from the store",
            "leader",
        )
    if not job.wanted.standbys:
        return

    # process_problems() already reports these shards. An instance has a name such as shard-3.1.
    with_absent_instance = {name.partition(".")[0] for name in job.absent}
    without_standby = [
        shard.shard
        for shard in status.shards
        if shard.standby_epoch is None and f"shard-{shard.shard}" not in with_absent_instance
    ]
    if without_standby:
        text = f"Shard {join_with_commas(without_standby)} has no standby"
        advice = _describe_standby_fault(job, without_standby) or "a standby is starting"
        yield Problem("warning", text, advice, "standby")

    behind = []
    for shard in status.shards:
        lag = 0 if shard.standby_epoch is None else shard.epoch - shard.standby_epoch
        # With a long sync interval, a standby that fails would take hours to exceed the tolerated lag.
        tolerated = 0 if shard.shard in job.standby_faults else _LAGGING_EPOCHS
        if lag > tolerated:
            behind.append(shard.shard)
    if behind:
        text = f"The standby of shard {join_with_commas(behind)} is behind"
        yield Problem("warning", text, _describe_standby_fault(job, behind), "standby")


def _describe_standby_fault(job: JobSnapshot, shards: Sequence[int]) -> str:
    """Return why a standby of one of these shards cannot follow its leader, or ""."""
    faults = [job.standby_faults[shard] for shard in shards if shard in job.standby_faults]
    return f"the standby cannot follow its leader: {as_prose(faults[0])}" if faults else ""


def replica_problems(job: JobSnapshot) -> Iterator[Problem]:
    """Yield problems for replicas that are not ready or serve stale weights."""
    wanted = job.wanted.replicas
    if not wanted:
        return

    ready = [replica for replica in job.replicas if replica.status.ready]
    down = sum(name.startswith("replica-") for name in job.absent)
    faults = [
        replica.status.last_error
        for replica in job.replicas
        if not replica.status.ready and f"replica-{replica.replica}" not in job.absent
    ]
    why = next(
        filter(None, faults), "the model is still loading, which takes longer for large models"
    )

    if not ready:
        yield Problem(
            "bad", "No replica is ready, so no requests are served", as_prose(why), "serving"
        )
    elif len(ready) + down < wanted:
        missing = format_count(wanted - len(ready) - down, "replica")
        advice = f"the other replicas are serving; {as_prose(why)}"
        yield Problem("warning", f"{missing} of {wanted} not ready", advice, "serving")

    for replica in ready:
        if replica.status.last_error:
            text = f"Replica {replica.replica}: {replica.status.last_error}"
            yield Problem("warning", text, kind="following")

    stale_s = _max_staleness_s(job, ready)
    if stale_s is not None:
        yield Problem(
            "bad",
            f"The served weights are {stale_s:,.0f} s old",
            "a replica is short of CPU, or receives no updates",
            "weights",
        )


def describe_pinned_versions(status: JobStatus, replicas: Sequence[ReplicaHeartbeat]) -> str:
    """Describe the versions of the live model that the replicas report during the guard's hold."""
    # The guard holds back updates by reverting the replicas to an earlier version. Its epoch is that version, or 0
    # until all ready replicas have reverted.
    epoch = 0 if status.guard is None else status.guard.epoch
    if epoch and is_own_model_live(status):
        return f"replicas serve model version {epoch:,} until the hold ends"

    served: set[str] = set()
    for replica in replicas:
        live_name = replica.models.live or status.job
        for model in replica.models.models:
            if replica.status.ready and model.name == live_name:
                versions = model.epochs if model.checkpoint is None else [model.checkpoint.epoch]
                served |= {f"{model.name} at version {version:,}" for version in versions}

    if not served:
        return "updates resume when the hold ends"
    text = f"replicas serve {summarize_reasons(sorted(served), ', ')}"
    if epoch:
        return f"{text} until the hold ends"
    return f"{text}; they have not all reverted, so they may serve updates from bad data"


def _max_staleness_s(job: JobSnapshot, ready: Sequence[ReplicaHeartbeat]) -> float | None:
    """Return the worst staleness of the replicas that have missed updates, or None if none has."""
    status = job.status
    # If another model is promoted, the job's own weights are not served.
    if status.phase not in _PUBLISHING_PHASES or not is_own_model_live(status):
        return None

    # Other rules report a pause or stall of training, for which the replicas are not to blame.
    limit_s = job.backdated_s + job.sync_interval_s + _STALE_S
    stale = [replica for replica in ready if (replica.status.age_s or 0.0) > limit_s]
    if status.phase == "finished":
        # After training ends, old weights are fine if they are the final ones.
        stale = [replica for replica in stale if _is_behind_shards(replica, status)]
    return max((replica.status.age_s or 0.0 for replica in stale), default=None)


def _is_behind_shards(replica: ReplicaHeartbeat, status: JobStatus) -> bool:
    """Return whether a replica lacks the newest version of some shard."""
    required = {shard.shard: shard.epoch for shard in status.shards}
    return any(epoch < required.get(shard, 0) for shard, epoch in enumerate(replica.status.epochs))


def join_with_commas(numbers: Sequence[int]) -> str:
    return ", ".join(map(str, numbers))
