"""What hangs: one-process jobs and their parts, each with the law that no length of hang may break."""

from __future__ import annotations

import signal
import threading
from typing import TYPE_CHECKING, Any

from tests.faults.answering import PROCESSES, Callers, Life
from tests.faults.appending import Appending
from tests.faults.closed_loop import ClosedLoop
from tests.faults.history import write_staged_job
from tests.faults.jobs import write_job, write_stream
from tests.faults.joined import Flow, expected_of, join_to_end, start_joiner
from tests.faults.killing import DEADLINE_S, kill, read_outcome, start_trainee, train_uninterrupted
from tests.faults.trainee import equal_counts
from tests.processes import wait_until_gone

if TYPE_CHECKING:
    from pathlib import Path

    from tests.faults.hanging import Hangs

# Of those that hang, so many are killed before they wake, and as many soon after.
_KILLED = 0.15
# A joiner takes what it hears nothing of for so long for ended; streams grow far more often.
_IDLE_S = 10.0
_GROW_S = 0.2
# A client tries for longer than anything hangs.
_TIMEOUT_S = 400.0


def train(folder: Path, hangs: Hangs, model: str) -> None:
    """A job that trains to the end of its stream: it comes to what one comes to that nobody touched."""
    shards = int(hangs.rng.integers(1, 4))
    stream = write_stream(folder, int(hangs.rng.integers(1 << 30)), 8_000, partitions=2)
    whole = train_uninterrupted(write_job(folder, stream, model=model, shards=shards, store=None))
    jobs = 0
    while hangs:
        store = folder / f"store-{jobs}"
        job = write_job(folder, stream, model=model, shards=shards, store=store)
        assert _run_with_hangs(job, hangs, longest_life_s=0.5) == whole
        jobs += 1


def check_history_switch(folder: Path, hangs: Hangs) -> None:
    """A job that goes over from a history to a live stream: each event counts as often as it should."""
    jobs = 0
    while hangs:
        seed = int(hangs.rng.integers(1 << 30))
        job = write_staged_job(folder / str(jobs), seed, records=3_000, passes=1 + jobs % 2)
        assert equal_counts(
            _run_with_hangs(job.file, hangs, longest_life_s=0.2)["counts"], job.counts
        )
        jobs += 1


def join(folder: Path, hangs: Hangs, policy: str) -> None:
    """A joiner whose streams grow meanwhile: each impression gives one example, with the right labels."""
    flow = Flow(folder, int(hangs.rng.integers(1 << 30)), parts=2_000, impressions=12_000)
    has_ended = threading.Event()

    def write() -> None:
        while not has_ended.wait(_GROW_S):
            flow.grow()

    writer = threading.Thread(target=write)
    writer.start()
    try:
        while hangs:
            process = start_joiner(folder, policy, follow=True, idle_s=_IDLE_S)
            _hang_repeatedly(process, hangs, longest_life_s=2.0)
            kill(process)
    finally:
        has_ended.set()
        writer.join()
        flow.end()
    assert join_to_end(folder, policy) == expected_of(policy, flow)


def append(folder: Path, hangs: Hangs) -> None:
    """The events service: what was given to clients is there, once and in order."""
    with Appending(folder, _TIMEOUT_S, pause_s=0.1) as appending:
        while hangs:
            appending.wait_acknowledged()
            if _hang_repeatedly(appending.process, hangs, longest_life_s=0.5, most=1):
                appending.restart()
        appending.finish()


def check_serving(hangs: Hangs) -> None:
    """The processes of a replica: no prediction fails, as others answer and take the place of who hangs."""
    seen: set[int] = set()
    life = Life()
    callers = Callers(life.port, pause_s=0.1)
    try:
        while hangs:
            serving, fork_server = life.wait_serving(PROCESSES)
            seen |= {*serving, fork_server or 0}
            hangs.pause(1.0)
            kind = hangs.rng.choice(["answering", "applying", "fork server"], p=[0.6, 0.2, 0.2])
            if kind == "answering":
                pid = int(hangs.rng.choice(serving))
                hangs.hang(pid, wake=False)
            elif kind == "applying":
                hangs.hang(life.pid)
            elif fork_server is not None:
                hangs.hang(fork_server)
        serving, fork_server = life.wait_serving(PROCESSES)
        seen |= {*serving, fork_server or 0}
    finally:
        callers.end()
        life.end()
    wait_until_gone(seen - {0})
    assert (callers.errors, callers.torn) == ([], [])
    assert callers.answers > 0


def learn_from_visitors(folder: Path, hangs: Hangs) -> None:
    """The closed loop: every impression is learned once, with its label."""
    with ClosedLoop(folder, per_s=20.0) as loop:
        while hangs:
            hangs.pause(4.0)
            assert hangs.hang(loop.process.pid)
            if hangs.rng.random() < _KILLED:
                loop.restart_until_serving()
        loop.finish()


def _run_with_hangs(job: Path, hangs: Hangs, *, longest_life_s: float) -> dict[str, Any]:
    """What a job comes to whose processes hang, and are killed now and then, until one reaches the end."""
    process = start_trainee(job)
    while _hang_repeatedly(process, hangs, longest_life_s):
        process = start_trainee(job)
    process.join(DEADLINE_S)
    assert process.exitcode == 0, f"the run ended with {process.exitcode}"
    return read_outcome(job.with_suffix(".outcome"))


def _hang_repeatedly(
    process: Any, hangs: Hangs, longest_life_s: float, most: int | None = None
) -> bool:
    """Have a process hang again and again, until it ends, was killed, or there are no more; whether it was killed."""
    while hangs and most != 0:
        hangs.pause(longest_life_s)
        fate = hangs.rng.random()
        if not hangs.hang(process.pid, wake=fate >= _KILLED):
            return False
        if fate < 2 * _KILLED:
            if fate >= _KILLED:
                hangs.pause(longest_life_s)
            return kill(process) == -signal.SIGKILL
        most = None if most is None else most - 1
    return False
