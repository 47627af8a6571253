"""The barrier: all workers stand still, and all shards at the same positions of the stream."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError
from trilith.cluster.coordinator.under_way import NOBODY

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.cluster.coordinator.job import Job
    from trilith.cluster.coordinator.under_way import Waiting

# Time for workers to learn again what a shard that was replaced has lost, before they are stopped anew.
_LEARN_S = 0.5
_ANSWER_S = 5.0
_POLL_S = 0.1


@contextmanager
def standstill(job: Job, what: str, deadline_s: float, asked: Waiting = NOBODY) -> Iterator[None]:
    """Nothing is learned within, and all shards stand at the same positions:

    1. tell the workers to stand still
    2. wait until each that is up says that it does
    3. compare where the shards stand. Where they differ, one was replaced and has not learned again
       what the others have: give the workers time for that, and begin again. Those who are paused
       make up for it as well, and learn nothing beyond
    4. let the workers go, whatever happened

    what: begins the message of an error. asked: told what is waited for. Raises JobBusyError where that is not so
    within deadline_s, OperationCancelledError; then workers go on as before.
    """
    by_s = job.clock.monotonic_s() + deadline_s
    while True:
        number = job.barrier.raise_()  # 1
        job.fleet.nudge()
        try:
            _wait_still(job, number, what, by_s, asked)  # 2
            if _is_aligned(job, what, by_s, asked):  # 3
                asked.goes_on()
                yield
                return
        finally:
            job.barrier.lower()  # 4
            job.fleet.nudge()
        if job.clock.monotonic_s() >= by_s:
            raise JobBusyError(
                f"{what}: the shards have stood at different positions for {deadline_s:g} s, since a "
                "shard was replaced and the stream has not been read again so far; look at the "
                "job's status, and try again"
            )
        asked.waits_for("a shard that was replaced to learn again what it lacks")
        if job.lifecycle.stopped.wait(_LEARN_S):
            raise JobBusyError(f"{what}: its coordinator has stopped; look at the job's status")


def _wait_still(job: Job, number: int, what: str, by_s: float, asked: Waiting) -> None:
    while True:
        missing = _moving(job, number)
        if not missing:
            return
        left_s = by_s - job.clock.monotonic_s()
        if left_s <= 0 or job.lifecycle.stopped.is_set():
            listed = ", ".join(map(str, missing))
            raise JobBusyError(
                f"{what}: worker(s) {listed} did not come to rest in time; look at the job's status, "
                "and try again"
            )
        asked.waits_for(f"worker(s) {', '.join(map(str, missing))} to come to rest")
        # A dead worker sends no heartbeat, so poll too.
        job.members.wait_for(lambda: not _moving(job, number), min(left_s, _POLL_S))


def _moving(job: Job, number: int) -> list[int]:
    """The workers that are up, or seem to be, and have not said that they stand still."""
    found = []
    for worker in range(job.fleet.workers):
        process, heartbeat = job.fleet.worker_process(worker), job.members.worker(worker)
        if process is None or not job.compatibility.allows_worker(worker):
            continue
        if heartbeat is not None and heartbeat.process != process:
            # A new process, which has not been given anything to do. One that has never reported may
            # have been, by a coordinator before this one.
            continue
        if heartbeat is None or (heartbeat.barrier != number and heartbeat.phase != "failed"):
            found.append(worker)
    return found


def _is_aligned(job: Job, what: str, by_s: float, asked: Waiting) -> bool:
    """Whether all shards stand at the same positions. Raises JobBusyError where one is not led."""
    while not job.leaders.wait_whole(_POLL_S):
        if job.clock.monotonic_s() >= by_s or job.lifecycle.stopped.is_set():
            raise JobBusyError(f"{what}: not every shard has a leader; look at the job's status")
        asked.waits_for("every shard to have a leader")
    answers = job.fanout.each(
        "where it stands", job.leaders.all(), lambda _, led: led.seat.port.hello(), _ANSWER_S
    )
    if answers.errors:
        return False
    positions = [status.positions for status in answers.results.values()]
    return all(one == positions[0] for one in positions)
