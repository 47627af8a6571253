"""Detect a job's current health problems, each with advice."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.cluster.coordinator.memory import memory_problem
from trilith.cluster.coordinator.reports import Problem, first_reasons
from trilith.cluster.status_page.causes import in_order
from trilith.cluster.status_page.learning_health import of_learning
from trilith.cluster.status_page.process_health import (
    listed,
    of_processes,
    of_replicas,
    of_shards,
    served_during_hold,
)
from trilith.cluster.status_page.trainers import of_trainers

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.cluster.coordinator.reports import Kind
    from trilith.cluster.status_page.snapshot import JobSnapshot
    from trilith.serving.server.request_counts import RequestCounts
    from trilith.worker.metrics.diagnosis import Underperformance
    from trilith.worker.metrics.loop_diagnosis import LoopProblem

# The tolerated fraction of failed requests in the last half minute.
_FAILED_SHARE = 0.01
_FEW_CALLS = 100
MISCALIBRATED = 0.1
# Report miscalibration only beyond this many standard errors.
_BEYOND_LUCK = 4.0
# These statuses are not the server's fault.
_OF_CALLERS = ("OK", "INVALID_ARGUMENT", "NOT_FOUND", "UNAUTHENTICATED", "CANCELLED")
# Among several problems of one kind, the first counts as the cause of others.
_RULES = (of_processes, of_shards, of_learning, of_trainers, of_replicas)


def problems_of(job: JobSnapshot) -> list[Problem]:
    """Return the job's problems, worst first and causes before effects."""
    return in_order(
        [
            *_of_state(job),
            *_of_guard(job),
            *_of_store(job),
            *(problem for rule in _RULES for problem in rule(job)),
            *_of_requests(job.lately),
            *(() if job.evicts else filter(None, map(memory_problem, job.status.shards))),
            *_diagnosed(job.loop_problem, "loop"),
            *_of_predictions(job),
            *_diagnosed(job.underperformance, "quality"),
        ]
    )


def _diagnosed(found: LoopProblem | Underperformance | None, kind: Kind) -> Iterator[Problem]:
    if found is not None:
        yield Problem("warning", found.text, f"likely cause: {found.cause}", kind)


def _of_state(job: JobSnapshot) -> Iterator[Problem]:
    status = job.status
    if status.state == "failed":
        yield Problem("bad", "The job has failed", "check its log, then restart it")
    for what in status.paused:
        kind: Kind = "paused" if what == "publishing" else "job"
        yield Problem("warning", f"{what.capitalize()} is paused", f"ps-admin resume {what}", kind)
    failed = [worker.worker for worker in job.workers if worker.phase == "failed"]
    if failed and status.state != "failed":
        yield Problem("bad", f"Worker {listed(failed)} has failed", "check the job's log")


def _of_guard(job: JobSnapshot) -> Iterator[Problem]:
    guard = job.status.guard
    if guard is None or guard.state != "holding":
        return
    text = f"The guard is holding back model updates: {first_reasons(guard.reasons)}"
    yield Problem("bad", text, served_during_hold(job.status, job.replicas), "guard")


def _of_store(job: JobSnapshot) -> Iterator[Problem]:
    store = job.status.store
    if store is not None and store.state == "failing":
        why = store.last_error or "the store does not respond"
        text = f"Checkpoints are not being saved: {why}"
        yield Problem("bad", text, "training continues meanwhile", "store")


def _of_requests(lately: RequestCounts) -> Iterator[Problem]:
    failed = {
        code: count
        for code, count in lately.by_code.items()
        if code not in _OF_CALLERS and count > 0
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


def _of_predictions(job: JobSnapshot) -> Iterator[Problem]:
    calibration = job.status.metrics.get("window_calibration")
    positives = job.window_positives
    if calibration is None or not positives:
        return
    if abs(calibration - 1) > max(MISCALIBRATED, _BEYOND_LUCK / positives**0.5):
        way = "more" if calibration > 1 else "less"
        yield Problem(
            "warning",
            f"The model predicted {abs(calibration - 1):.0%} {way} than was observed in the latest window",
            "the data has changed, or the model is new",
            "predictions",
        )
