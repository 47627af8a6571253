"""A command that watches a job ends its replicas only if the job was told to stop."""

from __future__ import annotations

import signal
import threading
from contextlib import contextmanager, nullcontext, suppress
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import pytest
from ray.exceptions import GetTimeoutError

from tests.e2e.jobs import write_job
from trilith.base.clock import ManualClock
from trilith.base.errors import ShardUnavailableError
from trilith.cli import on_cluster
from trilith.cluster.errors import RunError, UnsavedError
from trilith.cluster.fleet.ray import cluster_run, launch
from trilith.cluster.fleet.ray.cluster_run import ClusterRun
from trilith.cluster.fleet.ray.old_replicas import FoundReplica
from trilith.cluster.fleet.ray.report import JobPoll, JobResult
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.store.resume import ResumeSpec
from trilith.worker.metrics.progress import RunProgress

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

RUNNING = JobPoll("first", None, ())
FAILED_TO_START = JobPoll("next", "starting", (), failure=RuntimeError("a defect"))
SERVING, NOT_READY = (
    {"is_answering": answering, "is_behind": False} for answering in (True, False)
)


class Cluster:
    """Stands in for Ray, and for the event that stops the command after an hour.

    glances: the coordinator's responses; after them it is silent. standings: of the replicas; None: silent.
    """

    _actor_id = "the coordinator"

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.clock = ManualClock()
        self.glances = [RUNNING]
        self.states: list[dict[str, bool] | None] = [SERVING]
        self.has_coordinator = self.has_head = True
        self.is_attached = self.is_ended = False
        self.said: list[str] = []
        self._stop_s = self.clock.monotonic_s() + 3_600.0
        for name in ("call_actor", "find_coordinator", "find_replicas", "kill_run"):
            monkeypatch.setattr(cluster_run, name, getattr(self, name))
        monkeypatch.setattr(cluster_run, "remove_stopped_run", self.kill_run)
        monkeypatch.setattr(cluster_run, "is_being_replaced", lambda _: False)
        monkeypatch.setattr(launch, "connect_to_cluster", lambda *_, **__: nullcontext("head"))
        monkeypatch.setattr(launch, "monitor_head_node", lambda *_: nullcontext())
        monkeypatch.setattr(launch._JobLauncher, "attach", self._run)

    def running(self) -> Any:
        job: Any = SimpleNamespace(name="job")
        return launch.launch_job(job, "head", wanted=ResumeSpec(), notify=print, step=print)

    def call_actor(self, where: str, _: object, method: str, *__: object, **___: object) -> object:
        if method in ("is_catching_up", "has_published_addresses"):
            return method == "has_published_addresses"
        if not self.glances:
            raise ShardUnavailableError(where, "no answer")
        return self.glances.pop(0)

    def find_coordinator(self, _: str) -> object:
        self._ask_head()
        return self if self.has_coordinator else None

    def find_replicas(self, _: str) -> list[FoundReplica]:
        self._ask_head()
        return [FoundReplica("replica", 0, 0, None, state) for state in self.states]

    def kill_run(self, *_: object) -> None:
        self.is_ended = True

    def is_set(self) -> bool:
        return self.clock.monotonic_s() >= self._stop_s

    def wait(self, _: float) -> None:
        self.clock.advance_s(10.0)

    def _ask_head(self) -> None:
        if not self.has_head:
            raise GetTimeoutError

    def _run(self) -> ClusterRun:
        job: Any = SimpleNamespace(name="job")
        notify, attached = self.said.append, self.is_attached
        return ClusterRun(
            job, self, 0, attached=attached, notify=notify, step=notify, clock=self.clock
        )


@pytest.fixture
def ray(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    return Cluster(monkeypatch)


def test_a_coordinator_of_another_release_is_called_with_keywords_only() -> None:
    # If Ray cannot unpickle an actor's class, the handle's methods take only **kwargs.
    calls = {}

    def method(name: str) -> SimpleNamespace:
        return SimpleNamespace(remote=lambda **named: calls.update({name: {*named}}))

    handle = SimpleNamespace(look=method("look"), finish=method("finish"))
    job: Any = SimpleNamespace(name="job")
    run = ClusterRun(job, handle, 0, attached=True, notify=print, step=print, clock=ManualClock())
    responses = [JobPoll("first", None, (), ended=True), JobResult(RunProgress(), {})]
    with patch("ray.get", side_effect=responses):
        run.monitor(threading.Event(), print)
        run.finish()
    # These are the names of the parameters in commit 4819f32.
    assert calls == {
        "look": {"process", "seen", "follower"},
        "finish": {"follower", "digest", "to_end"},
    }


def test_unchanged_job_is_polled_less_often(ray) -> None:
    counts, waits = [5] * 10 + [6], []
    ray.glances = [
        JobPoll("first", None, (), SimpleNamespace(examples=n, steps=None)) for n in counts
    ]
    stop = SimpleNamespace(is_set=lambda: not ray.glances, wait=waits.append)
    ray._run().monitor(stop, print, hold=True)
    assert waits == [0.25] * 8 + [1.0, 1.0, 0.25]


@pytest.mark.parametrize("has_head", [True, False])
def test_serve_waits_for_an_unresponsive_coordinator_until_stopped(ray, has_head) -> None:
    with ray.running() as run:
        ray.has_head = has_head
        assert run.monitor(ray, print, hold=True) == RUNNING
        assert ray.is_set()
        assert not ray.is_ended
        ray.has_head = True


@pytest.mark.parametrize("has_head", [True, False])
@pytest.mark.parametrize("state", [SERVING, None])
def test_train_gives_up_on_an_unresponsive_coordinator_and_keeps_replicas(ray, state, has_head):
    ray.states, ray.has_head = [NOT_READY, state], has_head
    with pytest.raises(RunError, match="has not responded for 180 s"), ray.running() as run:
        run.monitor(ray, print)
    assert not ray.is_ended
    assert "job keeps running" in ray.said[-1]


def test_a_job_without_replicas_is_ended_with_the_command_that_started_it(ray) -> None:
    ray.states = []
    with pytest.raises(RunError, match="has not responded"), ray.running() as run:
        run.monitor(ray, print)
    assert ray.is_ended


def test_replicas_outlive_a_permanently_lost_coordinator(ray) -> None:
    ray.has_coordinator = False
    with pytest.raises(RunError, match="is gone"), ray.running() as run:
        run.monitor(ray, print, hold=True)
    assert not ray.is_ended


@pytest.mark.parametrize("is_attached", [True, False])
@pytest.mark.parametrize("before", [[], [RUNNING]])
def test_replicas_outlive_a_successor_that_fails_to_start(ray, before, is_attached) -> None:
    ray.glances, ray.is_attached = [*before, FAILED_TO_START], is_attached
    with pytest.raises(RuntimeError, match="a defect"), ray.running() as run:
        run.monitor(ray, print, hold=True)
    assert not ray.is_ended


def test_job_that_never_started_is_cleaned_up(ray) -> None:
    ray.glances, ray.states = [FAILED_TO_START], [NOT_READY, None]
    with pytest.raises(RuntimeError, match="a defect"), ray.running() as run:
        run.monitor(ray, print, hold=True)
    assert ray.is_ended


def test_replicas_outlive_an_error_in_the_command(ray) -> None:
    with suppress(BrokenPipeError), ray.running():
        raise BrokenPipeError
    assert not ray.is_ended


def test_stop_ends_the_replicas_even_if_the_coordinator_is_unresponsive(ray) -> None:
    ray.glances = []
    with pytest.raises(UnsavedError), ray.running() as run:
        run.finish()
    assert ray.is_ended


def test_a_stop_does_not_wait_long_for_a_coordinator_that_has_missed_its_polls(ray, monkeypatch):
    deadlines_s = []

    def hang(where, _handle, _method, deadline_s, **_):
        deadlines_s.append(deadline_s)
        raise ShardUnavailableError(where, "no answer")

    run = ray._run()
    run.monitor(ray, print, hold=True)
    monkeypatch.setattr(cluster_run, "call_actor", hang)
    with pytest.raises(UnsavedError):
        run.finish()
    assert deadlines_s == [30]


@pytest.mark.parametrize(("number", "is_ended"), [(signal.SIGHUP, False), (signal.SIGTERM, True)])
def test_losing_the_terminal_does_not_stop_the_job(
    ray, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number, is_ended
) -> None:
    @contextmanager
    def running(*_: object, **__: object) -> Iterator[object]:
        with ray.running() as run:
            signals = SimpleNamespace(stop=ray, signal=number, signal_name=number.name)
            yield run, SimpleNamespace(notify=print, show_progress=print), signals

    monkeypatch.setattr(on_cluster, "_open_cluster_run", running)
    job = JobText.read(
        write_job(tmp_path, store={"url": "kept"}), spread=ProcessCounts(), serve=True
    )
    with suppress(UnsavedError):
        on_cluster.serve_on_cluster(job, on_cluster.ClusterOptions("head"), replace=False)
    assert ray.is_ended == is_ended


def test_attaching_to_a_run_that_has_just_ended_is_an_error(ray) -> None:
    ray.is_attached = True
    ray.glances = [JobPoll("first", None, (), result=JobResult(RunProgress(), {}))]
    with pytest.raises(RunError, match="run the same command again"), ray.running() as run:
        run.monitor(ray, print, hold=True)
