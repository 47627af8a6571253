"""Detect a job's current health problems, each with advice."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.formatting import summarize_reasons
from trilith.base.metrics import sum_records
from trilith.cluster.coordinator.reports import LIKELY_CAUSE, Problem
from trilith.cluster.coordinator.shards.memory import memory_problem
from trilith.cluster.status_page.causes import sort_problems
from trilith.cluster.status_page.label_health import label_problems
from trilith.cluster.status_page.learning_health import learning_problems
from trilith.cluster.status_page.process_health import (
    describe_pinned_versions,
    join_with_commas,
    process_problems,
    replica_problems,
    shard_problems,
)
from trilith.cluster.status_page.trainers import trainer_problems
from trilith.ps.status import GAP_ADVICE
from trilith.serving.server.rejections import RecentRejections

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.cluster.coordinator.reports import Kind
    from trilith.cluster.status_page.snapshot import JobSnapshot
    from trilith.serving.server.request_counts import RequestCounts
    from trilith.worker.metrics.diagnosis import Underperformance
    from trilith.worker.metrics.loop_diagnosis import LoopProblem

# The tolerated fraction of failed requests in the last half minute.
_FAILED_SHARE = 0.01
# With fewer requests than this, failures are not reported.
_FEW_CALLS = 100
# The tolerated fraction of rejected requests in the last half minute. It is higher than that of failures, because
# every service gets some invalid requests.
_REJECTED_SHARE = 0.05
# Fewer rejections than this are stray requests, such as those of a person who tries the API, whatever their share.
_FEW_REJECTIONS = 20
# These statuses are not the server's fault.
_NOT_SERVER_FAULTS = ("OK", "INVALID_ARGUMENT", "NOT_FOUND", "UNAUTHENTICATED", "CANCELLED")
# Among several problems of one kind, the first counts as the cause of others.
_RULES = (process_problems, shard_problems, learning_problems, trainer_problems, replica_problems)


def find_problems(job: JobSnapshot) -> list[Problem]:
    """Return the job's problems, worst first and causes before effects."""
    return sort_problems(
        [
            *_state_problems(job),
            *_guard_problems(job),
            *job.guard_problems,
            *_store_problems(job),
            *(problem for rule in _RULES for problem in rule(job)),
            *_port_problems(job),
            *_request_problems(job.lately),
            *_rejection_problems(job),
            *_memory_problems(job),
            *_expiry_problems(job),
            *_diagnosis_as_problems(job.loop_problem, "loop"),
            *label_problems(job),
            *_diagnosis_as_problems(job.underperformance, "quality"),
        ]
    )


def _memory_problems(job: JobSnapshot) -> Iterator[Problem]:
    if not job.evicts:  # a shard that evicts rows is meant to be full
        yield from filter(None, map(memory_problem, job.status.shards))


def _expiry_problems(job: JobSnapshot) -> Iterator[Problem]:
    recent = [shard for shard in job.status.shards if shard.event_ts_us < shard.refilled_us]
    if recent:
        yield Problem("warning", recent[0].expiry_gap, GAP_ADVICE, "expiry")


def _diagnosis_as_problems(
    diagnosis: LoopProblem | Underperformance | None, kind: Kind
) -> Iterator[Problem]:
    if diagnosis is not None:
        yield Problem("warning", diagnosis.text, f"{LIKELY_CAUSE} {diagnosis.cause}", kind)


def _state_problems(job: JobSnapshot) -> Iterator[Problem]:
    status = job.status
    if status.state == "failed":
        yield Problem("bad", "The job has failed", "check its log, then restart it")
    for what in status.paused:
        advice = f"run `ps-admin resume {what}`"
        yield Problem("warning", f"{what.capitalize()} is paused", advice, "paused")
    failed = [worker.worker for worker in job.workers if worker.phase == "failed"]
    if failed and status.state != "failed":
        yield Problem("bad", f"Worker {join_with_commas(failed)} has failed", "check the job's log")


def _guard_problems(job: JobSnapshot) -> Iterator[Problem]:
    guard = job.status.guard
    if guard is None or guard.state != "holding":
        return
    text = f"The guard is holding back model updates: {summarize_reasons(guard.reasons)}"
    yield Problem("bad", text, describe_pinned_versions(job.status, job.replicas), "guard")


def _store_problems(job: JobSnapshot) -> Iterator[Problem]:
    store = job.status.store
    if store is not None and store.state == "failing":
        why = store.last_error or "the store does not respond"
        text = f"Checkpoints are not being saved: {why}"
        yield Problem("bad", text, "training continues meanwhile", "store")


def _port_problems(job: JobSnapshot) -> Iterator[Problem]:
    for replica in job.replicas:
        if replica.port_fault:
            yield Problem(
                "warning",
                f"Replica {replica.replica} does not get a port of the job file: {replica.port_fault}",
                "give each job its own serve.listen, serve.http and serve.metrics, and replace the job",
                "job",
            )


def _request_problems(lately: RequestCounts) -> Iterator[Problem]:
    failed = {
        code: count
        for code, count in lately.by_code.items()
        if code not in _NOT_SERVER_FAULTS and count > 0
    }
    share = sum(failed.values()) / max(lately.calls, 1)
    if lately.calls >= _FEW_CALLS and share > _FAILED_SHARE:
        worst = max(failed, key=lambda code: failed[code])
        advice = (
            "the replicas are overloaded; add more"
            if worst == "RESOURCE_EXHAUSTED"
            else "check the replicas' logs"
        )
        yield Problem("bad", f"{share:.0%} of requests fail, most with {worst}", advice, "requests")


def _rejection_problems(job: JobSnapshot) -> Iterator[Problem]:
    recent = sum_records(RecentRejections, (replica.rejections for replica in job.replicas))
    rejected = sum(recent.by_cause.values())
    share = rejected / max(recent.calls, rejected, 1)
    if rejected >= _FEW_REJECTIONS and share > _REJECTED_SHARE:
        commonest = max(recent.by_cause, key=lambda cause: recent.by_cause[cause])
        yield Problem(
            "bad",
            f"{share:.0%} of requests are rejected, most often for {commonest}",
            "correct the clients or the job file; the response to each request has the details",
            "requests",
        )
