"""What keeps a job from learning though there is something to learn. A stream that is quiet is no problem, however long."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.cluster.coordinator.reports import CATCHING_UP, Problem

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.cluster.status_page.snapshot import JobSnapshot
    from trilith.ingest.joiner.standing import JoinStanding
    from trilith.worker.heartbeat import WorkerHeartbeat

# A batch takes a fraction of a second, and a quiet source says so many times a second.
STALLED_S = 5.0
# While an operation is under way, workers do as they are told.
_LEARNING = ("training", "failing over", CATCHING_UP)
# What a worker is at that does not get on, and what that most likely comes of.
_GUESSES = {
    "pull": "a shard does not answer",
    "push": "a shard does not answer",
    "compute": "a worker hangs, or its machine is short of CPU",
    "wait": "a checkpoint, or a shard, is waited for",
}


def of_learning(job: JobSnapshot) -> Iterator[Problem]:
    """A stream that is neither learned from nor quiet."""
    yield from stalls(job.status.phase, job.workers, job.joining)


def stalls(
    phase: str, workers: Sequence[WorkerHeartbeat], joining: JoinStanding | None
) -> Iterator[Problem]:
    """The same, of a job at this phase (JobStatus.phase) with these workers, and with its joiner, if it has one."""
    if phase in _LEARNING:
        yield from _of_source(workers)
    if joining is not None:
        yield from _of_joining(joining)
    if phase in _LEARNING:
        yield from _of_workers(workers)


def _of_source(workers: Sequence[WorkerHeartbeat]) -> Iterator[Problem]:
    reasons = dict.fromkeys(one.unread for one in workers if one.unread)
    if reasons:
        text = f"The stream cannot be read: {'; '.join(reasons)}"
        yield Problem(
            "bad", text, "what can be read is learned from, and nothing is lost meanwhile", "source"
        )
        return
    silent_s = max((one.stalled_s for one in workers if one.stalled_at == "read"), default=0.0)
    if silent_s >= STALLED_S:
        yield Problem(
            "bad",
            f"The stream has not answered for {silent_s:,.0f} s: it gives no records, and does not say that there are none",
            "its disk, its store or the network to it hangs",
            "source",
        )


def _of_workers(workers: Sequence[WorkerHeartbeat]) -> Iterator[Problem]:
    """Those that do not get on with what they have read."""
    stalled = [one for one in workers if one.stalled_s >= STALLED_S and one.stalled_at != "read"]
    if not stalled:
        return
    longest = max(stalled, key=lambda one: one.stalled_s)
    guess = _GUESSES.get(longest.stalled_at, "")
    if len(stalled) == len(workers):
        text = (
            f"Nothing has been learned for {longest.stalled_s:,.0f} s, though the stream has more"
        )
        yield Problem("bad", text, guess, "learning")
    else:
        names = ", ".join(f"worker-{one.worker}" for one in stalled)
        text = f"{names} has learned nothing for {longest.stalled_s:,.0f} s, though the stream has more"
        yield Problem("warning", text, guess, "learning")


def _of_joining(joining: JoinStanding) -> Iterator[Problem]:
    """A joiner that makes no examples of what it has."""
    if joining.fault:
        text = f"Events are not joined to examples: {joining.fault}"
        yield Problem("bad", text, "it is tried again, and nothing is lost meanwhile", "joining")
    elif joining.stalled_s:
        yield Problem(
            "bad",
            f"No examples have been made of events for {joining.stalled_s:,.0f} s, though some wait for it",
            "a stream of theirs does not answer, or the disk with the joiner's folder hangs",
            "joining",
        )
