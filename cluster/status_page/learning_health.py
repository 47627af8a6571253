"""Detect quarantined records, lost impressions and actions, a backlog, and stalls. A stream without new records is not a stall.

The joiner's status has its lifetime `counts`, and the same counts from about RECENT_MINUTES ago as `earlier`.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from trilith.base.formatting import format_elapsed, summarize_reasons
from trilith.base.metrics import sum_records
from trilith.base.reasons import ReasonCode, reason_code
from trilith.cluster.coordinator.reports import Problem
from trilith.ingest.joiner.status import RECENT_MINUTES
from trilith.serving.server.request_counts import RequestCounts
from trilith.worker.accounting.usability import advice_for_rejection
from trilith.worker.metrics.progress import CATCHING_UP

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.cluster.status_page.snapshot import JobSnapshot
    from trilith.ingest.joiner.status import JoinStatus
    from trilith.worker.reporting.heartbeat import WorkerHeartbeat

# A batch takes a fraction of a second, and an idle source reports several times a second.
STALLED_S = 5.0
# In other phases, an operation may have paused the workers on purpose.
_TRAINING_PHASES = ("training", "failing over", CATCHING_UP)
# The likely cause of a stall, by the stage in which the worker is stuck.
_STALL_CAUSES = {
    "pull": "a shard does not respond",
    "push": "a shard does not respond",
    "compute": "a worker is hung, or its machine is short of CPU",
    "wait": "the worker is waiting for a checkpoint or a shard",
}
# Past losses are reported for as long as they exceed this fraction of all impressions.
_LOST_SHARE = 0.001
# Every site has some actions from old tabs and bots, so only this fraction and number are a problem.
_UNMATCHED_SHARE = 0.1
_FEW_ACTIONS = 10
# Clients retry a few percent of their requests at most.
_RETRIED_SHARE = 0.1
_FEW_REPEATS = 10
# A shorter backlog is normal after a burst of events.
_BACKLOG_S = 60.0
_TRANSACTION_ADVICE = "no data is lost; reading resumes when that transaction ends or times out"
# The advice for each reason for which a replica or the joiner drops impressions.
_REMEDIES = {
    "write failed": "free space on the disk of the events, or check the events service or broker",
    "queue full": "the events are written too slowly; lower serve.impressions.top or sample",
    "too large": "send smaller feature values",
    "rejected": "check the Kafka topic's validation and max.message.bytes",
    "invalid": "check the replicas' logs",
    "too late": "check the clock and the delay of their sender, or raise join.remember",
    "lost": "they were deleted or corrupted before the joiner read them; check the retention and the disk",
    "unusable": "give each a request_id, and an event_ts_us that is not in the future",
}


def learning_problems(job: JobSnapshot) -> Iterator[Problem]:
    yield from stall_problems(job.status.phase, job.workers, job.joining)
    yield from _quarantine_problems(job.workers)
    yield from _impression_problems(job)
    yield from _request_id_problems(job)
    yield from _action_problems(job)
    backlog_s = max((worker.backlog_s for worker in job.workers), default=0.0)
    if job.status.phase == "training" and backlog_s >= _BACKLOG_S:
        text = (
            f"Training has a backlog: it has fallen {format_elapsed(backlog_s)} behind the stream"
        )
        advice = "records arrive faster than the job trains; give it more CPU or more workers"
        yield Problem("warning", text, advice, "learning")


def _quarantine_problems(workers: Sequence[WorkerHeartbeat]) -> Iterator[Problem]:
    """Report the workers that quarantine most of their recent records."""
    shares = {worker.worker: worker.quarantined for worker in workers if worker.quarantined}
    if not shares:
        return

    worst = max(shares.values())
    names = ", ".join(f"worker-{number}" for number in shares)
    whose = "" if len(shares) == len(workers) else f" of {names}"
    text = f"{worst.share:.0%} of the recent records{whose} are quarantined: {worst.reason}"
    yield Problem("bad", text, advice_for_rejection(worst.reason), "quarantine")


def _request_id_problems(job: JobSnapshot) -> Iterator[Problem]:
    """Warn if more impressions repeat a request ID within seconds than retries can explain."""
    if job.joining is None or job.joining.counts is None or job.joining.earlier is None:
        return
    now = job.joining.counts
    earlier = job.joining.earlier

    repeated = now.retries - earlier.retries + now.candidates_repeated - earlier.candidates_repeated
    total = now.impressions - earlier.impressions + now.candidates - earlier.candidates
    if repeated >= max(_FEW_REPEATS, _RETRIED_SHARE * total):
        text = (
            f"In the last {RECENT_MINUTES} minutes, {repeated:,} of {total:,} impressions repeated the request "
            "ID and item of a recent one, and count as its retries"
        )
        yield Problem("warning", text, "give each request a unique request_id", "loop")


def _action_problems(job: JobSnapshot) -> Iterator[Problem]:
    """Warn if many actions set no label, because they match no impression or arrive too late."""
    if job.joining is None or job.joining.counts is None or job.joining.earlier is None:
        return
    now = job.joining.counts
    earlier = job.joining.earlier

    recent_total = now.actions - earlier.actions
    recent_unmatched = now.actions_alone - earlier.actions_alone
    recent_late = now.actions_late - earlier.actions_late
    recent_lost = recent_unmatched + recent_late
    if recent_lost <= 0:
        return

    # A quiet site can lose _UNMATCHED_SHARE of its recent actions and still lose fewer than _FEW_ACTIONS, so judge it
    # by its lifetime counts.
    is_quiet = recent_total < _FEW_ACTIONS / _UNMATCHED_SHARE and recent_lost < _FEW_ACTIONS
    if is_quiet:
        period = "So far"
        total = now.actions
        unmatched = now.actions_alone
        late = now.actions_late
    else:
        period = f"In the last {RECENT_MINUTES} minutes"
        total = recent_total
        unmatched = recent_unmatched
        late = recent_late

    if _sampling_explains_unmatched(now.actions, now.actions_alone, job.logged_share):
        unmatched = 0

    lost = unmatched + late
    if lost >= max(_FEW_ACTIONS, _UNMATCHED_SHARE * total):
        text = (
            f"{period}, {lost:,} of {max(total, lost):,} clicks and other actions set no "
            f"label (no matching impression: {unmatched:,}, too late: {late:,})"
        )
        advice = (
            "send the response's request_id and item unchanged, within the label's window"
            if unmatched >= late
            else "send feedback sooner, lengthen the window in join.labels, or check that the impressions' "
            "clock (event_ts_us) is not behind"
        )
        yield Problem("warning", text, advice, "loop")


def _sampling_explains_unmatched(actions: int, unmatched: int, logged_share: float) -> bool:
    """Return whether the unmatched actions can all belong to requests whose impressions were not logged.

    The counts must cover the job's lifetime, because actions count as unmatched only after join.remember, when
    traffic may have changed. The test allows four standard deviations of a binomial count.
    """
    expected = (1 - logged_share) * actions
    deviation = (expected * logged_share) ** 0.5
    return bool(expected and unmatched <= expected + 4 * deviation)


def _impression_problems(job: JobSnapshot) -> Iterator[Problem]:
    """Report the impressions that the replicas have dropped since they started, and that the joiner has recently."""
    served = sum_records(RequestCounts, (replica.counts.requests for replica in job.replicas))
    lost = served.dropped_impressions
    recent = job.lately.dropped_impressions
    total = served.written_impressions + sum(lost.values())
    yield from _dropped_record_problems("Replicas have", lost, total, recent)

    # The joiner's counts survive restarts, so they can span years.
    if job.joining and job.joining.counts and job.joining.earlier:
        now = job.joining.counts
        earlier = job.joining.earlier
        counts = {
            "too late": max(now.too_late - earlier.too_late, 0),
            "rejected": max(now.rejected - earlier.rejected, 0),
            "unusable": max(now.unusable_impressions - earlier.unusable_impressions, 0),
            "lost": max(now.lost_impressions - earlier.lost_impressions, 0),
        }
        total = max(now.impressions - earlier.impressions, sum(counts.values()))
        subject = f"In the last {RECENT_MINUTES} minutes, the joiner has"
        yield from _dropped_record_problems(subject, counts, total, lately={})


def _dropped_record_problems(
    subject: str, counts: Mapping[str, int], total: int, lately: Mapping[str, int]
) -> Iterator[Problem]:
    """Report dropped impressions if they exceed _LOST_SHARE of `total`, or if some were dropped just now.

    subject: The start of the message. counts: The drops by reason.
    lately: The drops of the last half minute by reason. If it is not empty, the problem is severe.
    """
    lost = sum(counts.values())
    tolerated = 0 if lately else _LOST_SHARE * total
    if lost > tolerated:
        listed = summarize_reasons(
            (f"{reason}: {n:,}" for reason, n in Counter(counts).most_common() if n), ", "
        )
        text = f"{subject} dropped {lost:,} of {total:,} impressions ({listed})"
        [(reason, _)] = Counter(lately or counts).most_common(1)
        yield Problem("bad" if lately else "warning", text, _REMEDIES[reason], "loop")


def stall_problems(
    phase: str, workers: Sequence[WorkerHeartbeat], joining: JoinStatus | None
) -> Iterator[Problem]:
    """Yield a problem for each stall in reading, joining or training. `phase` is JobStatus.phase."""
    if phase in _TRAINING_PHASES:
        yield from _source_problems(workers)
    if joining is not None:
        yield from _joiner_problems(joining)
    if phase in _TRAINING_PHASES:
        yield from _worker_problems(workers)


def _source_problems(workers: Sequence[WorkerHeartbeat]) -> Iterator[Problem]:
    # `unread` says why a worker cannot read its stream. The dict removes duplicates and keeps the order.
    reasons = dict.fromkeys(worker.unread for worker in workers if worker.unread)
    if reasons and all(reason_code(reason) is ReasonCode.OPEN_TRANSACTION for reason in reasons):
        text = f"Training is delayed: {summarize_reasons(reasons)}"
        yield Problem("warning", text, _TRANSACTION_ADVICE, "source")
        return
    if reasons:
        text = f"The stream cannot be read: {summarize_reasons(reasons)}"
        yield Problem(
            "bad", text, "readable partitions are still trained on, and no data is lost", "source"
        )
        return

    silent_s = max(
        (worker.stalled_s for worker in workers if worker.stalled_at == "read"), default=0.0
    )
    if silent_s >= STALLED_S:
        yield Problem(
            "bad",
            f"Reading the stream has been blocked for {silent_s:,.0f} s",
            "check the source's disk or object store, and the network to it",
            "source",
        )


def _worker_problems(workers: Sequence[WorkerHeartbeat]) -> Iterator[Problem]:
    stalled = [
        worker
        for worker in workers
        if worker.stalled_s >= STALLED_S and worker.stalled_at != "read"
    ]
    if not stalled:
        return

    longest = max(stalled, key=lambda worker: worker.stalled_s)
    guess = _STALL_CAUSES.get(longest.stalled_at, "")
    if len(stalled) == len(workers):
        text = f"Training has stalled for {longest.stalled_s:,.0f} s, although the stream has more records"
        yield Problem("bad", text, guess, "learning")
    else:
        names = ", ".join(f"worker-{worker.worker}" for worker in stalled)
        text = (
            f"Training has stalled on {names} for {longest.stalled_s:,.0f} s, although the stream has "
            "more records"
        )
        yield Problem("warning", text, guess, "learning")


def _joiner_problems(joining: JoinStatus) -> Iterator[Problem]:
    if joining.fault:
        text = f"Events are not being joined into examples: {joining.fault}"
        yield Problem(
            "bad",
            text,
            "unless the job file must change, the joiner retries, and resumes with the stored events",
            "joining",
        )
    elif joining.waits_for and reason_code(joining.waits_for) is ReasonCode.OPEN_TRANSACTION:
        text = f"The joiner keeps its label windows open: {joining.waits_for}"
        yield Problem("warning", text, _TRANSACTION_ADVICE, "joining")
    elif joining.stalled_s:
        yield Problem(
            "bad",
            f"The joiner has produced no examples for {joining.stalled_s:,.0f} s, although events are "
            "waiting",
            joining.waits_for
            or "an input stream does not respond, or the disk with the joiner's folder hangs",
            "joining",
        )
