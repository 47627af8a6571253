"""Concurrent calls to many processes and barriers, when some processes do not respond."""

from __future__ import annotations

import weakref
from dataclasses import dataclass
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from tests.cluster.coordinator.scripted import Job, virtual_duration_s
from tests.simulation.threads import Event, ThreadPoolExecutor
from trilith.base.errors import JobBusyError, ShardUnavailableError, SpecError
from trilith.cluster.coordinator.checkpointing.barrier import paused_workers
from trilith.cluster.coordinator.context import PauseBarrier
from trilith.cluster.coordinator.fanout import Fanout

if TYPE_CHECKING:
    from tests.simulation.scheduler import Scheduler

pytestmark = pytest.mark.usefixtures("scheduler")

_LONG_S = 60.0


@dataclass
class Callee:
    """A process that can be called."""

    process: str
    is_up: bool = True


def hang() -> None:
    Event().wait()


def test_failed_and_hanging_calls_do_not_affect_the_others() -> None:
    fanout = Fanout()
    a, b, c = (Callee(name) for name in "abc")

    def call(key: int, callee: Callee) -> str:
        if key == 1:
            raise SpecError("no")
        if key == 2:
            hang()
        return callee.process

    answers = fanout.call_all("call", {0: a, 1: b, 2: c}, call, 1.0)
    assert answers.results == {0: "a"}
    assert type(answers.errors[1]) is SpecError
    assert "no response within 1 s" in str(answers.errors[2])
    # A process is not called again while its first call is overdue.
    again = fanout.call_all("call", {0: a, 2: c}, call, _LONG_S)
    assert again.results == {0: "a"}
    assert "an earlier call is still unanswered" in str(again.errors[2])
    fanout.close()


def test_the_error_of_a_call_does_not_keep_its_data() -> None:
    references = []

    def save(_: int, callee: Callee) -> None:
        block = {callee.process}
        references.append(weakref.ref(block))
        raise SpecError("no")

    fanout = Fanout()
    responses = fanout.call_all("save", {0: Callee("a")}, save, _LONG_S)
    fanout.close()

    assert type(responses.errors[0]) is SpecError
    assert references[0]() is None


def test_two_callers_can_make_the_same_call_at_once(scheduler: Scheduler) -> None:
    """The status page and ps-admin both list the tables, for example."""
    fanout, callees = Fanout(), {0: Callee("one")}

    def slow(_: int, callee: Callee) -> str:
        scheduler.sleep(1.0)
        return callee.process

    first = ThreadPoolExecutor(1).submit(fanout.call_all, "tables", callees, slow, _LONG_S)
    scheduler.sleep(0.5)
    assert fanout.call_all("tables", callees, slow, _LONG_S).results == {0: "one"}
    assert first.result().results == {0: "one"}
    fanout.close()


def test_the_replacement_of_a_hanging_process_is_called_at_once() -> None:
    fanout = Fanout()
    hanging, replacement = Callee("hanging"), Callee("replacement")

    def call(_: int, callee: Callee) -> str:
        if callee is hanging:
            hang()
        return callee.process

    assert fanout.call_all("seal", {0: hanging}, call, 1.0).results == {}
    assert fanout.call_all("seal", {0: replacement}, call, _LONG_S).results == {0: "replacement"}
    fanout.close()


def test_a_call_to_a_dead_process_fails_before_its_deadline(scheduler: Scheduler) -> None:
    fanout = Fanout()

    def die(_: int, callee: Callee) -> None:
        callee.is_up = False
        hang()

    answers = fanout.call_all("save", {0: Callee("one")}, die, _LONG_S)
    assert "its process is gone" in str(answers.errors[0])
    assert scheduler.now_s < 1.0
    fanout.close()


def test_a_completed_call_can_be_repeated_at_once(scheduler: Scheduler) -> None:
    """The caller must not resume before the call is unregistered, however the threads interleave."""
    scheduler.preempt_every = 1
    scheduler.preempt()
    fanout, callees = Fanout(), {0: Callee("one")}
    for _ in range(300):
        answers = fanout.call_all("call", callees, lambda _, callee: callee.process, _LONG_S)
        assert answers.results == {0: "one"}
    fanout.close()


@pytest.mark.parametrize("is_queued", [True, False])
def test_close_fails_unstarted_calls_at_once(scheduler: Scheduler, is_queued: bool) -> None:
    fanout = Fanout()
    if is_queued:
        # Occupy all threads, so that the call has to queue.
        for _ in range(256):
            fanout.submit(hang)
    else:
        fanout.close()
    call = ThreadPoolExecutor(1).submit(
        fanout.call_all, "call", {0: Callee("one")}, lambda *_: None, _LONG_S
    )
    scheduler.sleep(1.0)
    assert call.done() != is_queued
    fanout.close()
    assert call.wait(1.0)
    assert [type(error) for error in call.result().errors.values()] == [ShardUnavailableError]


def pause(job, deadline_s=3.0):
    """Pause the workers, and return the error's message, or None."""
    try:
        with paused_workers(job, "a test", deadline_s):
            assert job.barrier.request_id is not None
    except JobBusyError as error:
        return str(error)
    return None


@pytest.mark.parametrize(
    ("fields", "is_awaited"),
    [
        (None, True),
        ({}, True),
        ({"barrier": 0}, True),
        ({"barrier": 2}, True),
        ({"barrier": 1}, False),
        ({"phase": "failed"}, False),
        ({"process": "a replaced process"}, False),
        ({"process": "the replaced process"}, False),
    ],
)
def test_a_barrier_waits_for_each_live_worker_that_may_still_train(scheduler, fields, is_awaited):
    job, errors = Job(scheduler, workers=4), []
    del job.processes[0]
    job.compatibility.check_process(
        "worker 1", SimpleNamespace(fingerprint="other", process="", node="")
    )
    job.send_heartbeat(2, process="a replaced process")
    if fields is not None:
        job.send_heartbeat(3, **fields)
    assert virtual_duration_s(scheduler, lambda: errors.append(pause(job))) == 3 * is_awaited
    assert ("worker(s) 3 did not pause" in str(errors), job.barrier.request_id) == (
        is_awaited,
        None,
    )


@pytest.mark.parametrize("fault", ["behind", "ahead", "fails"])
def test_workers_train_for_half_a_second_between_attempts_to_align_offsets(scheduler, fault):
    job = Job(scheduler, shards=2)
    [first], [second] = job.instances
    if fault == "fails":
        second.port.hello.side_effect = ShardUnavailableError("shard 1", "gone")
    else:
        (first if fault == "behind" else second).report(positions={"p": 1})
    assert "still at different stream offsets after 2.9 s" in pause(job, 2.9)
    assert first.port.hello.call_count == 7


@pytest.mark.parametrize(
    ("fault", "why"),
    [("worker", "did not pause"), ("leader", "has no leader"), ("offsets", "has stopped")],
)
def test_a_barrier_gives_up_at_once_if_the_coordinator_has_stopped(scheduler, fault, why):
    job = Job(scheduler, shards=2, workers=int(fault == "worker"))
    job.instances[0][0].report(positions={"p": 1})
    if fault == "leader":
        job.leaders.remove_leader(0)
    job.lifecycle.stopped.set()
    assert why in pause(job, 60.0)
    assert scheduler.now_s < 0.5


def test_overlapping_pauses_share_a_request_id_and_the_next_gets_a_new_one():
    barrier = PauseBarrier(10)
    assert [barrier.request_pause(), barrier.request_pause()] == [11, 11]
    for number in (11, None):
        barrier.release_pause()
        assert barrier.request_id == number
    assert barrier.request_pause() == 12


def test_deadline_is_extended_only_for_live_processes_yet_to_respond(scheduler):
    callees, extended = {name: Callee(name) for name in ("done", "dead", "slow")}, []

    def call(name, callee):
        callee.is_up = name != "dead"
        if name != "done":
            hang()

    def extend(callee, deadline_s):
        extended.append((callee.process, deadline_s))
        return 3.0 if len(extended) == 1 else 0.0

    took_s = virtual_duration_s(
        scheduler, lambda: Fanout().call_all("load", callees, call, 2.0, extend=extend)
    )
    assert (took_s, extended) == (5, [("slow", 2.0)] * 2)
